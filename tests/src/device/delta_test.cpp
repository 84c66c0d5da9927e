// A DeltaGather for tensors on GPUs: kernels pack and unpack the changes.
#include <array>

#include "cuda/core/kernel_copy.hpp"
#include "cuda/delta/updates.hpp"
#include "harness/marks.hpp"
#include "src/device/delta_job.hpp"
#ifdef TERSUM_SIMULATED_GPU
#include "simgpu/launch_count.hpp"
#endif

namespace tersum::test::on_gpus {
namespace {

TEST_F(DeviceDelta, OneKernelMakesManyCopiesAtEveryAlignment) {
  // Blocks that take several copies, blocks that end inside a copy, and a single short copy.
  for (const auto& [count, bytes] :
       {std::pair<std::size_t, std::size_t>{448, 37}, {7, 200'003}, {1, 1}}) {
    const std::size_t stride = (bytes + 47) / 16 * 16;
    const Weights source = random_weights(count * stride, 1);
    Weights right = random_weights(count * stride, 2);
    const gpu::DeviceBuffer from(source.size()), to(right.size());
    copy_weights(from.data(), source.data(), source.size());
    copy_weights(to.data(), right.data(), right.size());
    const gpu::PinnedBuffer table(count * sizeof(gpu::CopyEnds));
    for (std::size_t i = 0; i < count; ++i) {
      const std::size_t read = i * stride + i % 16;
      const std::size_t written = (count - 1 - i) * stride + i % 16 + (16 >> i % 5);
      table.as<gpu::CopyEnds>()[i] = {to.data() + written, from.data() + read};
      std::memcpy(&right[written], &source[read], bytes);
    }
    gpu::copy_all_by_kernel({}, table.as<gpu::CopyEnds>(), count, bytes, count > 7 ? 128 : 16);
    EXPECT_TRUE(read_weights(to.data(), right.size()) == right) << count;
  }
}

TEST_F(DeviceDelta, SendsOnlyChangesAndTheCpuSeesNoWeights) {
  constexpr std::size_t kBytes = 300'001;
  for (const DeltaPlace place : {DeltaPlace::Pinned, DeltaPlace::Device}) {
    for (const auto& [hosts, count] :
         {std::pair<std::string, std::size_t>{"ab", 2}, {"aabb", 2}, {"abacb", 3}, {"aa", 1}}) {
      SCOPED_TRACE(hosts);
      GpuJob job(hosts, place, kBytes);
      const std::size_t crossings = hosts.size() * (count - 1);
      EXPECT_EQ(job.gather(), crossings * (kBytes + 1));
      EXPECT_EQ(job.gather(), crossings * (16 + 1));
      job.step();
      EXPECT_LE(job.gather(), crossings * kBytes / 30);
      job.resize(kBytes);  // as after a checkpoint of another model
      EXPECT_EQ(job.gather(), crossings * (kBytes + 1));
      EXPECT_EQ(job.gather(), crossings * (16 + 1));
      EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
      if (job.gathers[0].memory()->site().has_outboxes() || hosts == "ab") {
        EXPECT_EQ(job.gathers[0].statistics().cpu_bytes, 0u);
      }
    }
  }
}

TEST_F(DeviceDelta, SendsAtMostATenthMoreThanTheCoderForCpus) {
  GpuJob job("ab", DeltaPlace::Device, kPieceBytes);
  for (const auto& [size, is_bf16] : {std::pair(1e-6f, true),
                                      {1e-5f, true},
                                      {1e-4f, true},
                                      {1e-3f, true},
                                      {1e-6f, false},
                                      {1e-3f, false}}) {
    gpu::test::Update update = gpu::test::update_of(kPieceBytes, size, is_bf16);
    job.parts[0] = update.before;
    job.gather();
    job.parts[0] = update.now;
    Weights code(kPieceBytes);
    const std::size_t on_cpu =
        delta::Coder::of_this_thread().encode(update.now, update.before.data(), code.data());
    const std::uint64_t sent = job.gather();
    EXPECT_LE(sent, on_cpu * 11 / 10) << size << (is_bf16 ? " in bf16" : " in fp32");
  }
}

class DeviceDeltaOnHosts : public DeviceDelta, public ::testing::WithParamInterface<std::string> {};

MARK_BUT(kLong, "abcdefghijklmnop", "aabbcc");
TEST_P(DeviceDeltaOnHosts, KeepsEveryBitFromNoChangeToAll) {
  constexpr std::size_t kBytes = 9002;  // The parts lie at every even offset from 16 bytes.
  for (const DeltaPlace place : {DeltaPlace::Pinned, DeltaPlace::Device}) {
    GpuJob job(GetParam(), place, kBytes);
    const std::size_t crossings = GetParam().size() * std::size_t(GetParam().back() - 'a');
    job.gather();
    EXPECT_EQ(job.gather(), crossings * 17);
    for (std::size_t r = 0; r < job.parts.size(); ++r)
      if (r % 4 != 3) move_weights(job.parts[r], std::array{1u, 20u, 900u}[r % 4], r);
    EXPECT_LT(job.gather(), crossings * kBytes / 4);
    job.resize(kBytes);
    EXPECT_EQ(job.gather(), crossings * (kBytes + 1));
    EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
  }
}

INSTANTIATE_TEST_SUITE_P(, DeviceDeltaOnHosts,
                         ::testing::Values("abcdefghijklmnop", "aabbcc", "aabbccddeeffgghh",
                                           "aabbccddeeffgghhiijjkkllmmnnoopp"),
                         [](const auto& one) { return one.param; });

TEST_F(DeviceDelta, ADamagedCodeGivesAnErrorOrComesAgainWhole) {
  enum Damage { kNone, kInsideTheHash, kLastWord, kEntry, kAllButTheHash };
  const auto damage = std::make_shared<std::atomic<Damage>>(kNone);
  GpuJob job("ab", DeltaPlace::Pinned, 9000, short_rounds(), [&](int rank, auto inner) {
    transport::FaultPlan plan;
    plan.damages = [damage, rank](std::span<std::byte> message) -> std::size_t {
      const bool is_code = rank == 0 && message.size() > 200 && message.size() < 1000;
      const Damage now = is_code ? damage->exchange(kNone) : kNone;
      if (now == kEntry) message[17] = std::byte{0xff};
      return std::array<std::size_t, 5>{message.size(), 15, message.size() - 4, message.size(),
                                        16}[now];
    };
    return transport::make_faulty_transport(std::move(inner), plan);
  });
  for (const Damage one : {kInsideTheHash, kLastWord, kEntry}) {
    job.gather();
    job.gather();  // After a failure, this is the first call that surely sends a code.
    job.step();
    *damage = one;
    GpuJob::Tensors call = job.prepare();
    for (std::size_t r = 0; r < 2; ++r) job.start(call, r, "w");
    const Status status = outcome(call.works[1]);
    EXPECT_EQ(status.code(), Code::Protocol) << one;
    EXPECT_NE(status.message().find("'w' of rank 0: the changes of a piece"), std::string::npos);
    (void)outcome(call.works[0]);  // The sender may have ended before it hears of that.
  }
  job.gather();
  job.step();
  *damage = kAllButTheHash;
  EXPECT_GT(job.gather(), 9000u);
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 1u);
}

TEST_F(DeviceDelta, ReadsOfItsOwnPinnedPartOnlyTheTilesThatHaveChanged) {
  constexpr std::size_t kBytes = 40'000, kAt = 20'000;
  GpuJob job("ab", DeltaPlace::Pinned, kBytes);
  job.gather();
  job.gathers[0].memory()->copies_of("w", kBytes)->part(0)[kAt] ^= std::byte{4};
  job.parts[0][0] ^= std::byte{1};
  EXPECT_LT(job.gather(), 200u);
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
  job.parts[0][kAt + 2] ^= std::byte{1};  // Now the damaged tile is read, and its hash fails.
  job.gather();
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 1u);
  EXPECT_EQ(job.gather(), 2u * 17);
}

TEST_F(DeviceDelta, KeepsAPinnedShareRightWithFewAndWithManyRunsOfChangedTiles) {
  constexpr std::size_t kTile = 4096, kBytes = 2 * kPieceBytes + 40 * kTile + 6;
  GpuJob job("aab", DeltaPlace::Pinned, kBytes, quiet());
  job.gather();
  // Copy engines write back up to 16 runs in a piece. Some strides mix both ways in one round.
  for (const std::size_t stride : {100u, 16u, 15u, 2u, 3u}) {
    for (Weights& part : job.parts)
      for (std::size_t at = stride; at < kBytes; at += stride * kTile) part[at] ^= std::byte{1};
    EXPECT_LT(job.gather(), kBytes / 50) << stride;
  }
  EXPECT_EQ(job.gather(), 3u * (3 * 16 + 1));
  job.step();  // This reads every tile of the shares.
  job.gather();
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
}

TEST_F(DeviceDelta, JoinsTheCodesOfARoundBetweenWholeAndUnchangedPieces) {
  constexpr std::size_t kPieces = 3, kBytes = (kPieces - 1) * kPieceBytes + 9002;
  GpuJob job("abc", DeltaPlace::Pinned, kBytes, quiet());
  job.gather();
  for (std::size_t shift = 0; shift < 3; ++shift) {
    for (std::size_t rank = 0; rank < job.parts.size(); ++rank) {
      Weights& part = job.parts[rank];
      const std::size_t replaced = (rank + shift) % kPieces * kPieceBytes;
      const std::size_t moved = (rank + shift + 1) % kPieces * kPieceBytes;
      const Weights fresh = random_weights(std::min(kPieceBytes, kBytes - replaced), ++job.seed);
      std::ranges::copy(fresh, &part[replaced]);
      for (std::size_t at = 0; at < 9000; at += 2 + 10 * rank) part[moved + at] ^= std::byte{1};
    }
    EXPECT_LT(job.gather(), 2 * kBytes + 50'000) << shift;
  }
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
}

#ifdef TERSUM_SIMULATED_GPU
/// Checks a call, and returns the kernels that all ranks launch for it.
std::uint64_t launches_of(const GpuJob& job) {
  const std::uint64_t before = simgpu::launch_count();
  job.gather();
  return simgpu::launch_count() - before;
}

TEST_F(DeviceDelta, ARoundLaunchesAtMostFourKernelsWhateverTheHostsAndRanks) {
  // Each rank finds. It applies if it holds parts of other hosts, and fetches if it has neighbours.
  // With a pinned share, a further kernel codes the tiles that the first one has found.
  for (const auto& [hosts, kernels] : {std::pair<std::string, std::size_t>{"ab", 2 * 2},
                                       {"abcde", 5 * 2},
                                       {"aaa", 3 * 2},
                                       {"aaaabbbb", 8 * 3},
                                       {"aabbccdd", 8 * 3}}) {
    SCOPED_TRACE(hosts);
    const bool is_pinned = hosts.size() % 2 == 0;
    GpuJob job(hosts, is_pinned ? DeltaPlace::Pinned : DeltaPlace::Device, 5002);
    EXPECT_LE(launches_of(job), kernels) << "whole";
    const std::uint64_t unchanged = launches_of(job);
    EXPECT_LE(unchanged, kernels);
    EXPECT_GE(unchanged, kernels - hosts.size());  // Without peer access, copy engines fetch.
    job.step();
    EXPECT_EQ(launches_of(job), unchanged + (is_pinned ? hosts.size() : 0)) << "changed";
  }
}

TEST_F(DeviceDelta, LaunchesGoByRoundsAndNotByPieces) {
  Config config = quiet();
  config.device_slice_bytes = 4 * kPieceBytes;  // two pieces of each part
  constexpr std::size_t kBytes = 2 * kPieceBytes + 5002, kRanks = 2, kRounds = 2;
  GpuJob job("ab", DeltaPlace::Device, kBytes, config);
  EXPECT_EQ(launches_of(job), kRanks * kRounds * 2);
  job.resize(kBytes);  // no piece gets a code, so a copy engine brings them to the host
  EXPECT_EQ(launches_of(job), kRanks * kRounds * 2);
}
#endif

TEST_F(DeviceDelta, TheLeastRoundBytesOfAllRanksCountAndOnlyLowerTheSize) {
  Config config = quiet();
  config.device_slice_bytes = 8 * kPieceBytes;
  GpuJob job("ab", DeltaPlace::Device, kPieceBytes + 5002, config);
  const auto pieces_with = [&](std::array<std::size_t, 2> pieces) {
    each_rank(2, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GpuJob::use_gpu_of(r);
      job.gathers[r] =
          DeltaGather(job.world[r], {}, 0, DeltaPlace::Device, pieces[r] * kPieceBytes);
    });
    const std::size_t first = job.gathers[0].memory()->site().pieces_in_round();
    EXPECT_EQ(job.gathers[1].memory()->site().pieces_in_round(), first);
    return 2 * first;  // A round has pieces of both parts.
  };
  EXPECT_EQ(pieces_with({0, 0}), 8u);
  EXPECT_EQ(pieces_with({12, 100}), 8u);
  EXPECT_EQ(pieces_with({0, 4}), 4u);
  EXPECT_EQ(pieces_with({2, 6}), 2u);
  job.gather();
}

TEST_F(DeviceDelta, HasTheSizesThatItAnnounces) {
  for (const std::string hosts : {"ab", "aabb", "abacb"}) {
    const GpuJob job(hosts, DeltaPlace::Pinned, 1);
    const delta::Sizes announced = delta::sizes_of({hosts.begin(), hosts.end()}, kPieceBytes);
    std::size_t round = 0, buffers = 0;
    for (const DeltaGather& gather : job.gathers) {
      const delta::Sizes own = gather.memory()->site().sizes();
      round = std::max(round, own.round_bytes);
      buffers = std::max(buffers, own.gpu_bytes + own.pinned_bytes);
    }
    EXPECT_EQ(round, announced.round_bytes) << hosts;
    if (hosts != "ab" && !job.gathers[0].memory()->site().has_outboxes()) continue;
    EXPECT_LE(buffers, announced.gpu_bytes + announced.pinned_bytes) << hosts;
    EXPECT_GE(buffers, announced.pinned_bytes) << hosts;
  }
}

TEST_F(DeviceDelta, MendsAFlippedBitInAnyShareOfACallWithMoreRoundsThanSlots) {
  constexpr std::size_t kBytes = (delta::Round::kSlots + 1) * kPieceBytes + 1002;
  for (const DeltaPlace place : {DeltaPlace::Pinned, DeltaPlace::Device}) {
    GpuJob job(place == DeltaPlace::Pinned ? "aab" : "ab", place, kBytes);
    job.gather();
    std::size_t flips = 0;
    for (const std::size_t held : {0u, 1u}) {  // the own part, and another rank's
      for (const std::size_t at : {held * kPieceBytes + 7, kBytes - 1 - held * kPieceBytes}) {
        GpuJob::use_gpu_of(0);
        std::byte* const byte = job.gathers[0].memory()->copies_of("w", kBytes)->part(held) + at;
        const std::byte flipped = read_weights(byte, 1)[0] ^ std::byte{4};
        copy_weights(byte, &flipped, 1);
        ++flips;
      }
    }
    job.step();
    EXPECT_LT(job.gather(), (flips + 1) * kPieceBytes);
    EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), flips);
    EXPECT_LT(job.gather(), 1000u);
  }
}

