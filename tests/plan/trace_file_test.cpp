#include "src/tools/plan/trace_file.hpp"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <sstream>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>

#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

using std::chrono::milliseconds;
using testing::HasSubstr;

class TraceFile : public testing::Test {
 protected:
  void TearDown() override { std::filesystem::remove(path_); }

  using Compute = std::optional<std::chrono::nanoseconds>;

  std::vector<TracedGradient> read(const std::string& text, Compute compute = {}) {
    std::ofstream(path_, std::ios::binary) << text;
    return read_trace(path_.string(), compute);
  }
  /// Message of the InvalidArgument error that `text` gives.
  std::string complaint(const std::string& text) {
    try {
      read(text);
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), Code::InvalidArgument);
      return error.status().message();
    }
    return "no error";
  }

  const std::filesystem::path path_ =
      std::filesystem::temp_directory_path() / ("trace-" + std::to_string(::getpid()) + ".csv");
};

TEST_F(TraceFile, MayComeFromASpreadsheet) {
  const auto trace = read("\xef\xbb\xbfname, numel, gap_us\r\nlast layer, 8, 1\r\n");
  ASSERT_EQ(trace.size(), 1u);
  EXPECT_EQ(trace[0].name, "last layer");
  EXPECT_EQ(trace[0].count, 8u);
}

TEST_F(TraceFile, GivesGradientsInTheOrderOfTheFile) {
  const auto trace = read("name,numel,gap_us\nfc.weight,2048,12.5\nfc.bias,8,0\n");
  ASSERT_EQ(trace.size(), 2u);
  EXPECT_EQ(trace[0].name, "fc.weight");
  EXPECT_EQ(trace[0].count, 2048u);
  EXPECT_EQ(trace[0].backward, std::chrono::nanoseconds(12500));
  EXPECT_EQ(trace[1].name, "fc.bias");
  EXPECT_EQ(trace[1].count, 8u);
  EXPECT_EQ(trace[0].forward, std::chrono::nanoseconds(6250));
  EXPECT_EQ(trace[1].backward.count(), 0);
}

TEST_F(TraceFile, FindsColumnsByNameAmongOthers) {
  const auto trace = read("index,gap_us,shape,numel,name\n7,3,4x2,8,conv\n");
  ASSERT_EQ(trace.size(), 1u);
  EXPECT_EQ(trace[0].name, "conv");
  EXPECT_EQ(trace[0].count, 8u);
  EXPECT_EQ(trace[0].backward, std::chrono::microseconds(3));
}

TEST_F(TraceFile, MayHaveCarriageReturnsBlankLinesAndNoLastNewline) {
  const auto trace = read("name,numel,gap_us\r\na,1,1\r\n\r\nb,2,2");
  ASSERT_EQ(trace.size(), 2u);
  EXPECT_EQ(trace[1].name, "b");
  EXPECT_EQ(trace[1].backward, std::chrono::microseconds(2));
}

TEST_F(TraceFile, NamesAFileThatIsNotThere) {
  try {
    read_trace("/nowhere/trace.csv");
    FAIL() << "no error";
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), Code::InvalidArgument);
    EXPECT_THAT(error.status().message(), HasSubstr("/nowhere/trace.csv"));
  }
}

TEST_F(TraceFile, RefusesAFileWithoutContent) {
  for (const char* text : {"", "\n\n"}) EXPECT_THAT(complaint(text), HasSubstr("is empty"));
  EXPECT_THAT(complaint("name,numel,gap_us\n"), HasSubstr("line 1: holds no gradient"));
}

TEST_F(TraceFile, NamesTheColumnThatIsMissing) {
  EXPECT_THAT(complaint("name,gap_us\na,1\n"), HasSubstr("line 1: has no column numel"));
  EXPECT_THAT(complaint("numel,gap_us\n1,1\n"), HasSubstr("has no column name"));
  EXPECT_THAT(complaint("name,numel\na,1\n"), HasSubstr("has no column gap_us"));
}

TEST_F(TraceFile, NamesTheLineThatIsWrong) {
  const std::string header = "name,numel,gap_us\na,1,1\n";
  EXPECT_THAT(complaint(header + "b,2\n"), HasSubstr("line 3: has too few columns"));
  EXPECT_THAT(complaint(header + "\nb,x,1\n"), HasSubstr("line 4: 'x' is no whole number"));
  for (const char* count : {"", "0", "-4", "1.5", "2k", "2e12", "2000000000000", "nan"})
    EXPECT_THAT(complaint(header + "b," + count + ",1\n"),
                HasSubstr(std::string("line 3: '") + count + "' is no whole number from 1"));
  for (const char* gap : {"-0.5", "nan", "inf", "1e13", "3us"})
    EXPECT_THAT(complaint(header + "b,2," + gap + "\n"),
                HasSubstr(std::string("line 3: '") + gap + "' is no number from 0"));
  EXPECT_THAT(complaint(header + "b,2,\n"), HasSubstr("line 3: has too few columns"));
}

TEST_F(TraceFile, JoinsLayersWithoutParametersToTheNextGradient) {
  const auto trace = read(
      "node,op,fwd_ms,bwd_ms,activation_bytes,param_bytes\n"
      "1,Input,5,0,8,0\n2,\"Conv(3, 64)\",10,20,8,400.0\n3,ReLU,1,2,8,0.0\n4,Linear,3,6,8,80\n");
  ASSERT_EQ(trace.size(), 2u);
  EXPECT_EQ(trace[0].name, "Linear");
  EXPECT_EQ(trace[0].count, 20u);
  EXPECT_EQ(trace[0].backward, milliseconds(6));
  EXPECT_EQ(trace[1].name, "Conv(3, 64)");
  EXPECT_EQ(trace[1].count, 100u);
  EXPECT_EQ(trace[1].backward, milliseconds(22));
  EXPECT_EQ(trace[1].forward, milliseconds(16));
}

