// The values on a parameter server, without a network: steps, waits, what a restart finds.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <numeric>
#include <sstream>
#include <string>
#include <vector>

#include "src/parameters/journal.hpp"
#include "src/parameters/store.hpp"

namespace tersum::parameters {
namespace {

using ::testing::ElementsAre;
using ::testing::FloatNear;
using ::testing::HasSubstr;
using ::testing::Pointwise;

constexpr std::size_t kCount = 4;

Agreement agree(std::size_t workers, std::uint64_t staleness, std::string optimizer,
                std::string pull = "none") {
  return {workers, std::move(optimizer), staleness, 0, {{"w", 0, kCount, "none", std::move(pull)}}};
}

/// A store with values of zero and all workers there.
Store open(const Agreement& agreement) {
  Store store(agreement);
  for (std::size_t worker = 0; worker < agreement.workers; ++worker) store.come(worker, worker + 1);
  store.initialise(0, 1, 0, {});
  return store;
}

void push(Store& store, std::size_t worker, std::vector<float> gradient, double rate = 1) {
  store.push({worker, store.last(worker) + 1, 0, 0, rate}, std::move(gradient));
}

/// What a worker gets, which pulls from the beginning.
std::vector<float> values(Store& store, std::size_t worker) {
  store.forget(worker);
  const auto answer = store.pull(worker, 0);
  if (!answer) return {};
  std::vector<float> result(kCount);
  make_compressor("none")->decompress(*answer->payload, {}, result);
  return result;
}

TEST(ParameterStore, MakesStepsOfAllWorkersTogether) {
  Store store = open(agree(2, 0, "sgd:lr=0.5"));
  push(store, 1, {2, 0, 0, 8});
  EXPECT_FALSE(store.pull(1, 0).has_value());
  EXPECT_THAT(store.late(1, 0), ElementsAre(0));
  EXPECT_THAT(values(store, 0), ElementsAre(0, 0, 0, 0));
  push(store, 0, {4, 0, 1, 0});
  EXPECT_THAT(values(store, 1), ElementsAre(-1.5f, 0, -0.25f, -2));
  EXPECT_EQ(store.pull(0, 0)->version, 1u);
}

TEST(ParameterStore, GivesTheSameBitsWhoeverComesFirst) {
  std::vector<std::vector<float>> results;
  for (const std::vector<std::size_t>& order :
       std::vector<std::vector<std::size_t>>{{0, 1, 2}, {2, 0, 1}, {1, 2, 0}}) {
    Store store = open(agree(3, 0, "sgd:lr=1,momentum=0.9"));
    for (int step = 0; step < 3; ++step)
      for (const std::size_t worker : order)
        push(store, worker, std::vector<float>(kCount, worker == 1 ? 1e8f : 0.3f + float(worker)));
    results.push_back(values(store, 0));
  }
  EXPECT_EQ(results[0], results[1]);
  EXPECT_EQ(results[0], results[2]);
}

TEST(ParameterStore, GoesOnWithoutWorkersThatAreGone) {
  Store store = open(agree(3, 0, "add"));
  push(store, 0, {1, 1, 1, 1});
  push(store, 2, {2, 2, 2, 2});  // and dies: its push counts all the same
  store.go(2);
  EXPECT_FALSE(store.pull(0, 0).has_value());
  store.go(1);
  EXPECT_THAT(values(store, 0), ElementsAre(3, 3, 3, 3));
  store.come(1, 77);  // a new process
  EXPECT_EQ(store.last(1), 0u);
  EXPECT_THAT(values(store, 1), ElementsAre(3, 3, 3, 3));
  push(store, 0, {1, 1, 1, 1});
  EXPECT_FALSE(store.pull(0, 0).has_value());
  push(store, 1, {1, 1, 1, 1});
  EXPECT_THAT(values(store, 0), ElementsAre(5, 5, 5, 5));
}

TEST(ParameterStore, LetsNobodyGetFurtherAheadThanItMay) {
  constexpr std::uint64_t kStaleness = 3;
  Store store = open(agree(2, kStaleness, "add"));
  for (std::uint64_t ahead = 1; ahead <= kStaleness; ++ahead) {
    push(store, 0, {1, 0, 0, 0});
    EXPECT_EQ(store.pull(0, 0)->lead, ahead);
  }
  push(store, 0, {1, 0, 0, 0});
  EXPECT_FALSE(store.pull(0, 0).has_value());
  EXPECT_THAT(store.late(0, 0), ElementsAre(1));
  EXPECT_EQ(store.pull(1, 0)->version, 4u);
  push(store, 1, {0, 1, 0, 0});
  EXPECT_EQ(store.pull(0, 0)->lead, kStaleness);
  store.go(0);
  push(store, 1, {0, 1, 0, 0});
  store.come(0, 99);  // who comes back is nobody's brake
  push(store, 1, {0, 1, 0, 0});
  EXPECT_EQ(store.pull(1, 0)->lead, 1u);
}

TEST(ParameterStore, CountsNoPushesForAWorkerThatStartsLate) {
  Store store(agree(2, 1, "add"));
  store.come(0, 1);
  store.initialise(0, 1, 0, {});
  push(store, 0, {1, 0, 0, 0});
  store.come(1, 2);
  push(store, 0, {1, 0, 0, 0});
  EXPECT_FALSE(store.pull(0, 0).has_value());
  push(store, 1, {0, 1, 0, 0});
  EXPECT_EQ(store.pull(0, 0)->lead, 1u);
  push(store, 1, {0, 1, 0, 0});
  EXPECT_EQ(store.pull(1, 0)->lead, 0u);
}

TEST(ParameterStore, ComparesWithAdamByHand) {
  Store store = open(agree(1, 0, "adam:lr=0.1,beta1=0.9,beta2=0.99"));
  double mean = 0, square = 0, value = 0;
  for (int step = 1; step <= 5; ++step) {
    const double gradient = step % 2 ? 0.5 : -2, rate = 1.0 / step;
    push(store, 0, std::vector<float>(kCount, float(gradient)), rate);
    mean = 0.9 * mean + 0.1 * gradient;
    square = 0.99 * square + 0.01 * gradient * gradient;
    value -= 0.1 * rate * (mean / (1 - std::pow(0.9, step))) /
             (std::sqrt(square / (1 - std::pow(0.99, step))) + 1e-8);
  }
  EXPECT_THAT(values(store, 0),
              Pointwise(FloatNear(1e-5f), std::vector<float>(kCount, float(value))));
}

TEST(ParameterStore, PullsComeCloserWithEachDifference) {
  Store store = open(agree(1, 0, "add", "sign"));
  push(store, 0, {1, -0.5f, 0.25f, 3});
  std::vector<float> known(kCount);
  const auto dense = make_compressor("none"), sign = make_compressor("sign");
  dense->decompress(*store.pull(0, 0)->payload, {}, known);
  push(store, 0, {1, 2, 3, 4});
  const std::vector<float> wanted = {2, 1.5f, 3.25f, 7};
  const auto error = [&] {
    return std::transform_reduce(known.begin(), known.end(), wanted.begin(), 0.0f, std::plus<>(),
                                 [](float a, float b) { return std::abs(a - b); });
  };
  float before = error();
  for (int i = 0; i < 4; ++i) {
    const auto answer = store.pull(0, 0);
    ASSERT_FALSE(answer->is_whole);
    sign->decompress_add(*answer->payload, {}, 1, known);
    EXPECT_LE(error(), before / 2);
    before = error();
  }
}

TEST(ParameterStore, IsTheSameAfterAWayThroughAFile) {
  Store store = open(agree(3, 0, "adam"));
  for (int step = 0; step < 3; ++step)
    for (const std::size_t worker : {0, 1, 2}) push(store, worker, {1, float(step), -1, 0.5f});
  push(store, 1, {3, 3, 3, 3}, 0.5);  // waits for the others
  std::stringstream file;
  store.save(file);
  Store again = Store::load(file);
  EXPECT_EQ(again.last(1), store.last(1));
  EXPECT_EQ(text_of(again.agreement()), text_of(store.agreement()));
  for (Store* one : {&store, &again}) {
    push(*one, 0, {1, 1, 1, 1});
    push(*one, 2, {2, 2, 2, 2});
  }
  EXPECT_EQ(values(store, 0), values(again, 0));
  const std::string text = file.str();
  std::stringstream cut(text.substr(0, text.size() - 1));
  EXPECT_THROW((void)Store::load(cut), Error);
}

TEST(ParameterStore, RefusesWhatItDoesNotKnow) {
  const auto refusal = [](const std::string& optimizer) {
    try {
      Store store(agree(1, 0, optimizer));
    } catch (const Error& error) {
      return error.status().message();
    }
    return std::string("no error");
  };
  EXPECT_THAT(refusal("sdg"), HasSubstr("did you mean 'sgd'"));
  EXPECT_THAT(refusal("sgd:rate=1"), HasSubstr("rate"));
  Store store = open(agree(1, 0, "sgd"));
  EXPECT_THROW((void)store.decode({0, 2, 0, 0, 1}, std::vector<std::byte>(40)), Error);
  EXPECT_THROW((void)store.pull(0, 1), Error);
}

class ParameterJournal : public ::testing::Test {
 protected:
  ParameterJournal() { std::filesystem::create_directories(folder_); }
  ~ParameterJournal() override { std::filesystem::remove_all(folder_); }