TEST_F(DeviceDelta, MendsOnePieceOfARoundWithSeveral) {
  constexpr std::size_t kBytes = 2 * kPieceBytes + 4096;
  GpuJob job("ab", DeltaPlace::Pinned, kBytes, quiet());
  job.gather();
  job.gathers[1].memory()->copies_of("w", kBytes)->part(1)[kPieceBytes] ^= std::byte{1};
  job.step();
  std::ranges::copy(random_weights(kPieceBytes, 99), job.parts[0].begin());  // travels whole
  EXPECT_LT(job.gather(), 2 * kPieceBytes + kBytes / 10);
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 1u);
  EXPECT_EQ(job.gather(), 2u * (3 * 16 + 1));
}

TEST_F(DeviceDelta, PendingCallsShareTheStagingMemoryAndTakeTurnsOnAKey) {
  GpuJob job("aab", DeltaPlace::Pinned, 1);
  std::vector<GpuJob::Tensors> calls;
  const std::vector<std::size_t> sizes{1, 17, 700'000, 700'000, 5000, 700'000, 700'000, 16};
  for (std::size_t i = 0; i < 2 * sizes.size(); ++i) {
    if (const std::size_t size = sizes[i % sizes.size()]; size != job.parts[0].size())
      job.resize(size);
    job.step();
    calls.push_back(job.prepare());
  }
  for (std::size_t r = 0; r < 3; ++r)  // each rank is all calls ahead of the next one
    for (GpuJob::Tensors& call : calls) job.start(call, r, std::to_string(call.right.size()));
  for (const GpuJob::Tensors& call : calls) GpuJob::check(call);
  EXPECT_EQ(job.sum(&DeltaStatistics::mended_pieces), 0u);
}