TEST_F(TraceFile, AddsBothHalvesOfTheBackwardPass) {
  const auto trace = read(
      "layer,fwd_cycles,ig_cycles,wg_cycles,comm,bytes,update\nconv,10,20,30,ALLREDUCE,40,1\n");
  ASSERT_EQ(trace.size(), 1u);
  EXPECT_EQ(trace[0].backward.count(), 50);
  EXPECT_EQ(trace[0].forward.count(), 10);
}

TEST_F(TraceFile, TurnsOperationsIntoTimeOnceItIsKnownHowLongTheyTake) {
  const std::string text =
      "idx,name,shape,numel,layer,fwd_flops_per_sample\n0,a,2,2,a,100\n1,b,3,3,b,300\n";
  EXPECT_THAT(complaint(text), HasSubstr("counts operations"));
  const auto trace = read(text, milliseconds(12));
  ASSERT_EQ(trace.size(), 2u);
  EXPECT_EQ(trace[0].name, "b");
  EXPECT_EQ(trace[0].backward, milliseconds(6));
  EXPECT_EQ(trace[0].forward, milliseconds(3));
  EXPECT_EQ(trace[1].backward, milliseconds(2));
}

/// A timeline like those of TERSUM_TRACE; times in microseconds.
class TimelineFile : public TraceFile {
 protected:
  void add(const char* name, const char* category, const std::string& key, double begin_us,
           double end_us, int rank = 0) {
    events_.push_back({{"name", name},
                       {"cat", category},
                       {"ph", "X"},
                       {"pid", rank},
                       {"tid", 1},
                       {"ts", begin_us},
                       {"dur", end_us - begin_us},
                       {"args", {{"key", key}, {"bytes", key == "last" ? 400 : 800}}}});
  }
  void made(const char* key, double at_us) { add("made", "gradient", key, at_us, at_us); }
  std::vector<TracedGradient> read_events() {
    std::ofstream(timeline_) << nlohmann::json{{"traceEvents", events_}};
    return read_trace(timeline_.string());
  }
  void TearDown() override { std::filesystem::remove(timeline_); }

  const std::filesystem::path timeline_ = path_.string() + ".json";
  nlohmann::json events_ = nlohmann::json::array();
};

TEST_F(TimelineFile, GivesTheStepWithoutItsWaits) {
  // The program computes 10 us to the second gradient and 30 us to the next step. In between it
  // waits for 50 us; in the first step, which does not count, for longer.
  double now_us = 1000;
  for (const double wait_us : {500., 50., 50., 50.}) {
    made("last", now_us);
    made("first", now_us + 10);
    add("wait", "program", "last", now_us + 12, now_us + 12 + wait_us);
    add("wait", "program", "first", now_us + 15, now_us + 15);
    now_us += 10 + 30 + wait_us;
  }
  add("made", "gradient", "first", 0, 0, 1);  // another rank
  const auto trace = read_events();
  ASSERT_EQ(trace.size(), 2u);
  EXPECT_EQ(trace[0].name, "last");
  EXPECT_EQ(trace[0].count, 100u);
  EXPECT_EQ(trace[0].backward.count(), 0);
  EXPECT_EQ(trace[1].name, "first");
  EXPECT_EQ(trace[1].count, 200u);
  EXPECT_EQ(trace[1].backward, std::chrono::microseconds(10));
  EXPECT_EQ(trace[0].forward + trace[1].forward, std::chrono::microseconds(30));
}

TEST_F(TimelineFile, BeginsTheForwardPassAfterTheLastSliceIfTheProgramDoesNotWait) {
  for (const double now_us : {0., 100., 200.}) {
    made("last", now_us);
    made("first", now_us + 20);
    add("exchanging", "slice", "first,last", now_us + 21, now_us + 60);
  }
  EXPECT_EQ(read_events()[1].forward, std::chrono::microseconds(40));
}

TEST_F(TimelineFile, SaysWhatIsMissing) {
  made("last", 1);
  made("first", 2);
  const auto complaint_of = [&] {
    try {
      read_events();
    } catch (const Error& error) {
      return error.status().message();
    }
    return std::string("no error");
  };
  EXPECT_THAT(complaint_of(), HasSubstr("holds no whole step"));
  events_ = "text";
  EXPECT_THAT(complaint_of(), HasSubstr("is no timeline of TERSUM_TRACE"));
}

TEST(OtherJson, IsRefusedBrieflyBeforeItFillsTheMemory) {
  std::string wide = R"({"traceEvents":[{"a":[)";
  for (int i = 0; i < 20'000; ++i) wide += "1,";
  const std::pair<std::string, const char*> rows[] = {
      {"[1]", "it is a list"},
      {R"({"results":[1]})", "it has no traceEvents"},
      {R"({"a":)" + std::string(20'000, '['), "nested too deeply"},
      {wide, "too many fields"},
      {R"({"a":")" + std::string(100'000, 'x'), "missing closing quote"}};
  for (const auto& [text, cause] : rows) {
    std::stringbuf bytes(text);
    try {
      parse_timeline(bytes, "t.json");
      ADD_FAILURE() << "no error with " << cause;
    } catch (const Error& error) {
      EXPECT_THAT(error.status().message(), HasSubstr(cause));
      EXPECT_LT(error.status().message().size(), 300u);
    }
  }
}

}  // namespace
}  // namespace tersum::tools
