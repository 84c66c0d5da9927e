// The compressors' common state while the ranks of an elastic job change, against the mathematics.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cmath>
#include <functional>
#include <future>
#include <list>
#include <map>
#include <random>

#include "src/elastic/lasting_exchange.hpp"

namespace tersum::test {
namespace {

using elastic::LastingExchange;
using testing::FloatNear;
using testing::Pointwise;
using Values = std::vector<float>;

constexpr std::size_t kRows = 48, kColumns = 64, kElements = kRows * kColumns;

Values noise(std::uint64_t seed) {
  std::mt19937_64 random(seed);
  Values values(kElements);
  for (float& value : values) value = std::uniform_real_distribution<float>(-1, 1)(random);
  return values;
}

void add(Values& to, float factor, const Values& values) {
  for (std::size_t i = 0; i < kElements; ++i) to[i] += factor * values[i];
}

Config quiet() {
  Config config;
  config.status_port = 0;
  config.secret = "of the test";
  return config;
}

/// Does with the exchanges of some ranks what an elastic job does, at moments that a test chooses.
class Members {
 public:
  struct Member {
    Member(std::uint64_t its_id, const std::string& spec)
        : id(its_id),
          exchange(
              make_local_world(1, quiet()).front(),
              {{.key = "w", .count = kElements, .compressor = spec, .shape = {kRows, kColumns}}},
              {}) {
      exchange.fit(buffer);
    }

    std::uint64_t id, weight = 1;
    LastingExchange exchange;
    elastic::StepBuffer buffer;

    Values result(double factor = 1) const {
      Values values(kElements);
      const std::optional<elastic::Submitted> to = elastic::Submitted{values.data()};
      runtime::Velocities without_momentum;
      without_momentum.add({.key = "w", .count = kElements}, 0);
      exchange.deliver(buffer, factor, {&to, 1}, without_momentum);
      return values;
    }
  };
  using GradientOf = std::function<Values(std::uint64_t id)>;

  Members(std::string spec, int count) : spec_(std::move(spec)) { change({}, count); }

  /// A new epoch. Newcomers take the first ranks, so that nothing may depend on rank 0.
  void change(const std::vector<std::uint64_t>& lost, int newcomers) {
    for (Member& member : all_) member.exchange.close({});
    std::erase_if(all_, [&](const Member& one) { return std::ranges::count(lost, one.id) > 0; });
    for (; newcomers > 0; --newcomers) all_.emplace_front(ids_++, spec_);
    const auto world = make_local_world(static_cast<int>(all_.size()), quiet());
    run([&](Member& member, std::size_t rank) { member.exchange.open(world[rank], steps_); });
  }

  /// The result, which must have the same bits on all ranks.
  Values step(const GradientOf& gradient) {
    submit(gradient);
    for (Member& member : all_) finish(member);
    for (const Member& member : all_) EXPECT_TRUE(member.buffer.host == all_.front().buffer.host);
    ++steps_;
    std::uint64_t gradients = 0;
    for (const Member& member : all_) gradients += member.weight;
    return all_.front().result(static_cast<double>(all_.size()) / static_cast<double>(gradients));
  }
  /// A step that only `guide` ends. It counts if hand_on() follows.
  Values end_only_on(std::uint64_t guide, const GradientOf& gradient) {
    submit(gradient);
    Member& first = *std::ranges::find(all_, guide, &Member::id);
    finish(first);
    for (Member& member : all_) member.exchange.abandon();
    result_ = first.buffer.host;
    return first.result();
  }
  /// Unless they `keep` it, the others have nothing of the step, as if its last round had not come.
  void hand_on(bool keep) {
    for (Member& member : all_) member.exchange.close(keep ? result_ : std::vector<std::byte>());
    ++steps_;
  }
  /// From now on a member submits the sum of so many equal gradients, or none.
  void weigh(std::uint64_t id, std::uint64_t weight) {
    std::ranges::find(all_, id, &Member::id)->weight = weight;
  }

  /// An epoch that ends while the ranks share their state: its last rank does not get so far.
  /// Returns how many have got an Error.
  int break_an_epoch() {
    std::atomic<int> failures = 0;
    for (Member& member : all_) member.exchange.close({});
    auto world = make_local_world(static_cast<int>(all_.size()) + 1, quiet());
    auto dying = std::async(std::launch::async, [&] {
      const Gradient gradient = all_.front().exchange.gradient(0);
      const auto state = ExchangeState::open(world.back(), {gradient}, {});
      std::vector<std::array<std::uint64_t, 2>> stocks(world.size());
      const std::array<std::uint64_t, 2> nothing{};
      world.back()
          .all_gather(&nothing, stocks.data(), 2 * sizeof(std::uint64_t), DType::UInt8)
          .wait();
      world.back().abort("it has died");
    });
    run([&](Member& member, std::size_t rank) {
      try {
        member.exchange.open(world[rank], steps_);
      } catch (const Error& error) {
        EXPECT_TRUE(elastic::is_transient(error)) << error.what();
        ++failures;
      }
    });
    dying.get();
    return failures;
  }

