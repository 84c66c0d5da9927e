// The file with the secret of a user's jobs.
#include "src/session/secret_file.hpp"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <future>
#include <latch>
#include <set>
#include <vector>

#include "tersum/error.hpp"

namespace tersum {
namespace {

class SecretFile : public ::testing::Test {
 protected:
  SecretFile() { std::filesystem::create_directories(home_); }
  ~SecretFile() override { std::filesystem::remove_all(home_); }

  /// Returns the secret, or the error, for a file with this text and mode.
  std::string outcome_of(const std::string& text, int mode) const {
    std::ofstream(path_) << text;
    std::filesystem::permissions(path_, static_cast<std::filesystem::perms>(mode));
    try {
      return read_or_make_secret_file(path_);
    } catch (const Error& error) {
      return error.status().message();
    }
  }

  const std::filesystem::path home_ =
      std::filesystem::temp_directory_path() / ("tersum-home-" + std::to_string(::getpid()));
  const std::string path_ = home_ / ".tersum-secret";
};

TEST_F(SecretFile, GivesAllWhoMakeItAtOnceOneSecret) {
  constexpr int kRanks = 16;
  EXPECT_EQ(read_secret_file(path_), std::nullopt);
  std::latch start(kRanks);
  std::vector<std::future<std::string>> ranks(kRanks);
  for (auto& rank : ranks) {
    rank = std::async(std::launch::async, [&] {
      start.arrive_and_wait();
      return read_or_make_secret_file(path_);
    });
  }
  std::set<std::optional<std::string>> secrets;
  for (auto& rank : ranks) secrets.insert(rank.get());
  EXPECT_EQ(secrets, std::set{read_secret_file(path_)});
  EXPECT_EQ(std::distance(std::filesystem::directory_iterator(home_), {}), 1);
  std::filesystem::remove(path_);
  EXPECT_FALSE(secrets.contains(read_or_make_secret_file(path_)));
}

TEST_F(SecretFile, IsReadWithoutTheBlanksAroundIt) {
  EXPECT_EQ(outcome_of(" two words\r\n", 0600), "two words");
}

TEST_F(SecretFile, IsRefusedIfItIsEmptyHugeOrOpenToOthers) {
  using ::testing::HasSubstr;
  EXPECT_THAT(outcome_of("\n", 0600), HasSubstr(path_ + ", is empty: delete it"));
  EXPECT_THAT(outcome_of(std::string(4097, 'a'), 0600), HasSubstr("the limit of 4 KiB"));
  for (const int mode : {0640, 0604, 0620})
    EXPECT_THAT(outcome_of("known", mode), HasSubstr(path_ + ", is open to other users"));
}

}  // namespace
}  // namespace tersum
