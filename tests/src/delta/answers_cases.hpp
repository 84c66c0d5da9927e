// A call of a DeltaGather does not wait for answers. The same cases run on the CPU and on GPUs.
#pragma once

#include <atomic>
#include <numeric>
#include <thread>

#include "src/delta/call.hpp"
#include "src/delta/coder.hpp"
#include "src/delta/memory.hpp"
#include "src/delta/turns.hpp"
#include "src/support.hpp"

namespace tersum::test {

/// Ranks on hosts, whose answers the test can hold back. `Memory` says where the tensors are.
template <class Memory>
class HeldAnswers {
 public:
  /// One call on all ranks.
  struct Call {
    std::vector<std::byte> right;
    std::vector<typename Memory::Buffer> outputs;
    std::vector<Work> works;
  };

  HeldAnswers(const std::string& hosts, std::size_t bytes, Config config = quiet())
      : hub(std::make_shared<transport::LoopbackHub>(static_cast<int>(hosts.size()))),
        gathers(hosts.size()),
        bytes_(bytes),
        weights_(hosts.size() * bytes) {
    config.device_slice_bytes = delta::kPieceBytes;  // so that a round on a GPU is one piece
    world = make_hosts(hosts, config, [this](int rank, auto) {
      transport::FaultPlan plan;
      // Only answers have 1 or 2 bytes here.
      plan.holds = [held = held_, rank](int, std::size_t length) {
        return (length == 1 || length == 2) && ((*held >> rank) & 1u) != 0;
      };
      return transport::make_faulty_transport(transport::make_loopback_transport(hub, rank), plan);
    });
    each_rank(static_cast<int>(hosts.size()), [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      Memory::use_device_of(r);
      gathers[r] = DeltaGather(world[r], {}, 0, Memory::kPlace);
    });
    for (std::size_t i = 0; i < weights_.size(); ++i) weights_[i] = std::byte(i % 251);
  }
  ~HeldAnswers() {
    hold({});
    Memory::use_device_of(0);
  }
  HeldAnswers(const HeldAnswers&) = delete;
  HeldAnswers& operator=(const HeldAnswers&) = delete;

  /// Holds back the answers of these ranks, and lets all others go.
  void hold(const std::vector<int>& ranks) {
    *held_ = std::accumulate(ranks.begin(), ranks.end(), 0u,
                             [](unsigned bits, int rank) { return bits | 1u << rank; });
  }

  /// Starts a call in place on all ranks.
  Call start(const std::string& key) {
    Call call{weights_, {}, {}};
    for (std::size_t r = 0; r < gathers.size(); ++r) {
      Memory::use_device_of(r);
      std::byte* const own = call.outputs.emplace_back(weights_.size()).data() + r * bytes_;
      Memory::copy(own, &weights_[r * bytes_], bytes_);
    }
    for (std::size_t r = 0; r < gathers.size(); ++r) {
      std::byte* const output = call.outputs[r].data();
      call.works.push_back(gathers[r].all_gather(key, output + r * bytes_, output, bytes_));
    }
    return call;
  }
  /// Fills the copies of "w", and damages that of rank 0 on rank 1. Then it starts a call in which
  /// the answers of rank 1 are held back, and finishes it on rank 0.
  Call start_with_unheard_request() {
    gather("w");
    settle();
    damage(1, 0);
    step();
    hold({1});
    Call call = start("w");
    finish(call, 0);
    return call;
  }
  /// Checks the result of a rank, which then writes over its tensors.
  static void finish(Call& call, std::size_t rank) {
    ASSERT_TRUE(succeeds(call.works[rank])) << "rank " << rank;
    std::vector<std::byte> found(call.right.size());
    Memory::use_device_of(rank);
    Memory::copy(found.data(), call.outputs[rank].data(), found.size());
    EXPECT_TRUE(found == call.right) << "rank " << rank;
    std::ranges::fill(found, std::byte{0xee});
    Memory::copy(call.outputs[rank].data(), found.data(), found.size());
  }
  static void finish(Call& call) {
    for (std::size_t rank = 0; rank < call.works.size(); ++rank) finish(call, rank);
  }
  /// Checks a call. Returns the bytes on all links.
  std::uint64_t gather(const std::string& key) {
    const std::uint64_t before = link_bytes();
    Call call = start(key);
    finish(call);
    return link_bytes() - before;
  }

  /// Waits until all answers have been heard.
  void settle() const {
    for (const DeltaGather& one : gathers) one.memory()->turns().await_lingering(kHang);
  }
  std::uint64_t link_bytes() const {
    std::uint64_t total = 0;
    for (const DeltaGather& one : gathers) total += one.statistics().link_sent_bytes;
    return total;
  }
  void step() {
    for (std::size_t i = 0; i < weights_.size(); i += 1000) weights_[i] ^= std::byte{1};
  }
  /// Flips a bit in the last piece of the copy that `rank` keeps of the part of `owner` in "w".
  void damage(std::size_t rank, int owner) {
    DeltaMemory& memory = *gathers[rank].memory();
    const auto held = std::ranges::find(memory.held(), owner) - memory.held().begin();
    ASSERT_LT(held, std::ssize(memory.held()));
    Memory::use_device_of(rank);
    std::byte* const part = memory.copies_of("w", bytes_)->part(static_cast<std::size_t>(held));
    std::byte byte{};
    Memory::copy(&byte, part + bytes_ - 1, 1);
    byte ^= std::byte{4};
    Memory::copy(part + bytes_ - 1, &byte, 1);
  }

  const std::shared_ptr<transport::LoopbackHub> hub;
  World world;
  std::vector<DeltaGather> gathers;

