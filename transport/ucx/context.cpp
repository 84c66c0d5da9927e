// Configuration of UCX. Everything goes through ucp_config_modify() and never through the
// environment, which belongs to the user; what the user has set there wins unless an option of ours
// says the same thing more plainly.
#include "transport/ucx/context.hpp"

#include <dlfcn.h>
#include <fcntl.h>

#include <algorithm>
#include <array>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <mutex>
#include <sstream>
#include <string_view>

#include "transport/base/descriptor.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/ucx/ptracer.hpp"
#include "transport/ucx/rdma_ports.hpp"
#include "transport/ucx/unnamed_segments.hpp"

// UCX's process-wide options and signal handlers have no public setter. These two functions are
// exported by every version from 1.13 to 1.22, but their headers are not always installed; weak, so
// that a library without them still loads.
extern "C" {
[[gnu::weak]] ucs_status_t ucs_global_opts_set_value(const char* name, const char* value);
[[gnu::weak]] void ucs_debug_disable_signals(void);
}

namespace tersum::transport {

namespace {

constexpr const char* kFewDescriptors =
    "this process has hardly any file descriptors left: raise its limit (ulimit -n)";

bool user_has_set(std::string_view key) {
  return std::getenv(("UCX_" + std::string(key)).c_str()) != nullptr;
}

void set_global(const char* key, const char* value) {
  if (ucs_global_opts_set_value == nullptr || user_has_set(key)) return;
  // Not every version has every key; then its default has to do.
  (void)ucs_global_opts_set_value(key, value);
}

/// True if a crash would be handled by UCX, as its releases before 1.20 arrange when they load.
bool ucx_has_taken_signals() {
  struct sigaction action {};
  Dl_info where{};
  if (sigaction(SIGSEGV, nullptr, &action) != 0) return false;
  const auto handler = reinterpret_cast<void*>(action.sa_handler);
  return dladdr(handler, &where) != 0 && where.dli_fname != nullptr &&
         std::string_view(where.dli_fname).find("libucs") != std::string_view::npos;
}

/// Once per process: a library must not write to the user's terminal when a peer dies.
void quieten() {
  static std::once_flag once;
  std::call_once(once, [] {
    set_global("LOG_LEVEL", "fatal");
    set_global("WARN_UNUSED_ENV_VARS", "n");
    set_global("MEMTYPE_CACHE", "n");  // memory types are passed, not guessed
    // Under Yama this module opens the process to all others of its user, even if it is not used.
    if (yama_asks_for_permission()) set_global("MODULES", "^cma");
  });
}

/// UCX takes its signals when it is loaded, also in a process that never uses it. Later the program
/// may have set handlers of its own, which giving the signals back would remove.
[[gnu::constructor]] void give_signals_back() {
  if (!user_has_set("HANDLE_ERRORS") && !user_has_set("ERROR_SIGNALS") &&
      ucs_debug_disable_signals != nullptr && ucx_has_taken_signals()) {
    ucs_debug_disable_signals();
  }
}

/// Our words for sets of transports, in UCX's.
std::string transport_list(const UcxOptions& options) {
  const std::string cuda = options.device_memory ? ",cuda" : "";
  if (options.transports == "tcp") return "tcp" + cuda;
  const std::string shared_memory = yama_asks_for_permission() ? "posix" : "posix,cma";
  if (options.transports == "shm") return shared_memory + cuda;
  if (options.transports == "rdma") return "ib";
  if (options.transports != "auto") return options.transports;
  const std::string inside_host = options.is_alone_on_host ? "" : shared_memory + ",";
  return inside_host + (rdma_ports(options.interface).empty() ? "tcp" : "ib,tcp") + cuda;
}

class Config {
 public:
  Config() {
    const ucs_status_t status = ucp_config_read(nullptr, nullptr, &config_);
    if (status != UCS_OK) {
      throw Error(Code::System, "UCX cannot read its configuration: " + describe(status) +
                                    "; check the UCX_* variables");
    }
  }
  ~Config() { ucp_config_release(config_); }
  Config(const Config&) = delete;
  Config& operator=(const Config&) = delete;

