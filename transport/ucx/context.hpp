// Owners of the UCX objects that a transport needs once: context and worker.
#pragma once

#include <cstddef>
#include <cstdio>
#include <functional>
#include <optional>
#include <sstream>
#include <string>
#include <vector>

#include <ucp/api/ucp.h>

#include "transport/base/fork.hpp"
#include "transport/ucx/ucx_transport.hpp"

namespace tersum::transport {

/// "Endpoint timeout (UCS -80)".
std::string describe(ucs_status_t status);

/// What UCX prints for people, where it has no other way to tell.
std::istringstream printed(const std::function<void(FILE*)>& print);

/// The lanes of an endpoint: "posix/memory tcp/eth0".
std::string lanes_of(ucp_ep_h endpoint);

/// True if this process may open a few more files. UCX 1.13 ends the process if a connection finds
/// that it may not.
bool has_spare_descriptors();

/// The end of a message on something that UCX could not make. UCX does not say what it has lacked,
/// so call this at once, while the descriptors are still taken.
std::string likely_shortage();

/// One UCX context with one worker for active messages and wake-ups. Used by one thread at a time.
class UcxContext {
 public:
  /// Throws Error: System (UCX refuses; its reason and the options are in the message).
  explicit UcxContext(const UcxOptions& options);
  ~UcxContext();
  UcxContext(const UcxContext&) = delete;
  UcxContext& operator=(const UcxContext&) = delete;

  ucp_worker_h worker() const noexcept { return worker_; }
  /// True if CUDA memory can be moved.
  bool device_memory() const noexcept { return device_memory_; }
  /// The setting that has chosen its transports: "UCX_TLS=tcp", "TERSUM_TRANSPORT=shm".
  const std::string& choice() const noexcept { return choice_; }
  /// What it has opened, as "tcp/eth0", "posix/memory", ...
  std::vector<std::string> resources() const;
  enum class Reach { Anywhere, OverNetworks };
  /// The worker's address, with all its transports or only those that cross hosts.
  std::vector<std::byte> address(Reach reach) const;
  /// Registers memory until destroy(). Throws Error System.
  ucp_mem_h map(const Buffer& memory);
  /// Readable when the armed worker has something to do.
  int descriptor() const noexcept { return descriptor_; }
  /// Destroys worker and context; the destructor does it too.
  void destroy() noexcept;

 private:
  void open_context(const UcxOptions& options);
  void open_worker();

  std::optional<UcxThreadInForks> thread_;
  ucp_context_h context_ = nullptr;
  ucp_worker_h worker_ = nullptr;
  std::vector<ucp_mem_h> mapped_;
  std::string choice_;
  int descriptor_ = -1;
  bool device_memory_ = false;
};

}  // namespace tersum::transport
