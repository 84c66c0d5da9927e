// C interface: this process's use of RDMA.
#include "src/api/c_api.hpp"
#include "src/base/config.hpp"
#include "transport/router.hpp"
#include "transport/ucx/memory_hooks.hpp"

namespace tersum::c_api {
namespace {

bool environment_allows_rdma() {
  Config config;  // Whoever connects reports the settings that are wrong.
  (void)apply_environment(read_settings_environment(), config);
  return transport::may_use_rdma(transport_options(config, "", ""));
}

}  // namespace
}  // namespace tersum::c_api

int tersum_rdma_install_hooks() {
  return tersum::c_api::guarded([] {
    if (tersum::c_api::environment_allows_rdma()) tersum::transport::install_memory_hooks();
  });
}

int tersum_rdma_was_used(int* was_used) {
  return tersum::c_api::guarded([&] {
    tersum::c_api::required(was_used, "was_used") = tersum::transport::has_used_rdma() ? 1 : 0;
  });
}

int tersum_rdma_avoid() {
  return tersum::c_api::guarded([] { tersum::transport::avoid_rdma(); });
}
