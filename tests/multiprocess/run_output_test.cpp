// Lines of tersum-run's ranks, and the messages that carry them.
#include <gtest/gtest.h>

#include <stdexcept>
#include <string>
#include <vector>

#include "src/tools/run/io/messages.hpp"
#include "src/tools/run/io/output.hpp"

namespace tersum::tools {
namespace {

TEST(LinePrefixer, GivesOutWholeLinesOnly) {
  LinePrefixer lines("[3] ");
  EXPECT_EQ(lines.add("one\ntw"), "[3] one\n");
  EXPECT_EQ(lines.add("o"), "");
  EXPECT_EQ(lines.add("\n\nthree"), "[3] two\n[3] \n");
  EXPECT_EQ(lines.finish(), "[3] three\n");
  EXPECT_EQ(lines.finish(), "");
}

TEST(LinePrefixer, TakesACarriageReturnForAnEnd) {
  LinePrefixer lines("[0] ");
  EXPECT_EQ(lines.add("10%\r20%\r30"), "[0] 10%\r[0] 20%\r");
  EXPECT_EQ(lines.add("%\r\ndone\r\n"), "[0] 30%\r\n[0] done\r\n");
  EXPECT_EQ(lines.add("x\r"), "[0] x\r");
  EXPECT_EQ(lines.add("\ny\n"), "\n[0] y\n");
}

TEST(LinePrefixer, BreaksEndlessLines) {
  LinePrefixer lines("");
  std::string all;
  for (int i = 0; i < 3; ++i) all += lines.add(std::string(1u << 20, 'x'));
  all += lines.finish();
  EXPECT_EQ(all.size(), 3 * ((1u << 20) + 1));
}

TEST(LinePrefixer, GivesTheSameHoweverBytesArrive) {
  const std::string text = "a\r\nbc\r\rd\n\n\re\n\r\nf";
  LinePrefixer whole("> ");
  std::string expected = whole.add(text);
  expected += whole.finish();
  for (std::size_t step = 1; step < text.size(); ++step) {
    LinePrefixer lines("> ");
    std::string output;
    for (std::size_t at = 0; at < text.size(); at += step)
      output += lines.add(text.substr(at, step));
    EXPECT_EQ(output + lines.finish(), expected) << step;
  }
}

TEST(MessageReader, TellsMessagesFromOtherTextHoweverBytesArrive) {
  const std::string awkward = std::string("\xff\0\n", 3) + encode({{"type", "beat"}});
  const std::string message = encode({{"lines", to_bytes(awkward)}});
  const std::string stream = "banner \x1eter" + message + "more\n" + message;
  for (std::size_t step = 1; step <= stream.size(); ++step) {
    MessageReader reader;
    std::string other;
    std::vector<std::string> got;
    for (std::size_t at = 0; at < stream.size(); at += step) {
      reader.add(stream.substr(at, step));
      while (const auto next = reader.next(other)) got.push_back(text_in(next->at("lines")));
    }
    EXPECT_EQ(got, std::vector(2, awkward)) << step;
    EXPECT_EQ(other, "banner \x1etermore\n") << step;
  }
}

TEST(MessageReader, RefusesAGiantMessageAtItsHeader) {
  EXPECT_THROW(encode(to_bytes(std::string(kMaxMessageBytes, 'x'))), std::runtime_error);
  MessageReader reader;
  std::string other;
  reader.add("\x1etersum-run:99999999");
  EXPECT_THROW(reader.next(other), std::runtime_error);
}

}  // namespace
}  // namespace tersum::tools
