// A call of a DeltaGather on GPUs does not wait for answers.
#include "harness/marks.hpp"
#include "src/delta/answers_cases.hpp"
#include "src/device_support.hpp"

namespace tersum::test {

template <DeltaPlace kPlaceOfCopies>
struct WeightsOnGpu {
  using Buffer = gpu::DeviceBuffer;
  static constexpr DeltaPlace kPlace = kPlaceOfCopies;

  static bool is_there() { return gpu::has_device(); }
  static void use_device_of(std::size_t rank) {
    gpu::check(cudaSetDevice(static_cast<int>(rank % gpu::devices().size())), "cudaSetDevice");
  }
  static void copy(void* to, const void* from, std::size_t bytes) {
    gpu::check(cudaMemcpy(to, from, bytes, cudaMemcpyDefault), "cudaMemcpy");
    gpu::check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
  }
};

struct PinnedCopies : WeightsOnGpu<DeltaPlace::Pinned> {};
struct CopiesOnGpu : WeightsOnGpu<DeltaPlace::Device> {};
using PlacesOfCopies = ::testing::Types<PinnedCopies, CopiesOnGpu>;
MARK_SUITE(kLong, "Device/DeltaAnswers/*");
INSTANTIATE_TYPED_TEST_SUITE_P(Device, DeltaAnswers, PlacesOfCopies);

}  // namespace tersum::test
