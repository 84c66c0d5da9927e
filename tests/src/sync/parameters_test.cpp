// Workers and parameter servers, as threads of this process.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cmath>
#include <filesystem>
#include <functional>
#include <numeric>
#include <string>
#include <vector>

#include "src/support.hpp"
#include "tersum/parameter_server.hpp"
#include "tersum/tersum.h"

extern "C" int c_parameters(void);

namespace tersum {
namespace {

using ::testing::AllOf;
using ::testing::Each;
using ::testing::HasSubstr;
using namespace std::chrono_literals;

constexpr std::size_t kElements = 5000;  // several parts

Config config_of(int rank, int size, const std::string& servers) {
  Config config = test::quiet();
  config.rank = rank;
  config.size = size;
  config.servers = servers;
  config.secret = "a secret of the test";
  return config;
}

std::string join(const std::vector<ParameterServer>& servers) {
  std::string all;
  for (const ParameterServer& server : servers) all += server.address() + ",";
  return all;
}

std::vector<ParameterServer> serve(int count) {
  std::vector<ParameterServer> servers;
  for (int i = 0; i < count; ++i) servers.emplace_back(ServerOptions{}, config_of(0, 1, ""));
  return servers;
}

std::vector<float> pull(ParameterClient& client, std::size_t parameter, std::size_t count) {
  std::vector<float> values(count);
  client.pull(parameter, values).wait();
  return values;
}

std::string refusal(const std::function<void()>& call) {
  return test::thrown_by(call).to_string();
}

TEST(Parameters, AreTheSameOnAllWorkersAfterEachStep) {
  const auto servers = serve(2);
  test::each_rank(3, [&](int rank) {
    std::vector<float> first(kElements, float(rank + 1));
    ParameterClient client({{.key = "w", .count = kElements, .initial = first.data()}, {"b", 3}},
                           {.optimizer = "sgd:lr=0.5"}, config_of(rank, 3, join(servers)));
    EXPECT_THAT(pull(client, 0, kElements), Each(1));  // worker 0's
    for (std::uint64_t step = 1; step <= 4; ++step) {
      client.push(client.index("b"), std::vector<float>(3, float(rank)), 2);
      client.push(0, std::vector<float>(kElements, float(rank)));
      EXPECT_THAT(pull(client, 0, kElements), Each(1 - 0.5f * float(step)));
      EXPECT_THAT(pull(client, 1, 3), Each(-float(step)));
      EXPECT_EQ(client.version(0), step);
    }
  });
  for (const ParameterServer& server : servers) EXPECT_TRUE(server.wait(60s));
}

TEST(Parameters, LearnWithWorkersOfDifferentSpeedAndCompressionBothWays) {
  std::vector<float> truth(kElements);
  for (std::size_t i = 0; i < kElements; ++i) truth[i] = std::sin(float(i));
  for (const std::uint64_t staleness : {std::uint64_t{2}, ParameterOptions::kNoLimit}) {
    const auto servers = serve(2);
    test::each_rank(3, [&](int rank) {
      Config config = config_of(rank, 3, join(servers));
      config.compressor = "qint:bits=4+ef";
      ParameterClient client(
          {{"w", kElements}},
          {.optimizer = "sgd:lr=0.3", .staleness = staleness, .pull_compressor = "fp8"}, config);
      std::vector<float> values = pull(client, 0, kElements), gradient(kElements);
      for (int step = 0; step < 60; ++step) {
        for (std::size_t i = 0; i < kElements; ++i) gradient[i] = values[i] - truth[i];
        client.push(0, gradient);
        client.pull(0, values).wait();
        EXPECT_LE(client.lead(0), staleness);
      }
      client.flush();
      const float error =
          std::transform_reduce(values.begin(), values.end(), truth.begin(), 0.0f, std::plus<>(),
                                [](float a, float b) { return (a - b) * (a - b); });
      EXPECT_LT(error / kElements, 1e-3);
      EXPECT_LT(client.statistics().sent_bytes, 60 * kElements);  // a quarter
      EXPECT_LT(client.statistics().received_bytes,
                70 * kElements * 2);  // half, but for the first one
    });
  }
}

TEST(Parameters, LiveOnTheRanksOfAJob) {
  auto world = test::make_world(2);
  test::each_rank(2, [&](int rank) {
    ParameterClient client(world[static_cast<std::size_t>(rank)], {{"w", kElements}},
                           {.optimizer = "add"});
    client.push(0, std::vector<float>(kElements, float(rank + 1)));
    EXPECT_THAT(pull(client, 0, kElements), Each(3));
  });
}

TEST(Parameters, SurviveTheirServer) {
  const std::string state =
      std::filesystem::path(::testing::TempDir()) / ("parameters" + std::to_string(::getpid()));
  auto server =
      std::make_unique<ParameterServer>(ServerOptions{.state = state}, config_of(0, 1, ""));
  const std::string address = server->address();
  // With so large a model push() does not wait for a server.
  ParameterClient client({{"w", kElements}, {"rest", 10 * kElements}}, {.optimizer = "add"},
                         config_of(0, 1, address));
  const std::vector<float> ones(kElements, 1);
  for (int step = 0; step < 10; ++step) {
    client.push(0, ones);
    if (step % 3 == 0) {
      server.reset();
      client.push(0, ones);  // waits for the next one
      server =
          std::make_unique<ParameterServer>(ServerOptions{address, state}, config_of(0, 1, ""));
    }
  }
  EXPECT_THAT(pull(client, 0, kElements), Each(14));
  EXPECT_GE(client.statistics().reconnections, 1u);
  server.reset();
  server =
      std::make_unique<ParameterServer>(ServerOptions{.address = address}, config_of(0, 1, ""));
  EXPECT_THAT(refusal([&] { pull(client, 0, kElements); }), HasSubstr("state file"));
  for (const char* end : {"", ".log", ".lock"}) std::filesystem::remove(state + end);
}

TEST(Parameters, SayWhatIsWrong) {
  const auto servers = serve(1);
  const Config config = config_of(0, 2, join(servers));
  const auto attempt = [](const Config& settings, const ParameterOptions& options,
                          std::vector<Parameter> parameters = {{"w", 10}}) {
    return refusal([&] { ParameterClient client(parameters, options, settings); });
  };
  EXPECT_THAT(attempt(config_of(0, 1, ""), {}), HasSubstr("TERSUM_SERVERS"));
  EXPECT_THAT(attempt(config, {.optimizer = "adm"}), HasSubstr("adam"));
  EXPECT_THAT(attempt(config, {.optimizer = "sgd:lr"}),
              HasSubstr("optimizer 'sgd:lr': 'lr' is not key=value"));
  EXPECT_THAT(attempt(config, {.pull_compressor = "sign+ef"}), HasSubstr("'+ef'"));
  EXPECT_THAT(attempt(config, {}, {{"w", 10}, {"w", 10}}), HasSubstr("two parameters"));
  EXPECT_THAT(attempt(config, {}, {{.key = "w", .count = 10, .compressor = "powersgd"}}),
              HasSubstr("rounds"));
  Config stranger = config;
  stranger.secret = "another one";
  EXPECT_THAT(attempt(stranger, {}), HasSubstr("wrong secret"));
  Config secretive = config;
  secretive.encrypt = "tls";
  EXPECT_THAT(attempt(secretive, {}), HasSubstr("TERSUM_ENCRYPT"));
  Config nowhere = config_of(0, 1, "127.0.0.1:1");
  nowhere.join_timeout = 20ms;
  EXPECT_THAT(attempt(nowhere, {}),
              AllOf(HasSubstr("PeerLost"), HasSubstr("the parameter server at 127.0.0.1:1")));

  ParameterClient client({{"w", 10}}, {}, config);
  Config other = config;
  other.rank = 1;
  EXPECT_THAT(attempt(other, {.staleness = 4}), HasSubstr("staleness differs"));
  EXPECT_THAT(attempt(other, {}, {{"w", 11}}), HasSubstr("parameters"));
  EXPECT_THAT(refusal([&] { client.push(0, std::vector<float>(11)); }), HasSubstr("10 elements"));
  EXPECT_THAT(refusal([&] { client.index("ww"); }), HasSubstr("'w'"));
}

TEST(Parameters, AreThereForC) {
  EXPECT_EQ(c_parameters(), 0) << "line of c_parameters_program.c; " << tersum_last_error();
}

TEST(Parameters, SayForWhomAWorkerHasWaitedTooLong) {
  const auto servers = serve(1);
  Config config = config_of(0, 2, join(servers));
  config.timeout = 200ms;
  ParameterClient client({{"w", 10}}, {}, config);
  client.push(0, std::vector<float>(10));
  EXPECT_THAT(refusal([&] { pull(client, 0, 10); }),
              AllOf(HasSubstr("Timeout"), HasSubstr("worker 1")));
}

}  // namespace
}  // namespace tersum