  /// State and entries, one after the other.
  std::string read() const {
    Journal journal(path_);
    std::string all;
    journal.read([&](std::istream& in) { in >> all; },
                 [&](std::string_view what, std::span<const std::byte> data) {
                   all += "|" + std::string(what) + std::to_string(data.size());
                 });
    return all;
  }

  const std::filesystem::path folder_ =
      std::filesystem::path(::testing::TempDir()) / ("journal" + std::to_string(::getpid()));
  const std::string path_ = folder_ / "state";
};

TEST_F(ParameterJournal, HasAllButAnEntryThatWasCutShort) {
  EXPECT_EQ(read(), "");
  {
    Journal journal(path_);
    journal.save([](std::ostream& out) { out << "old"; });
    journal.append("lost", {});  // the next state has it
    journal.save([](std::ostream& out) { out << "new"; });
    journal.append("a", std::vector<std::byte>(100));
    journal.append("b", std::vector<std::byte>(3));
    EXPECT_THROW(Journal second(path_), Error);
  }
  EXPECT_EQ(read(), "new|a100|b3");
  std::filesystem::resize_file(path_ + ".log", std::filesystem::file_size(path_ + ".log") - 1);
  EXPECT_EQ(read(), "new|a100");
  std::ofstream(path_) << "something else";
  EXPECT_THROW(read(), Error);
}

}  // namespace
}  // namespace tersum::parameters
