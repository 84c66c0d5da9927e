// Which jobs may use a parameter server, and its state file.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <string>
#include <vector>

#include "src/support.hpp"
#include "tersum/parameter_server.hpp"

namespace tersum {
namespace {

using ::testing::AllOf;
using ::testing::AnyOf;
using ::testing::Each;
using ::testing::HasSubstr;

class ServedJobs : public ::testing::Test {
 protected:
  static constexpr std::size_t kValues = 5000;  // some on each server
  static constexpr int kWorkers = 2;

  ServedJobs() { std::filesystem::create_directories(folder_); }
  ~ServedJobs() override { std::filesystem::remove_all(folder_); }

  /// Starts two servers on their files, and workers that add 1 each. Only worker 0 has `first`.
  /// Returns the first value that each worker has pulled afterwards, or its error.
  std::vector<std::string> run(float first, const std::string& secret, bool fails = false) {
    Config config = test::quiet();
    config.secret = secret;
    config.join_timeout = std::chrono::seconds(20);
    const ParameterServer one({.state = folder_ / "one"}, config);
    const ParameterServer two({.state = folder_ / "two"}, config);
    config.servers = one.address() + "," + two.address();
    config.size = kWorkers;
    std::vector<std::string> results(kWorkers);
    test::each_rank(kWorkers, [&](int rank) {
      Config own = config;
      own.rank = rank;
      std::vector<float> values(kValues, rank == 0 ? first : -1);
      std::string& result = results[static_cast<std::size_t>(rank)];
      try {
        ParameterClient client({{"w", kValues, values.data()}}, {.optimizer = "add"}, own);
        client.push(0, std::vector<float>(kValues, 1));
        client.pull(0, values).wait();
        result = std::to_string(static_cast<int>(values.front()));
        if (fails) client.abandon();
      } catch (const Error& error) {
        result = error.status().to_string();
      }
    });
    const bool finishes = !fails && !results[0].starts_with("Mismatch");
    EXPECT_TRUE(!finishes || (one.wait(kLong) && two.wait(kLong)));
    return results;
  }

  static constexpr std::chrono::seconds kLong{60};
  const std::filesystem::path folder_ =
      std::filesystem::path(::testing::TempDir()) / ("served" + std::to_string(::getpid()));
};

TEST_F(ServedJobs, ANewJobDoesNotGetTheModelOfAFinishedOne) {
  const auto refused = Each(AllOf(HasSubstr("finished job"), HasSubstr("new state file")));
  EXPECT_THAT(run(4, "first"), Each("6"));
  EXPECT_THAT(run(100, "first"), refused);
  EXPECT_THAT(run(100, "second"), refused);
  EXPECT_THAT(run(4, "second"), refused);
  EXPECT_THAT(run(4, "first"), refused);     // a seeded script with the same secret
  EXPECT_THAT(run(6, "second"), Each("8"));  // from the last weights
  for (const char* name : {"one.finished", "two.finished"}) std::filesystem::remove(folder_ / name);
  EXPECT_THAT(run(100, "third"), Each(AnyOf("9", "10")));
}

TEST_F(ServedJobs, AJobThatHasFailedResumes) {
  EXPECT_THAT(run(4, "first", true), Each("6"));
  EXPECT_THAT(run(100, "second"), Each(AnyOf("7", "8")));  // nobody waits for a lost worker
}

TEST_F(ServedJobs, DoNotMixATrainedPartWithNewWeights) {
  Config config = test::quiet();
  config.secret = "of the test";
  const auto start = [&](const char* second) {
    const ParameterServer one({.state = folder_ / "one"}, config);
    const ParameterServer two({.state = folder_ / second}, config);
    config.servers = one.address() + "," + two.address();
    config.rank = 0;
    config.size = 1;
    ParameterClient({{"w", kValues}}, {}, config).push(0, std::vector<float>(kValues, 1));
  };
  start("two");
  std::filesystem::remove(folder_ / "one.finished");
  EXPECT_THAT(test::thrown_by([&] { start("new"); }).message(), HasSubstr("has nothing"));
}

TEST_F(ServedJobs, NeedASecretAtLoopbackToo) {
  Config config = test::quiet();
  config.secret.clear();
  config.servers = "127.0.0.1:1";
  const auto remedy = HasSubstr("export TERSUM_SECRET=$(openssl rand");
  EXPECT_THAT(test::thrown_by([&] { ParameterServer({}, config); }).message(), remedy);
  EXPECT_THAT(test::thrown_by([&] { ParameterClient({{"w", 1}}, {}, config); }).message(), remedy);
}

TEST_F(ServedJobs, ASkipSurvivesItsServer) {
  Config config = test::quiet();
  config.secret = "of the test";
  ServerOptions options{.state = folder_ / "one"};
  auto server = std::make_unique<ParameterServer>(options, config);
  config.servers = options.address = server->address();
  config.size = 2;
  const auto worker = [&](int rank) {
    config.rank = rank;
    return ParameterClient({{"w", 1}}, {.optimizer = "sgd:lr=1,momentum=0.5"}, config);
  };
  ParameterClient first = worker(0), second = worker(1);
  config.rank = -1;
  std::vector<float> values{4};
  for (int step = 0; step < 2; ++step) first.skip(0);
  first.flush();
  for (int restart = 0; restart < 2; ++restart) {  // from the log, and then from the file
    server.reset();
    server = std::make_unique<ParameterServer>(options, config);
  }
  second.push(0, values);
  second.skip(0);
  second.pull(0, values).wait();
  EXPECT_EQ(values[0], -2);
  EXPECT_EQ(second.version(0), 1u);
}

}  // namespace
}  // namespace tersum