TEST_F(DeviceDelta, GoesOnAfterAFailedCallAndWithoutRoomForAShare) {
  Config config = quiet();
  config.delta_bytes = 39'000;
  GpuJob job("aabb", DeltaPlace::Device, 5000, config);
  job.gather();
  job.step();
  GpuJob::Tensors call = job.prepare();
  for (std::size_t r = 0; r < 4; ++r) job.start(call, r, r == 3 ? "other" : "w");
  for (const Work& work : call.works) EXPECT_EQ(outcome(work).code(), Code::Mismatch);
  for (const char* key : {"w", "too much", "too much", "w"}) {
    job.step();
    job.gather(key);
  }
  EXPECT_EQ(job.gather("w"), 4u * 17);
  EXPECT_EQ(job.gather("too much"), 4u * 5001);
}

TEST_F(DeviceDelta, StartsBehindTheStreamAndEndsInTimeIfThatIsStuck) {
  GpuJob job("ab", DeltaPlace::Pinned, 5000);
  job.gather();
  job.step();
  GpuJob::Tensors call = job.prepare(), stuck = job.prepare();
  GpuJob::use_gpu_of(0);
  copy_weights(call.inputs[0].data(), job.parts[1].data(), 5000);  // not yet the right values
  const gpu::Stream stream;
  std::vector<float> word(1);
  // A stream that waits for a message stands for one that is busy.
  const Work first = job.world[0].receive(word.data(), 1, DType::Float32, 1);
  first.wait_on(stream.view());
  gpu::check(cudaMemcpyAsync(call.inputs[0].data(), stuck.inputs[0].data(), 5000, cudaMemcpyDefault,
                             stream.get()),
             "cudaMemcpyAsync");
  call.works.push_back(job.gathers[0].all_gather("w", call.inputs[0].data(), call.outputs[0].data(),
                                                 5000, stream.view()));
  job.start(call, 1, "w");
  EXPECT_TRUE(succeeds(job.world[1].send(word.data(), 1, DType::Float32, 0)));
  GpuJob::check(call);

  GpuJob::use_gpu_of(0);
  const Work second = job.world[0].receive(word.data(), 1, DType::Float32, 1);
  second.wait_on(stream.view());
  const Work aborted = job.gathers[0].all_gather("w", stuck.inputs[0].data(),
                                                 stuck.outputs[0].data(), 5000, stream.view());
  const auto memory = job.gathers[0].memory();  // freeing it would wait for the stream
  job.gathers[0] = {};
  EXPECT_EQ(outcome(aborted).code(), Code::Aborted);
  EXPECT_TRUE(succeeds(job.world[1].send(word.data(), 1, DType::Float32, 0)));
  stream.synchronize();
}

TEST_F(DeviceDelta, RefusesMemoryOfTheOtherKindAndRanksThatDisagree) {
  GpuJob job("ab", DeltaPlace::Pinned, 100);
  Weights host(200);
  const gpu::DeviceBuffer device(200);
  EXPECT_EQ(
      thrown_by([&] { job.gathers[0].all_gather("w", host.data(), host.data(), 100); }).code(),
      Code::InvalidArgument);
  each_rank(2, [&](int rank) {
    const Communicator& communicator = job.world[static_cast<std::size_t>(rank)];
    const DeltaGather on_host(communicator);
    std::byte* const own = device.data() + 100 * rank;
    EXPECT_EQ(thrown_by([&] { on_host.all_gather("w", own, device.data(), 100); }).code(),
              Code::InvalidArgument);
    const DeltaPlace place = rank == 0 ? DeltaPlace::Pinned : DeltaPlace::Device;
    EXPECT_EQ(thrown_by([&] { DeltaGather(communicator, {}, 0, place); }).code(), Code::Mismatch);
  });
}

}  // namespace
}  // namespace tersum::test::on_gpus
