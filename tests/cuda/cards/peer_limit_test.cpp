// NCCL's settings for peer access, and the distances that they are compared with. It needs no GPU.
#include "cuda/collectives/peer_limit.hpp"

#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <map>
#include <optional>
#include <string>

namespace tersum::gpu {
namespace {

class PeerLimits : public testing::Test {
 protected:
  void SetUp() override {
    std::filesystem::create_directories(folder_ / "devices");
    for (const char* name : {"NCCL_P2P_DISABLE", "NCCL_P2P_LEVEL", "NCCL_CONF_FILE", "HOME"}) {
      if (const char* const value = std::getenv(name))
        former_[name] = value;
      else
        former_[name] = std::nullopt;
      unsetenv(name);
    }
  }
  void TearDown() override {
    for (const auto& [name, value] : former_)
      value ? setenv(name.c_str(), value->c_str(), 1) : unsetenv(name.c_str());
    std::filesystem::remove_all(folder_);
  }

  void add_device(const std::filesystem::path& chain, int numa_node) const {
    std::filesystem::create_directories(folder_ / chain);
    std::ofstream(folder_ / chain / "numa_node") << numa_node << '\n';
    std::filesystem::create_symlink(folder_ / chain, folder_ / "devices" / chain.filename());
  }

  const std::filesystem::path folder_ =
      std::filesystem::temp_directory_path() / ("tersum-limit-" + std::to_string(::getpid()));

 private:
  std::map<std::string, std::optional<std::string>> former_;
};

TEST_F(PeerLimits, LevelsHaveNamesAndNumbers) {
  using enum PeerDistance;
  const std::map<std::string, PeerDistance> levels = {
      {"LOC", SameGpu},  {"0", SameGpu},  {"NVL", NvLink},     {"PIX", OneSwitch}, {"1", OneSwitch},
      {"PXB", Switches}, {"2", Switches}, {"PHB", HostBridge}, {"3", HostBridge},  {"SYS", System},
      {"4", System},     {"99", System},  {"", Switches},      {"near", Switches}};
  setenv("NCCL_P2P_DISABLE", "0", 1);
  for (const auto& [level, distance] : levels) {
    setenv("NCCL_P2P_LEVEL", level.c_str(), 1);
    EXPECT_EQ(PeerLimit::of_nccl(4).farthest, distance) << level;
  }
  setenv("NCCL_P2P_DISABLE", "1", 1);
  EXPECT_EQ(PeerLimit::of_nccl(4).farthest, SameGpu);
}

TEST_F(PeerLimits, ByDefaultOnlyTwoGpusOnACpuOfAmdMayCrossIt) {
  EXPECT_EQ(PeerLimit::of_nccl(2, false).farthest, PeerDistance::Switches);
  EXPECT_EQ(PeerLimit::of_nccl(3, true).farthest, PeerDistance::Switches);
  EXPECT_EQ(PeerLimit::of_nccl(2, true).farthest, PeerDistance::System);
  EXPECT_TRUE(PeerLimit::of_nccl(2, true).is_default);
  setenv("NCCL_P2P_LEVEL", "PIX", 1);
  EXPECT_EQ(PeerLimit::of_nccl(2, true).farthest, PeerDistance::OneSwitch);
  EXPECT_FALSE(PeerLimit::of_nccl(2, true).is_default);
}

TEST_F(PeerLimits, TheEnvironmentOverridesNcclsFiles) {
  std::ofstream(folder_ / ".nccl.conf") << "#NCCL_P2P_DISABLE=0\nNCCL_P2P_DISABLE=1\n";
  std::ofstream(folder_ / "named") << "NCCL_P2P_DISABLE=0\nNCCL_P2P_LEVEL=PXB\n";
  setenv("HOME", folder_.c_str(), 1);
  EXPECT_EQ(PeerLimit::of_nccl(4).setting,
            "NCCL_P2P_DISABLE=1 in " + (folder_ / ".nccl.conf").string());
  setenv("NCCL_CONF_FILE", (folder_ / "named").c_str(), 1);
  EXPECT_EQ(PeerLimit::of_nccl(4).farthest, PeerDistance::Switches);
  setenv("NCCL_P2P_LEVEL", "NVL", 1);
  EXPECT_EQ(PeerLimit::of_nccl(4).farthest, PeerDistance::NvLink);
}

TEST_F(PeerLimits, DistancesFollowTheTreeOfPcie) {
  add_device("pci0000:00/port1/up/down1/own", 0);
  add_device("pci0000:00/port1/up/down2/beside", 0);
  add_device("pci0000:00/port1/up/down3/up2/down4/below", 0);
  add_device("pci0000:00/port2/other_port", 0);
  add_device("pci0000:40/port3/other_bridge", 0);
  add_device("pci0000:80/port4/other_cpu", 1);
  const auto to = [&](const char* other) {
    return pci_distance("own", other, folder_ / "devices");
  };
  EXPECT_EQ(to("beside"), PeerDistance::OneSwitch);
  EXPECT_EQ(to("below"), PeerDistance::Switches);
  EXPECT_EQ(to("other_port"), PeerDistance::HostBridge);
  EXPECT_EQ(to("other_bridge"), PeerDistance::HostBridge);
  EXPECT_EQ(to("other_cpu"), PeerDistance::System);
  EXPECT_EQ(to("unknown"), PeerDistance::System);
}

}  // namespace
}  // namespace tersum::gpu
