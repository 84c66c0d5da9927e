// Cards other than the one that the kernels were tuned on, and installations that do not suit them.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <string>

#include "cuda/collective_support.hpp"
#include "cuda/collectives/plan.hpp"
#include "cuda/compressed/layout.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/device.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu {
namespace {

using testing::AllOf;
using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;
using testing::Not;

TEST(Cards, AnH200KeepsTheGridsThatWereMeasured) {
  for (int size = 1; size <= kMaxPeers; ++size) {
    const Grids grids = fit_grids({}, 132, size);
    EXPECT_EQ(grids.cells, 128);
    EXPECT_EQ(grids.push, 128);
    EXPECT_EQ(grids.staging, 64);
    EXPECT_EQ(grids.messages, message_blocks(size));
  }
}

TEST(Cards, BlocksThatWaitAllFitOnASmallCard) {
  PeerSettings most;
  most.cell_blocks = most.push_blocks = most.staging_blocks = kMaxBlocks;
  for (const int multiprocessors : {14, 40, 58, 82, 108}) {  // GTX 1650, T4, L4, RTX 3090, A100
    for (int size = 2; size <= kMaxPeers; ++size) {
      const Grids grids = fit_grids(most, multiprocessors, size);
      EXPECT_LE(std::max({grids.cells, grids.push, grids.staging}), multiprocessors);
      EXPECT_GE(std::min({grids.cells, grids.push, grids.staging}), multiprocessors * 9 / 10);
      EXPECT_GE(grids.messages, 1);
      EXPECT_LE(grids.messages * 2 * (size - 1), multiprocessors);
    }
  }
}

TEST(Cards, SharedMemoryLimitsTheBlocksOfACompressedAllReduce) {
  const auto resident = [](std::uint32_t kib, std::uint32_t reserved) {
    TileGroup group{};
    group.shared_bytes = kib * 1024;
    group.reserved_bytes = reserved;
    return std::array{group.resident_blocks(4, 32 * 1024), group.resident_blocks(2, 64 * 1024)};
  };
  EXPECT_THAT(resident(64, 0), ElementsAre(2, 1));      // 7.5
  EXPECT_THAT(resident(100, 1024), ElementsAre(3, 1));  // 8.6, 8.9, 12.0
  EXPECT_THAT(resident(164, 1024), ElementsAre(4, 2));  // 8.0
  EXPECT_THAT(resident(228, 1024), ElementsAre(4, 2));  // 9.0, 10.0
}

TEST(Cards, LinesAreOnlyForCardsOfDataCentres) {
  for (const int capability : {80, 90, 100, 103}) EXPECT_TRUE(keeps_lines_whole(capability));
  for (const int capability : {75, 86, 89, 120}) EXPECT_FALSE(keeps_lines_whole(capability));
}

TEST(Cards, AnOldOrMissingDriverIsNamedWithItsCure) {
  EXPECT_THAT((Installation{13000, 12040, {90}, 0}.explain(cudaErrorInsufficientDriver)),
              AllOf(HasSubstr("supports CUDA 12.4"), HasSubstr("built with CUDA 13.0"),
                    HasSubstr("driver 580"), HasSubstr("CUDA 12.5")));
  EXPECT_THAT((Installation{12050, 11080, {90}, 0}.explain(cudaErrorInsufficientDriver)),
              HasSubstr("driver 550"));
  EXPECT_THAT((Installation{13000, 0, {90}, 0}.explain(cudaErrorInsufficientDriver)),
              HasSubstr("no NVIDIA driver"));
  EXPECT_THAT((Installation{12080, 12040, {75}, 89}.explain(cudaErrorUnsupportedPtxVersion)),
              HasSubstr("CUDAARCHS=89"));
  EXPECT_THAT((Installation{13000, 13000, {90}, 90}.explain(cudaErrorInvalidValue)), IsEmpty());
}

TEST(Cards, ACardWithoutCodeIsNamedWithItsCure) {
  const Installation ampere{13000, 13000, {90, 100}, 86}, volta{12050, 12050, {75}, 70};
  EXPECT_EQ(ampere.code(), 0);
  EXPECT_THAT(ampere.explain(cudaErrorNoKernelImageForDevice),
              AllOf(HasSubstr("8.6"), HasSubstr("9.0, 10.0"), HasSubstr("CUDAARCHS=86")));
  EXPECT_THAT(volta.explain(cudaErrorNoKernelImageForDevice),
              AllOf(HasSubstr("7.5 or newer"), Not(HasSubstr("CUDAARCHS"))));
}

TEST(Cards, ShortcomingsSayWhetherAnotherBuildWouldHelp) {
  const auto of = [](std::vector<int> built, int capability, int driver = 13000) {
    return Installation{12080, driver, std::move(built), capability}.shortcomings();
  };
  EXPECT_THAT(of({75, 80, 90}, 89), IsEmpty());
  EXPECT_THAT(of({75, 80, 90}, 120), IsEmpty());
  EXPECT_THAT(of({75, 90}, 75),
              ElementsAre(AllOf(HasSubstr("general code"), Not(HasSubstr("CUDAARCHS")))));
  EXPECT_THAT(of({75, 90}, 80), ElementsAre(HasSubstr("CUDAARCHS=80")));
  EXPECT_THAT(of({80}, 90), ElementsAre(HasSubstr("early launch")));
  EXPECT_THAT(of({90}, 90, 12020), ElementsAre(HasSubstr("CUDA_MODULE_LOADING=EAGER")));
}

TEST(Cards, ThisProcessHasAGpuWithCodeOrIsToldWhyNot) {
  ASSERT_THAT(built_capabilities(), Not(IsEmpty()));
  EXPECT_GE(built_capabilities().front(), 75);
  EXPECT_EQ(why_no_device().empty(), has_device());
  EXPECT_EQ(Installation::of().code() != 0, has_device());
}

/// Rank 1 takes rank 0 for another process, and gets a memory handle from it that CUDA refuses.
AllGatherBlobs with_bad_handle_at_rank_1(const RankRole& role) {
  return [role, first = true](std::span<const std::byte> own) mutable {
    auto blobs = role.all_gather(own);
    std::vector<std::byte>& theirs = blobs.front();
    const auto handle = static_cast<std::ptrdiff_t>(sizeof(cudaIpcMemHandle_t));
    if (role.rank == 1 && first) {
      theirs.front() ^= std::byte{1};  // the process's id
    } else if (role.rank == 1 && std::ssize(theirs) > handle) {
      std::fill(theirs.end() - handle - 4, theirs.end(), std::byte{0});  // and 4 bytes of padding
    }
    first = false;
    return blobs;
  };
}

TEST(Cards, MemoryThatOneRankCannotMapIsUnsupportedOnAllRanks) {
  if (!has_device()) GTEST_SKIP() << "no GPU";
  std::array<Status, 2> ends;
  run_threads(2, [&](const RankRole& role) {
    const DeviceGuard guard(0);
    try {
      const PeerCommunicator peers(role.rank, role.size, with_bad_handle_at_rank_1(role));
    } catch (const Error& error) {
      ends.at(static_cast<std::size_t>(role.rank)) = error.status();
    }
  });
  EXPECT_EQ(ends[0].code(), Code::Unsupported) << ends[0].to_string();
  EXPECT_EQ(ends[1].code(), Code::Unsupported) << ends[1].to_string();
  EXPECT_THAT(ends[1].message(), HasSubstr("cudaIpcOpenMemHandle"));
}

}  // namespace
}  // namespace tersum::gpu
