// Ranks that come late or never: who waits can say for whom, in the log and in the error.
#include <fcntl.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <atomic>
#include <cstdio>
#include <string>

#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

using std::chrono::milliseconds;
using ::testing::HasSubstr;

/// What this process writes to stderr while this lives.
class ErrorOutput {
 public:
  ErrorOutput() : file_(std::tmpfile()), stderr_(::dup(STDERR_FILENO)) {
    ::dup2(::fileno(file_), STDERR_FILENO);
  }
  ~ErrorOutput() {
    ::dup2(stderr_, STDERR_FILENO);
    ::close(stderr_);
    std::fclose(file_);
  }
  std::string text() const {
    std::string text(1 << 20, '\0');
    const ssize_t bytes = ::pread(::fileno(file_), text.data(), text.size(), 0);
    text.resize(bytes > 0 ? static_cast<std::size_t>(bytes) : 0);
    return text;
  }
  /// Waits until it has `words`, `times` times.
  ::testing::AssertionResult comes(const std::string& words, int times = 1) const {
    const auto end = std::chrono::steady_clock::now() + kHang;
    while (count(words) < times) {
      if (std::chrono::steady_clock::now() > end)
        return ::testing::AssertionFailure() << "'" << words << "' is missing in: " << text();
      std::this_thread::yield();
    }
    return ::testing::AssertionSuccess();
  }
  int count(const std::string& words) const {
    const std::string all = text();
    int count = 0;
    for (std::size_t at = all.find(words); at != std::string::npos; at = all.find(words, at + 1))
      ++count;
    return count;
  }

 private:
  std::FILE* file_;
  int stderr_;
};

Config loud(milliseconds warning) {
  Config config;
  config.log = "warn";
  config.stall_warning = warning;
  return config;
}

TEST(Waits, ATimeoutSaysWhoHasNotCalledWhateverWayMessagesTake) {
  for (const char* algorithm : {"oneshot", "ring"}) {
    Config config = quiet();
    config.algorithm = algorithm;
    World world = make_world(6, config);
    each_rank(6, [&](int rank) {
      Communicator& c = world[static_cast<std::size_t>(rank)];
      std::vector<float> values(600, 1.0f);
      EXPECT_TRUE(succeeds(c.broadcast(values.data(), 600, DType::Float32, 0)));
      if (rank == 1) return;
      c.set_timeout(kShortTimeout);
      const Status status =
          outcome(c.all_reduce(values.data(), values.data(), 600, DType::Float32));
      EXPECT_EQ(status.code(), Code::Timeout) << status.to_string();
      EXPECT_THAT(status.message(), HasSubstr("rank 1 has not called all_reduce #1; its last call, "
                                              "broadcast #0, ended "))
          << algorithm << ", rank " << rank;
    });
  }
}

TEST(Waits, AProcessThatNoLauncherHasStartedHearsOnceThatItIsAlone) {
  const ErrorOutput errors;
  for (int i = 0; i < 2; ++i) EXPECT_EQ(Communicator::connect(loud(milliseconds(0))).size(), 1);
  EXPECT_EQ(errors.count("Start several ranks with tersum-run -n N, torchrun, mpirun"), 1)
      << errors.text();
}

TEST(Waits, ATimeoutSaysWhoseSendIsMissing) {
  World world = make_world(2, quiet(kShortTimeout));
  float value = 3;
  const Status status = outcome(world[1].receive(&value, 1, DType::Float32, 0));
  EXPECT_THAT(status.message(), HasSubstr("rank 0 has not called send #0 to rank 1"));
}

TEST(Waits, ATimeoutNamesTheGradientThatOneRankNeverSubmits) {
  constexpr int kRanks = 8;
  Model model;
  for (int i = 0; i < 10; ++i) model.push_back(gradient("g" + std::to_string(i), 1000));
  ExchangeOptions options;
  options.bucket_bytes = 4000;
  World world = make_world(kRanks);
  std::atomic<int> given_up{0};
  each_rank(kRanks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    world[static_cast<std::size_t>(rank)].set_timeout(kShortTimeout);
    Tensors tensors = gradients_of(model, rank, 0);
    std::vector<Work> works;
    for (std::size_t i = 0; i < model.size(); ++i)
      if (rank != 1 || i != 7) works.push_back(exchange.submit(i, tensors[i].data()));
    if (rank == 1) {  // comes when the others have given up, and hears of it
      while (given_up < kRanks - 1) std::this_thread::yield();
      works = {exchange.submit(7, tensors[7].data())};
    }
    Status status;
    for (const Work& work : works)
      if (status.is_ok()) status = outcome(work);
    EXPECT_EQ(status.code(), Code::Timeout) << status.to_string();
    EXPECT_THAT(status.message(), HasSubstr("rank 1 has not submitted g7")) << "rank " << rank;
    ++given_up;
  });
}

TEST(Waits, ALateRankIsLoggedAndSoIsWhenItGoesOn) {
  ErrorOutput log;
  World world = make_world(3, loud(milliseconds(200)));
  std::vector<std::vector<float>> values(3, std::vector<float>(20, 1.0f));
  std::vector<Work> works;
  const auto call = [&](std::size_t rank) {
    for (float& value : values[rank])
      works.push_back(world[rank].all_reduce(&value, &value, 1, DType::Float32));
  };
  call(0);  // many calls, one cause
  call(2);
  for (const char* rank : {"rank 0", "rank 2"})
    EXPECT_TRUE(log.comes(std::string(rank) + "] ", 2)) << "again at longer intervals";
  EXPECT_TRUE(log.comes("this rank has not called all_reduce #0; it has made no call yet"));
  EXPECT_TRUE(log.comes("rank 1 has not called all_reduce #0; it has made no call yet"));
  const std::string text = log.text();
  EXPECT_THAT(text, HasSubstr("warning: all_reduce #0 has waited for "));
  EXPECT_EQ(text.find("#1 "), std::string::npos) << text;
  EXPECT_EQ(text.find("resumed after"), std::string::npos) << text;
  call(1);
  for (const Work& work : works) EXPECT_TRUE(succeeds(work));
  EXPECT_EQ(log.count("all_reduce #0 resumed after "), 2) << log.text();
}

TEST(Waits, GradientsThatNobodySubmitsAreLogged) {
  ErrorOutput log;
  const Model model{gradient("first", 10), gradient("second", 10)};
  World world = make_world(2, loud(milliseconds(100)));
  ExchangeOptions options;
  options.policy = "dear";  // under which no gradient leaves ahead of the others
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    Tensors tensors = gradients_of(model, rank, 0);
    const Work work = exchange.submit(0, tensors[0].data());
    std::thread waiting([&] { work.wait(); });
    EXPECT_TRUE(log.comes("gradient first has waited for ", 2));
    EXPECT_TRUE(log.comes(" has not submitted second, which is sent together with it", 2));
    EXPECT_TRUE(succeeds(exchange.submit(1, tensors[1].data())));
    waiting.join();
  });
}

}  // namespace
}  // namespace tersum::test
