// The calls of a DeltaGather on GPUs hand their staging memory on, round by round.
#include <atomic>
#include <chrono>
#include <memory>

#include "cuda/collectives/peer_map.hpp"
#include "cuda/collectives/plan.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "harness/marks.hpp"
#include "src/device/calls/peer_outbox.hpp"
#include "src/device/delta_job.hpp"
#include "src/session/session.hpp"

namespace tersum::test::on_gpus {
namespace {

class DeviceDeltaTurns : public DeviceDelta {};

/// Gathers two modules whose parts have so many whole `pieces`, and a short one. Each rank holds
/// that short piece of the first module back until it has sent a piece of the second.
void gather_two_modules(const std::string& hosts, std::size_t pieces, const Config& config) {
  constexpr std::size_t kTailBytes = 1234;
  const auto waiting_ranks = std::make_shared<std::atomic<std::size_t>>(hosts.size());
  const TransportDecorator hold_the_tail = [=](int rank, auto inner) {
    const auto sent_pieces = std::make_shared<std::size_t>(0);
    const auto is_far = [=](int peer) {
      return hosts[static_cast<std::size_t>(peer)] != hosts[static_cast<std::size_t>(rank)];
    };
    transport::FaultPlan plan;
    plan.on_send = [=](int peer, std::size_t bytes) {
      if (is_far(peer) && bytes == kPieceBytes && (*sent_pieces)++ == pieces) --*waiting_ranks;
    };
    plan.holds = [=](int peer, std::size_t bytes) {
      return is_far(peer) && bytes == kTailBytes && *waiting_ranks > 0;
    };
    return transport::make_faulty_transport(std::move(inner), plan);
  };
  GpuJob job(hosts, DeltaPlace::Pinned, pieces * kPieceBytes + kTailBytes, config, hold_the_tail);
  GpuJob::Tensors first = job.prepare();
  job.step();
  GpuJob::Tensors second = job.prepare();
  for (std::size_t rank = 0; rank < hosts.size(); ++rank) {
    job.start(first, rank, "first");
    job.start(second, rank, "second");
  }
  for (const Work& work : second.works) (void)work.wait(std::chrono::minutes(2));
  GpuJob::check(first);
  GpuJob::check(second);
  EXPECT_EQ(*waiting_ranks, 0u);
}

TEST_F(DeviceDeltaTurns, TheNextModuleLeavesBeforeTheLastChunkOfThisOneArrives) {
  gather_two_modules("aab", delta::Round::kSlots + 1, short_rounds());
}

MARK(kLong);
TEST_F(DeviceDeltaTurns, SoItDoesOnTwoHostsOfFourGpusWithMoreThan64MiBForEach) {
  gather_two_modules("aaaabbbb", 33, quiet());
}

MARK(kLong);
TEST_F(DeviceDeltaTurns, CallsOfAllSizesKeepTheirBitsWhereverTheRingWraps) {
  for (const std::string hosts : {"aab", "ab"}) {
    GpuJob job(hosts, DeltaPlace::Pinned, 1);
    std::vector<GpuJob::Tensors> calls;
    for (const std::size_t kib : {300u, 8200u, 5u, 6500u, 700u, 7200u, 1100u, 17'000u, 40u}) {
      job.resize(kib * 1024 + 2);
      calls.push_back(job.prepare());
    }
    for (std::size_t rank = 0; rank < hosts.size(); ++rank)
      for (GpuJob::Tensors& call : calls) job.start(call, rank, std::to_string(call.right.size()));
    for (const GpuJob::Tensors& call : calls) GpuJob::check(call);
  }
}

TEST_F(DeviceDeltaTurns, AFailedCallFreesTheRoomsThatLaterOnesWaitFor) {
  GpuJob job("aab", DeltaPlace::Device, 7 * kPieceBytes + 2);
  GpuJob::Tensors failing = job.prepare();
  job.resize(5000);
  GpuJob::Tensors later = job.prepare();
  for (std::size_t rank = 0; rank < 3; ++rank) {
    job.start(failing, rank, rank == 2 ? "other" : "w");
    job.start(later, rank, "later");
  }
  for (const Work& work : failing.works) EXPECT_EQ(outcome(work).code(), Code::Mismatch);
  GpuJob::check(later);
}

TEST_F(DeviceDeltaTurns, NeighboursAreReadWithTheBlocksOfACollectiveUnlessPcieJoinsThem) {
  const GpuJob job("aa", DeltaPlace::Device, 1);
  const std::vector<gpu::Device> devices = gpu::devices();
  const bool avoids_pcie = devices.size() == 1 || gpu::has_nvlink(0, 1);
  const auto of_collective =
      static_cast<unsigned>(gpu::fit_grids({}, devices[0].multiprocessors, 2).push);
  each_rank(2, [&](int rank) {
    GpuJob::use_gpu_of(static_cast<std::size_t>(rank));
    const auto& state = *job.world[static_cast<std::size_t>(rank)].state();
    const auto outbox = runtime::PeerOutbox::open(*state.session, state.group, kPieceBytes);
    ASSERT_NE(outbox, nullptr);
    EXPECT_EQ(outbox->copy_blocks(),
              avoids_pcie && outbox->has_peer_access() ? of_collective : gpu::kPcieBlocks);
  });
}

}  // namespace
}  // namespace tersum::test::on_gpus