 private:
  /// A bit for each rank. The transports share it.
  const std::shared_ptr<std::atomic<unsigned>> held_ = std::make_shared<std::atomic<unsigned>>(0u);
  const std::size_t bytes_;
  std::vector<std::byte> weights_;
};

/// With these settings a rank leaves without waiting for answers.
inline Config impatient() {
  Config config = quiet();
  config.shutdown_timeout = std::chrono::milliseconds(1);
  return config;
}

template <class Memory>
class DeltaAnswers : public ::testing::Test {
 protected:
  void SetUp() override {
    if (!Memory::is_there()) GTEST_SKIP() << "no GPU";
  }
};
TYPED_TEST_SUITE_P(DeltaAnswers);

TYPED_TEST_P(DeltaAnswers, OnlyTheNextCallOfTheKeyWaitsForThem) {
  for (const std::string hosts : {"ab", "aabb"}) {
    HeldAnswers<TypeParam> job(hosts, 5000);
    job.hold({0, 1, 2, 3});
    EXPECT_EQ(job.gather("w"), hosts.size() * 5001);
    auto next = job.start("w");
    EXPECT_EQ(job.gather("v"), hosts.size() * 5001);
    for (const Work& work : next.works) EXPECT_FALSE(work.done());
    job.hold({});
    job.finish(next);
    EXPECT_EQ(job.link_bytes(), hosts.size() * (2 * 5001 + 17));
  }
}

TYPED_TEST_P(DeltaAnswers, HoldNoStagingMemory) {
  HeldAnswers<TypeParam> job("ab", delta::kPieceBytes);
  job.hold({0, 1});
  for (std::size_t key = 0; key <= delta::Round::kSlots; ++key) job.gather(std::to_string(key));
}

TYPED_TEST_P(DeltaAnswers, BothHostsMendAtOnce) {
  // The neighbour of each rank that asks is the owner whom the other host asks.
  HeldAnswers<TypeParam> job("aabb", 5000);
  job.gather("w");
  job.damage(0, 2);
  job.damage(3, 1);
  EXPECT_EQ(job.gather("w"), 4u * 17 + 2 * 5001);
  for (std::size_t rank = 0; rank < 4; ++rank) job.damage(rank, static_cast<int>(rank + 2) % 4);
  job.step();
  job.gather("w");
  EXPECT_EQ(job.gathers[0].statistics().mended_pieces, 2u);
  EXPECT_EQ(job.gather("w"), 4u * 17);
}

TYPED_TEST_P(DeltaAnswers, AnOwnerThatIsLeavingStillMends) {
  HeldAnswers<TypeParam> job("ab", 5000);
  auto call = job.start_with_unheard_request();
  const auto leaves = job.world[0].state()->session->engine().alarm();
  auto memory = job.gathers[0].memory();  // the last handle would wait for the answer
  job.gathers[0] = {};
  std::thread leaving([&] { job.world[0] = {}; });
  EXPECT_TRUE(leaves->wait_for(kHang));
  EXPECT_FALSE(call.works[1].done());
  job.hold({});
  job.finish(call, 1);
  leaving.join();
  EXPECT_EQ(job.gathers[1].statistics().mended_pieces, 1u);
}

TYPED_TEST_P(DeltaAnswers, ACopyThatIsDamagedBeforeItIsSentAgainGivesAnError) {
  HeldAnswers<TypeParam> job("ab", 5000);
  auto call = job.start_with_unheard_request();
  job.damage(0, 0);
  job.hold({});
  const Status status = outcome(call.works[1]);
  EXPECT_EQ(status.code(), Code::Protocol);
  EXPECT_NE(status.message().find("'w' of rank 0: a piece that came again"), std::string::npos);
  job.gather("w");
  EXPECT_EQ(job.gather("w"), 2u * 17);
}

TYPED_TEST_P(DeltaAnswers, ARankThatLeavesUnansweredFailsOnlyWhoNeedsIt) {
  for (const std::size_t leaver : {2u, 0u}) {
    HeldAnswers<TypeParam> job("abc", 5000, impatient());
    auto call = job.start_with_unheard_request();
    job.finish(call, 2);
    job.gathers[leaver] = {};
    job.world[leaver] = {};
    job.hold({});
    if (leaver == 2) {
      job.finish(call, 1);
      continue;
    }
    EXPECT_EQ(outcome(call.works[1]).code(), Code::PeerLost);
    EXPECT_EQ(call.works[1].status().rank(), 0);
  }
}

TYPED_TEST_P(DeltaAnswers, TheNextCallNamesARankThatWasKilledBeforeItAnswered) {
  HeldAnswers<TypeParam> job("ab", 5000, impatient());
  job.hold({1});
  job.gather("w");
  job.hub->kill(1);
  TypeParam::use_device_of(0);
  typename TypeParam::Buffer output(10'000);
  const Status status = outcome(job.gathers[0].all_gather("w", output.data(), output.data(), 5000));
  EXPECT_EQ(status.code(), Code::PeerLost);
  EXPECT_EQ(status.rank(), 1);
}

REGISTER_TYPED_TEST_SUITE_P(DeltaAnswers, OnlyTheNextCallOfTheKeyWaitsForThem, HoldNoStagingMemory,
                            BothHostsMendAtOnce, AnOwnerThatIsLeavingStillMends,
                            ACopyThatIsDamagedBeforeItIsSentAgainGivesAnError,
                            ARankThatLeavesUnansweredFailsOnlyWhoNeedsIt,
                            TheNextCallNamesARankThatWasKilledBeforeItAnswered);

}  // namespace tersum::test
