// GPUs that CUDA hides show their NVLink through NVML, for which nvml.cpp stands in.
#include <gtest/gtest.h>

#include "cuda/collectives/peer_limit.hpp"

extern "C" int nvmlInit_v2();  // NOLINT(readability-identifier-naming)

namespace tersum::gpu {
namespace {

TEST(Nvml, ShowsNvLinkOnlyBetweenTheGpusThatHaveIt) {
  ASSERT_EQ(nvmlInit_v2(), 0);  // This call links the stand-in, so dlopen() finds it.
  EXPECT_TRUE(nvml_shows_nvlink("fff0:01:00.0", "fff0:02:00.0"));
  EXPECT_FALSE(nvml_shows_nvlink("fff0:02:00.0", "fff0:03:00.0"));
  EXPECT_FALSE(nvml_shows_nvlink("fff0:01:00.0", "fff0:09:00.0"));
}

}  // namespace
}  // namespace tersum::gpu