 private:
  template <class Function>
  void run(const Function& function) {
    std::vector<std::future<void>> threads;
    for (Member& member : all_)
      threads.push_back(std::async(std::launch::async, function, std::ref(member), threads.size()));
    for (auto& thread : threads) thread.get();
  }

  void submit(const GradientOf& gradient) {
    for (Member& member : all_) {
      Values sum(kElements);
      add(sum, static_cast<float>(member.weight), gradient(member.id));
      member.exchange.set_weight(member.weight);
      member.exchange.submit(0, {member.weight > 0 ? sum.data() : nullptr}, member.buffer);
    }
  }

  void finish(Member& member) {
    member.exchange.await(crew_);
    member.exchange.commit();
  }

  const elastic::Membership nobody_{"", "", quiet(), true};
  const elastic::Team alone_{{}, quiet()};
  const elastic::Crew crew_{nobody_, alone_, quiet()};
  std::string spec_;
  std::list<Member> all_;
  std::vector<std::byte> result_;
  std::uint64_t ids_ = 0, steps_ = 0;
};

Members::GradientOf of_step(std::uint64_t step) {
  return [step](std::uint64_t id) { return noise(100 * step + id); };
}

// ---- +ef21 ----

/// EF21 as its paper has it: the result is the mean of the members' estimates, and nothing else.
class Ef21Reference {
 public:
  Values step(const Members::GradientOf& gradient) {
    for (auto& [id, estimate] : estimates) {
      Values change = gradient(id), sizes(kElements);
      add(change, -1, estimate);
      std::ranges::transform(change, sizes.begin(), [](float x) { return std::fabs(x); });
      std::ranges::sort(sizes, std::greater());
      for (std::size_t i = 0; i < kElements; ++i)
        if (std::fabs(change[i]) >= sizes[kElements / 16 - 1]) estimate[i] += change[i];
    }
    return mean();
  }
  Values mean() const {
    Values sum(kElements);
    for (const auto& [id, estimate] : estimates)
      add(sum, 1 / static_cast<float>(estimates.size()), estimate);
    return sum;
  }

