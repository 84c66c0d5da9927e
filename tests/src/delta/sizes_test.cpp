// The sizes of rounds and buffers, and where the pages of a share lie.
#include "src/delta/sizes.hpp"

#include <gtest/gtest.h>
#include <sched.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <string>
#include <vector>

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
  EXPECT_GE(usual.gpu_bytes, 9 * usual.round_bytes);
  EXPECT_LT(usual.gpu_bytes, 10 * usual.round_bytes);
  EXPECT_LT(small.gpu_bytes, usual.gpu_bytes / 7);
  EXPECT_LT(small.pinned_bytes, usual.pinned_bytes / 7);
  EXPECT_LT(delta::sizes_of(hosts_with(2, 1), 0).gpu_bytes, 25 * kMebibyte);
  EXPECT_LT(delta::sizes_of(hosts_with(1, 1), 0).gpu_bytes, kMebibyte);
}

TEST(DeltaPages, AreTakenAtOnceOnTheirNodeAndDoWithoutOneThatDoesNotExist) {
  const auto is_taken = [](const delta::Pages& pages) {
    std::vector<unsigned char> flags(kMebibyte / static_cast<std::size_t>(::getpagesize()));
    EXPECT_EQ(::mincore(pages.bytes().data(), kMebibyte, flags.data()), 0);
    return std::ranges::all_of(flags, [](unsigned char flag) { return (flag & 1) != 0; });
  };
  EXPECT_FALSE(is_taken(delta::Pages(kMebibyte)));
  EXPECT_FALSE(is_taken(delta::Pages(kMebibyte, 1 << 20)));
  if (!delta::run_on_node(0, [] {})) GTEST_SKIP() << "this process may not run on NUMA node 0";
  EXPECT_TRUE(is_taken(delta::Pages(kMebibyte, 0)));
}

TEST(DeltaPages, AreWrittenByAThreadOfTheirOwnOnTheCoresOfTheNode) {
  const auto nodes =
      std::filesystem::path(::testing::TempDir()) / ("nodes-" + std::to_string(::getpid()));
  std::filesystem::create_directories(nodes / "node3");
  const auto affinity = [] {
    cpu_set_t cores{};
    EXPECT_EQ(::sched_getaffinity(0, sizeof(cores), &cores), 0);
    return cores;
  };
  const cpu_set_t before = affinity();
  const auto core = static_cast<std::size_t>(::sched_getcpu());
  std::ofstream(nodes / "node3/cpulist") << core << ",5000-5003\n";
  cpu_set_t inside{};
  EXPECT_TRUE(delta::run_on_node(3, [&] { inside = affinity(); }, nodes));
  EXPECT_TRUE(CPU_COUNT(&inside) == 1 && CPU_ISSET(core, &inside));
  const cpu_set_t after = affinity();
  EXPECT_TRUE(CPU_EQUAL(&before, &after));
  std::ofstream(nodes / "node3/cpulist") << "\n";  // a node that has only memory
  EXPECT_FALSE(delta::run_on_node(3, [] { ADD_FAILURE(); }, nodes));
  std::filesystem::remove_all(nodes);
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