  /// The same for a setting of one of UCX's transports: ucp_config_modify() wants its name without the
  /// prefix of the environment, later versions with it.
  void prefer_for(const std::string& prefix, const std::string& key, const char* value) {
    if (!user_has_set(prefix + key)) set_for(prefix, key, value);
  }
  void set_for(const std::string& prefix, const std::string& key, const char* value) {
    (void)ucp_config_modify(config_, key.c_str(), value);
    (void)ucp_config_modify(config_, (prefix + key).c_str(), value);
  }

  const ucp_config_t* get() const noexcept { return config_; }

  /// Sets what the user has asked for.
  void set(const char* key, const std::string& value) {
    const ucs_status_t status = ucp_config_modify(config_, key, value.c_str());
    if (status == UCS_OK) return;
    throw Error(Code::System,
                std::string("UCX does not take ") + key + "=" + value + ": " + describe(status));
  }

  /// Sets what suits us, unless the user has a wish. A version that lacks the key is fine.
  void prefer(const char* key, const char* value) {
    if (!user_has_set(key)) (void)ucp_config_modify(config_, key, value);
  }

 private:
  ucp_config_t* config_ = nullptr;
};

/// For NET_DEVICES; empty: they are left to UCX, or to the user's variables.
std::string device_list(const UcxOptions& options) {
  const bool automatic = options.transports == "auto";
  if (!automatic && options.transports != "tcp" && options.transports != "rdma")
    return options.interface;
  std::vector<std::string> ports = options.rdma_ports;
  if (ports.empty()) {
    if (options.transports != "tcp") ports = rdma_ports(options.interface);
    // An interface names no RDMA port as well as the user's own list does.
    if (user_has_set("NET_DEVICES") && (options.interface.empty() || !ports.empty())) return {};
  }
  if (options.interface.empty() && automatic && user_has_set("TLS")) return {};
  // One for TCP: with several (the loopback among them) versions before 1.18 may pick a pair that
  // cannot reach each other.
  std::string list = options.interface;
  if (list.empty()) list = control::interface_with(control::outer_address());
  for (const std::string& port : ports) list += (list.empty() ? "" : ",") + port;
  return list;
}

/// Before 1.18 UCX misreads the address in RoCE datagrams of other drivers than Mellanox's, such as
/// Intel's and Soft-RoCE, and drops them all.
bool misreads_datagrams(const UcxOptions& options) {
  unsigned major = 0, minor = 0, release = 0;
  ucp_get_version(&major, &minor, &release);
  const auto is_other = [](const std::string& port) { return !port.starts_with("mlx"); };
  return major == 1 && minor < 18 && std::ranges::any_of(rdma_ports(options.interface), is_other);
}

/// Whether these options leave UCX anything whose registrations are worth a cache.
bool registers_memory(const UcxOptions& options) {
  if (options.device_memory) return true;
  if (options.transports == "auto") return !rdma_ports(options.interface).empty();
  return options.transports != "shm" && options.transports != "tcp";
}

void configure(Config& config, const UcxOptions& options) {
  const bool automatic = options.transports == "auto";
  if (!automatic || !user_has_set("TLS")) config.set("TLS", transport_list(options));
  if (const std::string devices = device_list(options); !devices.empty())
    config.set("NET_DEVICES", devices);
  const auto ports =
      options.rdma_ports.empty() ? rdma_ports(options.interface) : options.rdma_ports;
  for (const auto& [key, value] : rdma_settings(ports, options.traffic_class))
    config.set_for("IB_", key, std::to_string(value).c_str());
  if (misreads_datagrams(options) && !user_has_set("UD_VERBS_ETH_DGID_CHECK"))
    config.prefer_for("UD_", "ETH_DGID_CHECK", "n");
  if (options.ports.is_required) {
    const std::string range =
        std::to_string(options.ports.first) + "-" + std::to_string(options.ports.last);
    config.prefer_for("TCP_", "PORT_RANGE", range.c_str());
  }
  // For that cache UCX would patch the allocators of the C library and of CUDA, under running
  // threads, unless it was loaded without its memory hooks.
  if (!registers_memory(options)) config.prefer("RCACHE_ENABLE", "n");
  // Shared memory offers itself to endpoints with error handling only if told to.
  if (!user_has_set("POSIX_ERROR_HANDLING")) config.prefer("MM_ERROR_HANDLING", "y");
  if (const std::string folder = folder_for_unnamed_segments(); !folder.empty())
    config.set_for("POSIX_", "DIR", folder.c_str());
  // Dead processes are noticed by ProcessWatch or a broken socket, hung ones by the job's
  // heartbeats. UCX's own probes would wake an idle job, and over a full queue in shared
  // memory 1.13 repeats them without pause.
  config.prefer("KEEPALIVE_INTERVAL", "inf");
  // When a peer is lost, 1.13 runs into assertions of its own, which end the process, if it has
  // zero-copy sends under way over TCP. One vector element leaves no room for them.
  config.prefer_for("TCP_", "MAX_IOV", "1");
  // Otherwise a host that does not answer blocks the engine in connect(), for minutes.
  config.prefer_for("TCP_", "CONN_NB", "y");
}

ucs_status_t open(const Config& config, ucp_context_h& context) {
  ucp_params_t params{};
  params.field_mask = UCP_PARAM_FIELD_FEATURES;
  params.features = UCP_FEATURE_AM | UCP_FEATURE_WAKEUP;
  return ucp_init(&params, config.get(), &context);
}

/// UCP has no call that lists transports; its own report has one in each line with "--".
std::vector<std::string> resources_of(ucp_context_h context) {
  std::vector<std::string> found;
  std::istringstream lines = printed([&](FILE* to) { ucp_context_print_info(context, to); });
  for (std::string line; std::getline(lines, line);) {
    const std::size_t mark = line.find("-- ");
    if (mark == std::string::npos || line.find("resource") == std::string::npos) continue;
    found.push_back(line.substr(mark + 3, line.find_first_of(" \t", mark + 3) - mark - 3));
  }
  return found;
}

}  // namespace

std::istringstream printed(const std::function<void(FILE*)>& print) {
  char* text = nullptr;
  std::size_t bytes = 0;
  FILE* stream = open_memstream(&text, &bytes);
  if (stream == nullptr) return {};
  print(stream);
  std::fclose(stream);
  const std::unique_ptr<char, void (*)(void*)> owner(text, std::free);
  return std::istringstream(text);
}

std::string describe(ucs_status_t status) {
  return std::string(ucs_status_string(status)) + " (UCS " + std::to_string(int{status}) + ")";
}

std::string likely_shortage() {
  if (!has_spare_descriptors()) return "; " + std::string(kFewDescriptors);
  return "; shared memory may have run out. It takes the host's memory, or else room in /dev/shm "
         "(docker run --shm-size) or UCX_POSIX_DIR if UCX_POSIX_* variables are set. "
         "TERSUM_TRANSPORT=tcp needs none";
}

bool has_spare_descriptors() {
  std::array<Descriptor, 16> spare;  // a peer takes 2 sockets, more while it connects
  return std::ranges::all_of(spare, [](Descriptor& descriptor) {
    return static_cast<bool>(descriptor = Descriptor(::open("/", O_PATH | O_CLOEXEC)));
  });
}

UcxContext::UcxContext(const UcxOptions& options) {
  // UCX 1.13 ends the process if it cannot open the descriptors of its thread.
  if (!has_spare_descriptors()) throw Error(Code::System, kFewDescriptors);
  try {
    thread_.emplace();
    open_context(options);
    open_worker();
    if (!has_spare_descriptors()) throw Error(Code::System, kFewDescriptors);
  } catch (...) {
    destroy();
    throw;
  }
}

UcxContext::~UcxContext() {
  destroy();
}

void UcxContext::open_context(const UcxOptions& options) {
  quieten();
  Config config;
  configure(config, options);
  const ucs_status_t status = open(config, context_);
  if (status != UCS_OK) {
    context_ = nullptr;
    if (!has_spare_descriptors()) throw Error(Code::System, kFewDescriptors);
    throw Error(Code::System,
                "UCX " + ucx_version() + " does not start with transports '" + options.transports +
                    "'" + (user_has_set("TLS") ? " (UCX_TLS is set)" : "") + " and interface '" +
                    options.interface + "': " + describe(status) +
                    "; ucx_info -d lists what it has on this host, UCX_LOG_LEVEL=info says more");
  }
  const char* wish = options.transports == "auto" ? std::getenv("UCX_TLS") : nullptr;
  choice_ =
      wish != nullptr ? std::string("UCX_TLS=") + wish : "TERSUM_TRANSPORT=" + options.transports;
  ucp_context_attr_t attributes{};
  attributes.field_mask = UCP_ATTR_FIELD_MEMORY_TYPES;
  if (ucp_context_query(context_, &attributes) == UCS_OK) {
    device_memory_ = (attributes.memory_types & UCS_BIT(UCS_MEMORY_TYPE_CUDA)) != 0;
  }
}

void UcxContext::open_worker() {
  ucp_worker_params_t params{};
  params.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE;
  // Not SINGLE: from 1.18 on that binds the worker to the thread that made it.
  params.thread_mode = UCS_THREAD_MODE_SERIALIZED;
  ucs_status_t status = ucp_worker_create(context_, &params, &worker_);
  if (status == UCS_OK) status = ucp_worker_get_efd(worker_, &descriptor_);
  if (status != UCS_OK)
    throw Error(Code::System, "UCX cannot make a worker: " + describe(status) + likely_shortage());
}

std::vector<std::string> UcxContext::resources() const {
  return resources_of(context_);
}

std::vector<std::byte> UcxContext::address(Reach reach) const {
  ucp_worker_attr_t attributes{};
  attributes.field_mask = UCP_WORKER_ATTR_FIELD_ADDRESS | UCP_WORKER_ATTR_FIELD_ADDRESS_FLAGS;
  attributes.address_flags = reach == Reach::OverNetworks ? UCP_WORKER_ADDRESS_FLAG_NET_ONLY : 0;
  const ucs_status_t status = ucp_worker_query(worker_, &attributes);
  if (status != UCS_OK) {
    throw Error(Code::System, "UCX does not tell its worker's address: " + describe(status));
  }
  const auto* begin = reinterpret_cast<const std::byte*>(attributes.address);
  std::vector<std::byte> address(begin, begin + attributes.address_length);
  ucp_worker_release_address(worker_, attributes.address);
  return address;
}

ucp_mem_h UcxContext::map(const Buffer& memory) {
  ucp_mem_map_params_t params{};
  params.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH |
                      UCP_MEM_MAP_PARAM_FIELD_MEMORY_TYPE;
  params.address = memory.data;
  params.length = memory.bytes;
  params.memory_type =
      memory.memory == MemoryType::Cuda ? UCS_MEMORY_TYPE_CUDA : UCS_MEMORY_TYPE_HOST;
  ucp_mem_h handle = nullptr;
  const ucs_status_t status = ucp_mem_map(context_, &params, &handle);
  if (status != UCS_OK) {
    throw Error(Code::System, "UCX cannot register " + std::to_string(memory.bytes) +
                                  " bytes of memory: " + describe(status));
  }
  mapped_.push_back(handle);
  return handle;
}

void UcxContext::destroy() noexcept {
  if (worker_ != nullptr) ucp_worker_destroy(worker_);
  for (const ucp_mem_h handle : mapped_) ucp_mem_unmap(context_, handle);
  mapped_.clear();
  if (context_ != nullptr) ucp_cleanup(context_);
  worker_ = nullptr;
  context_ = nullptr;
  thread_.reset();
}

std::string ucx_version() {
  unsigned major = 0;
  unsigned minor = 0;
  unsigned release = 0;
  ucp_get_version(&major, &minor, &release);
  return std::to_string(major) + "." + std::to_string(minor) + "." + std::to_string(release);
}

std::vector<std::string> ucx_transports() {
  quieten();
  std::vector<std::string> found;
  try {
    const Config config;
    ucp_context_h context = nullptr;
    if (open(config, context) != UCS_OK) return found;
    found = resources_of(context);
    ucp_cleanup(context);
  } catch (const Error&) {
    // An unreadable configuration means that UCX does not start: nothing to list.
  }
  return found;
}

}  // namespace tersum::transport
