// Stands in for the driver's library NVML. The simulated GPUs lie on the buses 1 to 4, and NVLink
// joins them in pairs.
#include <array>
#include <string>

// NOLINTBEGIN(readability-identifier-naming): the names are NVML's
extern "C" {

int nvmlInit_v2() {
  return 0;
}

int nvmlDeviceGetHandleByPciBusId_v2(const char* address, int** device) {
  constexpr int kNotFound = 6;
  static std::array<int, 4> pairs = {0, 0, 1, 1};
  for (int bus = 1; int& pair : pairs) {
    if (address != "fff0:0" + std::to_string(bus++) + ":00.0") continue;
    *device = &pair;
    return 0;
  }
  return kNotFound;
}

int nvmlDeviceGetP2PStatus(const int* device, const int* other, int capability, int* status) {
  constexpr int kNvLink = 2, kNotSupported = 5;
  *status = capability != kNvLink || *device == *other ? 0 : kNotSupported;
  return 0;
}
}
// NOLINTEND(readability-identifier-naming)