  std::map<std::uint64_t, Values> estimates;
};

TEST(CommonState, TheResultOfEf21StaysTheMeanOfTheMembersEstimates) {
  Members members("topk:ratio=0.0625+ef21", 5);
  Ef21Reference reference;
  for (std::uint64_t id = 0; id < 5; ++id) reference.estimates[id] = Values(kElements);
  std::uint64_t steps = 0;
  const auto compare = [&](const char* after) {
    for (int i = 0; i < 3; ++i, ++steps) {
      const Values result = members.step(of_step(steps));
      ASSERT_THAT(result, Pointwise(FloatNear(1e-5f), reference.step(of_step(steps)))) << after;
    }
  };
  compare("the start");

  members.change({0}, 0);
  reference.estimates.erase(0);
  compare("a death");

  members.change({}, 2);
  reference.estimates[5] = reference.estimates[6] = reference.mean();
  compare("a join");

  members.end_only_on(1, of_step(steps));
  members.change({1}, 0);
  reference.estimates.erase(1);
  compare("a step that is repeated");

  members.end_only_on(2, of_step(steps));
  members.hand_on(true);
  reference.step(of_step(steps++));
  members.change({3}, 1);
  reference.estimates.erase(3);
  reference.estimates[7] = reference.mean();
  compare("a result that was handed on");

  EXPECT_EQ(members.break_an_epoch(), 5);
  members.change({}, 0);
  compare("an epoch that has failed");
}

TEST(CommonState, Ef21ReachesTheMeanOfThoseWhoAreLeftWhenOwnersOfShardsChange) {
  Members members("qint:bits=4+ef21", 4);
  const auto mean_of = [](const std::vector<std::uint64_t>& ids) {
    Values mean(kElements);
    for (const std::uint64_t id : ids) add(mean, 1 / static_cast<float>(ids.size()), noise(id));
    return mean;
  };
  members.step(noise);  // owners owe much now
  members.change({2}, 2);
  for (int step = 0; step < 12; ++step) members.step(noise);
  EXPECT_THAT(members.step(noise), Pointwise(FloatNear(1e-5f), mean_of({0, 1, 3, 4, 5})));
  members.change({0, 4}, 0);
  EXPECT_THAT(members.step(noise), Pointwise(FloatNear(1e-5f), mean_of({1, 3, 5})));
}

TEST(CommonState, Ef21KeepsItsScaleWhileRanksHaveNoGradientOrSeveral) {
  const auto same = [](std::uint64_t) { return noise(0); };
  Members members("topk:ratio=0.25+ef21+warmup=1", 2);
  members.weigh(1, 0);
  EXPECT_THAT(members.step(same), Pointwise(FloatNear(1e-5f), noise(0))) << "in the warm-up";
  members.weigh(1, 1);
  for (int step = 0; step < 4; ++step) members.step(same);
  members.change({}, 2);
  members.weigh(2, 0);
  members.weigh(3, 0);
  for (const std::uint64_t weight : {0u, 3u, 1u}) {
    members.weigh(1, weight);
    EXPECT_THAT(members.step(same), Pointwise(FloatNear(1e-5f), noise(0))) << weight;
  }
  // What those without a gradient remember does not stay in the result.
  const auto other = [](std::uint64_t) { return noise(1); };
  for (int step = 0; step < 80; ++step) members.step(other);
  EXPECT_THAT(members.step(other), Pointwise(FloatNear(1e-4f), noise(1)));
}

// ---- methods with rounds ----

/// One step of the power iteration of rank 1 on `matrix`, from the rows of the result before.
Values power_step(const Values& matrix, const Values& before) {
  std::array<double, kRows> left{};
  std::array<double, kColumns> right{};
  double square = 0;
  for (std::size_t i = 0; i < kElements; ++i)
    left[i / kColumns] += matrix[i] * before[i % kColumns];
  for (const double value : left) square += value * value;
  for (std::size_t i = 0; i < kElements; ++i) right[i % kColumns] += matrix[i] * left[i / kColumns];
  Values result(kElements);
  for (std::size_t i = 0; i < kElements; ++i)
    result[i] = static_cast<float>(left[i / kColumns] * right[i % kColumns] / square);
  return result;
}

TEST(CommonState, PowerSgdGoesOnFromTheFactorOfTheLastStepThatHasCounted) {
  Members members("powersgd:rank=1", 5);
  std::uint64_t steps = 0;
  Values last = members.step(of_step(steps++));
  const auto compare = [&](const std::vector<std::uint64_t>& ids, const char* after) {
    Values mean(kElements);
    for (const std::uint64_t id : ids)
      add(mean, 1 / static_cast<float>(ids.size()), of_step(steps)(id));
    const Values expected = power_step(mean, last);
    last = members.step(of_step(steps++));
    ASSERT_THAT(last, Pointwise(FloatNear(1e-4f), expected)) << after;
  };
  members.change({0}, 2);
  compare({1, 2, 3, 4, 5, 6}, "a death and a join");

  members.end_only_on(1, of_step(steps));
  members.change({1}, 0);
  compare({2, 3, 4, 5, 6}, "a step that is repeated");

  last = members.end_only_on(3, of_step(steps++));
  members.hand_on(false);
  members.change({2}, 0);
  compare({3, 4, 5, 6}, "a result that was handed on");

  members.change({3, 4}, 1);
  members.change({5, 6}, 1);
  compare({7, 8}, "all that had made a step are lost");
}

TEST(CommonState, AnEpochWithTheSameMembersChangesNoBit) {
  for (const char* spec : {"powersgd:rank=2+ef", "acpsgd:rank=2+ef+warmup=1", "intsgd",
                           "gradiveq:slice=16,kept=4,learn=3,use=3+ef"}) {
    Members steady(spec, 3), shaken(spec, 3);
    for (std::uint64_t step = 0; step < 7; ++step) {
      EXPECT_TRUE(shaken.step(of_step(step)) == steady.step(of_step(step))) << spec << " " << step;
      shaken.change({}, 0);
    }
  }
}

TEST(CommonState, NewcomersGetWhatErrorFeedbackWraps) {
  // A gradient of rank 1 leaves no residuals. With its factors, acpsgd finds all of it in each step.
  const Values rank_one = power_step(noise(1), noise(2));
  const auto gradient = [&](std::uint64_t) { return Values(rank_one); };
  for (const char* spec : {"acpsgd:rank=1+ef+decay=0.001", "acpsgd:rank=1+ef=int8+decay=0.001"}) {
    Members members(spec, 2);
    for (int step = 0; step < 6; ++step) members.step(gradient);
    members.change({0}, 2);
    members.change({1}, 0);
    EXPECT_THAT(members.step(gradient), Pointwise(FloatNear(1e-4f), rank_one)) << spec;
  }
}

}  // namespace
}  // namespace tersum::test
