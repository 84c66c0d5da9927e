// Every reader has a limit of size (docs/reference/formats.md), and refuses beyond it unread.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <sstream>

#include "compressors/rules.hpp"
#include "src/base/stored_formats.hpp"
#include "src/parameters/journal.hpp"
#include "src/parameters/store.hpp"
#include "src/session/session.hpp"
#include "src/tools/plan/trace_file.hpp"
#include "tersum/model_sync.hpp"
#include "transport/base/nccl_settings.hpp"
#include "transport/control/frames.hpp"

namespace tersum::test {
namespace {

void expect_too_large(const std::function<void()>& read, const std::string& words) {
  try {
    read();
    ADD_FAILURE() << "no error with " << words;
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), Code::InvalidArgument);
    EXPECT_THAT(error.status().message(), testing::HasSubstr(words));
    EXPECT_LT(error.status().message().size(), 5000u);
  }
}

class SizeLimit : public testing::Test {
 protected:
  void SetUp() override { std::filesystem::create_directory(folder_); }
  void TearDown() override { std::filesystem::remove_all(folder_); }

  /// A file of this size that takes no room on the disk.
  std::string sparse_file(const std::string& name, std::uintmax_t bytes) const {
    std::ofstream(folder_ / name) << "TERSUMP1";
    std::filesystem::resize_file(folder_ / name, bytes);
    return folder_ / name;
  }

 private:
  const std::filesystem::path folder_ =
      std::filesystem::temp_directory_path() / ("tersum-limits-" + std::to_string(::getpid()));
};

TEST_F(SizeLimit, OfSpecsAndRules) {
  const auto padded = [](std::string text, std::size_t size) {
    text.resize(size, ' ');
    return text;
  };
  EXPECT_EQ(make_compressor(padded("fp16", 4096))->spec(), "fp16");
  for (const std::size_t size : {4097, 1 << 20}) {
    expect_too_large([&] { make_compressor(padded("fp16", size)); }, "limit is 4096");
    expect_too_large([&] { SyncPlan(padded("local", size)); }, "limit is 4096");
    expect_too_large([&] { parameters::Optimizer(padded("sgd", size)); }, "limit is 4096");
  }
  expect_too_large([&] { compressors::CompressorRules("none", padded("", (16 << 20) + 1), 0); },
                   "limit is 16 MiB");
}

TEST_F(SizeLimit, OfNcclsFileOfSettings) {
  EXPECT_EQ(transport::nccl_file_bytes(sparse_file("nccl.conf", 64 << 10)).size(), 64u << 10);
  expect_too_large([] { transport::nccl_file_bytes("/dev/zero"); }, "limit of 64 KiB");
}

TEST_F(SizeLimit, OfTablesAndTimelines) {
  expect_too_large([&] { tools::read_trace(sparse_file("step.csv", (16 << 20) + 1)); },
                   "limit of 16 MiB");
  expect_too_large([&] { tools::read_trace("/dev/zero"); }, "limit of 16 MiB");
  expect_too_large([&] { tools::read_trace(sparse_file("step.json", (4ull << 30) + 1)); },
                   "limit of 4096 MiB");
}

TEST_F(SizeLimit, OfCheckpoints) {
  // One byte more than a reader takes, none of which may be read.
  void* const page = ::mmap(nullptr, 4096, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  ASSERT_NE(page, MAP_FAILED);
  const std::span bytes(static_cast<const std::byte*>(page), stored::kMostBytes + 1);
  Config config;
  config.log = "off";
  const Communicator alone = make_local_world(1, config).front();
  std::vector<float> weight(4);
  expect_too_large([&] { GradientExchange(alone, {{"weight", 4}}).load(bytes); }, "limit is 4 TiB");
  expect_too_large([&] { ModelSync(alone, {{"weight", weight}}, "local").load(bytes); },
                   "limit is 4 TiB");
  ::munmap(page, 4096);
}

TEST_F(SizeLimit, OfAServersFile) {
  parameters::Journal journal(sparse_file("state", stored::kMostBytes + 1));
  expect_too_large([&] { journal.read({}, {}); }, "limit is 4 TiB");
}

TEST_F(SizeLimit, OfWhatAServersFilePromises) {
  // A store for these workers and parts would take hundreds of GiB.
  parameters::Agreement agreement;
  agreement.workers = 65'536;
  agreement.optimizer = "sgd";
  agreement.parts.resize(10'000, {"w", 0, 1, "none", "none"});
  LetterWriter writer;
  write(writer, agreement);
  const std::string text = writer.take();
  const std::uint64_t size = text.size();
  std::istringstream file(std::string(reinterpret_cast<const char*>(&size), sizeof(size)) + text);
  expect_too_large([&] { parameters::Store::load(file); }, "cut short");
}

TEST_F(SizeLimit, OfControlFrames) {
  using transport::control::kMemberCap;
  const auto announce = [](std::uint32_t length) {
    transport::control::FrameSplitter splitter(kMemberCap);
    splitter.append(std::as_bytes(std::span(&length, 1)));
    return splitter.next().has_value();
  };
  EXPECT_FALSE(announce(512 << 10));
  EXPECT_THROW(announce((512 << 10) + 1), Error);
}

}  // namespace
}  // namespace tersum::test
