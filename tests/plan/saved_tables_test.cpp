// A table gives the same step however it was saved; where it is ambiguous, the error says why.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>
#include <tuple>
#include <vector>

#include "src/tools/plan/trace_file.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

using Rows = std::vector<std::tuple<std::string, std::size_t, std::int64_t>>;

const Rows kStep = {{"head", 4'096'000, 500}, {"body", 512, 1'500'000}};

Rows rows_of(const std::string& text) {
  Rows rows;
  for (const TracedGradient& gradient : parse_table(text, "step.csv", false))
    rows.emplace_back(gradient.name, gradient.count, gradient.backward.count());
  return rows;
}

void expect_refusal(const std::string& text, const std::string& words) {
  try {
    rows_of(text);
    ADD_FAILURE() << "no error for " << text;
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), Code::InvalidArgument);
    EXPECT_THAT(error.status().message(), testing::HasSubstr(words));
  }
}

TEST(SavedTable, MayHaveOtherSeparatorsAndLineEnds) {
  for (const char* text : {
           "name,numel,gap_us\nhead,4096000,0.5\nbody,512,1500\n",
           "name;numel;gap_us\r\nhead;4096000;0.5\r\nbody;512;1500\r\n\x1a",
           "name\tnumel\tgap_us\rhead\t4096000\t0.5\rbody\t512\t1500",
           "| name | numel | gap_us |\n| head | 4096000 | 0.5 |\n| body | 512 | 1500 |\n",
           "sep=:\nname:numel:gap_us\nhead:4096000:0.5\nbody:512:1500\n",
           "\"name\", \"numel\",\"gap_us\",,\n\"head\",\"4096000\",0.5,,\nbody ,512 ,1500 ,,\n",
       })
    EXPECT_EQ(rows_of(text), kStep) << text;
}

TEST(SavedTable, MayHaveRowsThatAreNoGradients) {
  for (const char* text : {
           ("Step of our model, 8 GPUs\nName,by \"us\n\nname,numel,gap_us\nhead,4096000,0.5\n"
            "body,512,1500\n"),
           "name,numel,gap_us\nhead,4096000,0.5\n  \n,,\n# the rest\nbody,512,1500\n,,\n",
           "name,numel,gap_us\nhead,4096000,0.5\nbody,512,1500\nTotal,4096512,1500.5\n",
           "name,numel,gap_us\nhead,4096000,0.5\nbody,512,1500\nTotal,4096512,\n",
           "name,numel,gap_us\nhead,4096000,0.5\nbody,512,1500\n\nMeasured on Monday\nby us\n",
           "\"Our step\nname,numel,gap_us\n\"head\",4096000,0.5\nbody,512,1500\n",
           "```csv\nname,numel,gap_us\nhead,4096000,0.5\nbody,512,1500\n```\n",
           "# NAME,Numel,Gap (us)\nhead,4096000,0.5\nbody,512,1500\n",
       })
    EXPECT_EQ(rows_of(text), kStep) << text;
}

TEST(SavedTable, NeverTakesARowNamedTotalForAGradient) {
  for (const char* text : {
           "name,numel,gap_us\nTotal,4096512,1500.5\nhead,4096000,0.5\nbody,512,1500\n",
           "name,numel,gap_us\nhead,4096000,0.5\nbody,512,1500\nTOTAL:,4.10E+06,1500\n",
           "name,numel,gap_us\nhead,4096000,0.5\nbody,512,1500\ntotal,4097024,1600\n",
           "name,numel,gap_us\nhead,4096000,0.5\nSubtotal,4096000,\nbody,512,1500\nSum,#REF!\n",
           "row,name,numel,gap_us\nTotal,,5,5\n1,head,4096000,0.5\n2,body,512,1500\n",
       }) {
    EXPECT_EQ(rows_of(text), kStep) << text;
    std::string remark;
    parse_table(text, "step.csv", false, &remark);
    EXPECT_THAT(remark, testing::HasSubstr("is a total, and is left out")) << text;
  }
  EXPECT_EQ(rows_of("name,numel,gap_us,op\ntotal.weight,8,0,sum\nhead,4,0,sum\n").size(), 2u);
  expect_refusal("name,numel,gap_us\nTotal,8,0\n", "step.csv");
}

TEST(SavedTable, MayEndWithATotalInAnyLanguage) {
  const std::string three = "name;numel;gap_us\na;1000;0,3\nb;200;0,3\nc;30;10,3\n";
  for (const char* total : {"Summe;1230;10,9", "Ergebnis;1.230;11,0", ";1230;10,9", "x;1230"}) {
    std::string remark;
    EXPECT_EQ(parse_table(three + total, "step.csv", false, &remark).size(), 3u) << total;
    EXPECT_THAT(remark, testing::HasSubstr("line 5: the row")) << total;
  }
  for (const char* gradient : {"d;1230;0,3", "d;1231;10,9"})
    EXPECT_EQ(rows_of(three + gradient).size(), 4u) << gradient;
}

