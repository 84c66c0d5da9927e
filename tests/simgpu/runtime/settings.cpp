#include "settings.hpp"

#include <algorithm>
#include <charconv>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "grid.hpp"

namespace simgpu {
namespace {

int setting_between(const char* name, int otherwise, int least, int most) {
  const long value = setting(name, otherwise);
  if (value < least || value > most) {
    die(std::string(name) + " is " + std::to_string(value) + ": use " + std::to_string(least) +
        " to " + std::to_string(most));
  }
  return static_cast<int>(value);
}

bool hides_all_devices() {
  const char* visible = std::getenv("CUDA_VISIBLE_DEVICES");
  return visible != nullptr && (*visible == '\0' || *visible == '-');
}

PeerFault chosen_peer_fault() {
  const char* const text = std::getenv("SIMGPU_BROKEN_PEERS");
  if (text == nullptr) return PeerFault::None;
  for (int fault = 0; const char* word : {"none", "all", "writes", "copies", "hang"}) {
    if (std::strcmp(text, word) == 0) return static_cast<PeerFault>(fault);
    ++fault;
  }
  die(std::string("SIMGPU_BROKEN_PEERS is '") + text + "': use none, all, writes, copies or hang");
}

std::size_t hardware_queues() {
  if (setting("SIMGPU_FEW_QUEUES", 1) == 0) return 0;
  return static_cast<std::size_t>(std::clamp(setting("CUDA_DEVICE_MAX_CONNECTIONS", 8), 1L, 32L));
}

}  // namespace

long setting(const char* name, long otherwise) {
  const char* text = std::getenv(name);
  if (text == nullptr) return otherwise;
  const char* const end = text + std::strlen(text);
  long value = 0;
  const auto [stop, error] = std::from_chars(text, end, value);
  if (error != std::errc() || stop != end)
    die(std::string(name) + " is '" + text + "': use a whole number");
  return value;
}

Settings::Settings()
    : devices(hides_all_devices() ? 0 : setting_between("SIMGPU_DEVICES", 2, 0, kMostDevices)),
      capability(setting_between("SIMGPU_CAPABILITY", 90, 50, 129)),
      multiprocessors(setting_between("SIMGPU_MULTIPROCESSORS", 4, 1, 256)),
      driver_version(setting_between("SIMGPU_DRIVER", kOldestDriver, 0, 99000)),
      memory_bytes(std::size_t(setting_between("SIMGPU_MIB", 8192, 1, 1 << 20)) << 20),
      queues(hardware_queues()),
      lazy_loading(setting("SIMGPU_LAZY_LOADING", 1) != 0),
      peer_access(setting("SIMGPU_PEER_ACCESS", 1) != 0),
      peer_fault(chosen_peer_fault()),
      broken_pair(setting_between("SIMGPU_BROKEN_PAIR", 0, 0, 76)),
      nvlink(setting("SIMGPU_NVLINK", 1) != 0),
      ipc(setting("SIMGPU_IPC", 1) != 0),
      protect(setting("SIMGPU_PROTECT", 1) != 0),
      reverse(setting("SIMGPU_REVERSE", 0) != 0) {
  const char* loading = std::getenv("CUDA_MODULE_LOADING");
  if (loading != nullptr && std::strcmp(loading, "EAGER") == 0) lazy_loading = false;
}

void die(const std::string& what) {
  std::fprintf(stderr, "simgpu: %s%s\n", what.c_str(), running_thread().c_str());
  std::abort();
}

}  // namespace simgpu
