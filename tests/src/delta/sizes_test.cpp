// The sizes of rounds and buffers, and where the pages of a share lie.
#include "src/delta/sizes.hpp"

#include <gtest/gtest.h>
#include <linux/mempolicy.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <array>
#include <filesystem>
#include <fstream>
#include <string>

#include "src/delta/pages.hpp"
#include "tersum/error.hpp"

namespace tersum::test {
namespace {

constexpr std::size_t kMebibyte = std::size_t{1} << 20;

std::vector<int> hosts_with(int hosts, int ranks_each) {
  std::vector<int> ids;
  for (int host = 0; host < hosts; ++host) ids.insert(ids.end(), std::size_t(ranks_each), host);
  return ids;
}

TEST(DeltaSizes, ARoundHasWholePiecesOfEveryHeldPart) {
  EXPECT_EQ(delta::sizes_of(hosts_with(2, 8), 0).round_bytes, 16 * kMebibyte);
  EXPECT_EQ(delta::sizes_of(hosts_with(3, 1), 0).round_bytes, 15 * kMebibyte);
  EXPECT_EQ(delta::sizes_of(hosts_with(2, 1), 5 * kMebibyte).round_bytes, 4 * kMebibyte);
  EXPECT_EQ(delta::sizes_of(hosts_with(2, 1), 99 * kMebibyte).round_bytes, 16 * kMebibyte);
  EXPECT_EQ(delta::sizes_of(hosts_with(20, 2), kMebibyte).round_bytes, 20 * kMebibyte);
  // The rank that is alone on its host holds all four parts.
  EXPECT_EQ(delta::sizes_of({7, 7, 3, 7}, 1).round_bytes, 4 * kMebibyte);
  EXPECT_THROW(delta::sizes_of({}, 0), Error);
}

TEST(DeltaSizes, BuffersShrinkWithTheRoundAndOnlyNeighboursNeedAnOutbox) {
  const delta::Sizes usual = delta::sizes_of(hosts_with(2, 8), 0);
  const delta::Sizes small = delta::sizes_of(hosts_with(2, 8), 2 * kMebibyte);
  EXPECT_GE(usual.gpu_bytes, 8 * usual.round_bytes);
  EXPECT_LT(usual.gpu_bytes, 9 * usual.round_bytes);
  EXPECT_LT(small.gpu_bytes, usual.gpu_bytes / 7);
  EXPECT_LT(small.pinned_bytes, usual.pinned_bytes / 7);
  EXPECT_LT(delta::sizes_of(hosts_with(2, 1), 0).gpu_bytes, kMebibyte);
}

TEST(DeltaPages, PreferTheirNodeAndDoWithoutOneThatDoesNotExist) {
  const auto policy_of = [](const delta::Pages& pages) {
    int mode = -1;
    std::array<unsigned long, 16> nodes{};
    pages.bytes().back() = std::byte{1};
    ::syscall(SYS_get_mempolicy, &mode, nodes.data(), 1025l, &pages.bytes().back(),
              long{MPOL_F_ADDR});
    return std::pair(mode, nodes[0]);
  };
  const auto usual = policy_of(delta::Pages(kMebibyte));
  EXPECT_EQ(policy_of(delta::Pages(kMebibyte, 1000)), usual);
  EXPECT_EQ(policy_of(delta::Pages(kMebibyte, 1 << 20)), usual);
  if (usual.first != MPOL_DEFAULT) GTEST_SKIP() << "this process may not choose NUMA nodes";
  EXPECT_EQ(policy_of(delta::Pages(kMebibyte, 0)), std::pair(int{MPOL_PREFERRED}, 1ul));
}

TEST(DeltaPages, TakeTheNodeOfADeviceFromSysfs) {
  const auto folder =
      std::filesystem::path(::testing::TempDir()) / ("numa-" + std::to_string(::getpid()));
  std::filesystem::create_directories(folder);
  EXPECT_EQ(delta::numa_node_in(folder), std::nullopt);
  std::ofstream(folder / "numa_node") << "1\n";
  EXPECT_EQ(delta::numa_node_in(folder), 1);
  std::ofstream(folder / "numa_node") << "-1\n";  // a machine without NUMA
  EXPECT_EQ(delta::numa_node_in(folder), std::nullopt);
  std::filesystem::remove_all(folder);
}

}  // namespace
}  // namespace tersum::test