TEST(SavedTable, NamesASumOfFewRows) {
  expect_refusal("name,numel,gap_us\na,1,5\nb,2,5\nSumme,3,10\n", "the row 'Summe' is ambiguous");
  std::string remark;
  EXPECT_EQ(parse_table("name,numel,gap_us\na,1,5\nb,1,5\n", "step.csv", false, &remark).size(),
            2u);
  EXPECT_THAT(remark, testing::HasSubstr("the row 'b' equals the one above"));
}

TEST(SavedTable, MayWriteNumbersInOtherWays) {
  for (const char* text : {
           "name,numel,gap_us\nhead,4096000.0,.5\nbody,+512,1.5E+03\n",
           "name,numel,gap_us\nhead,4.096e6,0.500\nbody,512.00,1500.000\n",
           "name,numel,gap_us\nhead,\"4,096,000\",0.5\nbody,512,\"1,500\"\n",
           "name;numel;gap_us\nhead;4.096.000;0,5\nbody;512;1.500\n",
           "name;numel;gap_us\nhead;4\u00a0096\u00a0000;0,5\nbody;512;1\u2019500\n",
           "name;numel;gap_us\nhead;4 096 000;0,5\nbody;512;1'500,0\n",
       })
    EXPECT_EQ(rows_of(text), kStep) << text;
  EXPECT_EQ(rows_of("name,numel,gap_us\na,1,1.500\n"), (Rows{{"a", 1, 1500}}));
}

TEST(SavedTable, MayHaveLettersFromWindowsWhereTheyDoNoHarm) {
  EXPECT_EQ(rows_of("Gr\xf6\xdf \xe4\nname,numel,gap_us\nhead,4096000,0.5\n# \xfc\nbody,512,1500"),
            kStep);
  EXPECT_EQ(rows_of("name,numel,gap_us\ncaf\xe9,1,0\n"), (Rows{{"caf\ufffd", 1, 0}}));
  expect_refusal("name,numel,gap_us\na,1,1\xbd\n", "line 2: '1\ufffd' is no number");
}

TEST(SavedTable, MustNotBeUtf16) {
  std::string little, big;
  for (const char c : std::string("name\tnumel\tgap_us\r\nhead\t4096000\t0.5\r\nbody\t512\t1500")) {
    little += {c, '\0'};
    big += {'\0', c};
  }
  for (const std::string& text : {"\xff\xfe" + little, "\xfe\xff" + big, little, big})
    expect_refusal(text, "line 1: is not UTF-8 text. Change an encoding such as UTF-16");
  EXPECT_EQ(rows_of("\ufeff\"name\",numel,gap_us\ncaf\u00e9,1,0\n"), (Rows{{"caf\u00e9", 1, 0}}));
}

TEST(SavedTable, KeepsSeparatorsQuotesAndLineEndsInsideQuotes) {
  const std::string text = "name,numel,gap_us\n\"a,\"\"b\"\"\nc\",1,0\n";
  EXPECT_EQ(rows_of(text), (Rows{{"a,\"b\" c", 1, 0}}));
  EXPECT_EQ(rows_of("name,numel,gap_us\na\",1,0\nb\",2,0"), (Rows{{"a\"", 1, 0}, {"b\"", 2, 0}}));
  expect_refusal(text + "d,x,0\n", "line 4: 'x'");
}

TEST(SavedTable, NamesWhatIsAmbiguous) {
  const std::string header = "name,numel,gap_us\n";
  expect_refusal("name;numel;gap_us\na;1;1.500\n", "line 2: '1.500' is ambiguous");
  expect_refusal(header + "a,1,\"1,500\"\n", "line 2: '1,500' is ambiguous");
  expect_refusal("name;numel;gap_us\na;1;0.5\nb;1;0,5\n", "with the decimal mark of the cells");
  expect_refusal(header + "a,4,096,5\n", "line 2: has 4 cells, and the header has 3");
  expect_refusal("name,numel,Numel,gap_us\na,1,2,0\n", "has two columns numel");
  expect_refusal(header + "a,1,0\n" + header + "a,1,0\n", "line 3: repeats the header");
  expect_refusal(header + "\"a,1,0\n", "line 2: has a quote that is never closed");
  expect_refusal(header + "a,1,0\ncut", "line 3: has too few columns");
  expect_refusal(header + "-,-,ms\na,1,0\n", "line 2: has no numbers; remove a row of units");
  expect_refusal("a,1,0\nb,1,0\n", "has no header row");
  expect_refusal(std::string("PK\3\4\0\0", 6), "save a workbook as CSV");
  expect_refusal("op,param_bytes,bwd_ms,fwd_ms\na,4,1e12,0\n", "line 2: its times add up to years");
}

}  // namespace
}  // namespace tersum::tools
