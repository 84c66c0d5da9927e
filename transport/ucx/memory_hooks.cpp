#include "transport/ucx/memory_hooks.hpp"

#include <dlfcn.h>

#include <algorithm>
#include <array>

namespace tersum::transport {

void install_memory_hooks() {
  // These are the steps of libucs's constructor. UCX 1.13 to 1.22 export them, but install no header
  // for them. Without the hooks RDMA still works, and registers each buffer anew.
  const std::array steps = {::dlsym(RTLD_DEFAULT, "ucs_cleanup_ucm_opts"),
                            ::dlsym(RTLD_DEFAULT, "ucs_init_ucm_opts"),
                            ::dlsym(RTLD_DEFAULT, "ucm_mmap_init")};
  if (std::ranges::count(steps, nullptr) > 0) return;
  for (void* const step : steps) reinterpret_cast<void (*)()>(step)();
}

}  // namespace tersum::transport
