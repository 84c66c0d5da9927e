// Reading of settings from an explicit environment, for tests and tools; Config::from_environment()
// uses the process's own.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "tersum/config.hpp"
#include "transport/router.hpp"

namespace tersum {

/// TERSUM_* variables and their values. An empty value counts as not set.
using SettingsEnvironment = std::map<std::string, std::string>;

/// The TERSUM_* variables of this process. Not safe while another thread calls setenv().
SettingsEnvironment read_settings_environment();

/// Everything that is wrong with the TERSUM_* variables in `environment`, one message each; empty:
/// all is well. `config` gets every value that could be read.
std::vector<std::string> apply_environment(const SettingsEnvironment& environment, Config& config);

/// Defaults overlaid with `environment`. Error InvalidArgument with all messages of
/// apply_environment().
Config config_from(const SettingsEnvironment& environment);

/// As the public setting_value(), with the environment given.
SettingValue setting_value(const Config& config, const std::string& variable,
                           const SettingsEnvironment& environment);

/// What moves data with these settings. `root_host`: rank 0's; `host`: the name of this one. `rank`
/// and `size` matter in emulated networks.
transport::RouterOptions transport_options(const Config& config, const std::string& root_host,
                                           const std::string& host, int rank = 0, int size = 0);

/// Returns the interfaces that NCCL and Gloo are told to use, as two lists in NCCL's syntax.
std::vector<std::string> interfaces_of_backends();

/// What moves data over sockets alone. Each call makes a rate limit of its own.
transport::SocketOptions socket_options(const Config& config);

inline constexpr std::size_t kLargestUsualSlice = 4 << 20;

/// With slice_bytes and credit_bytes chosen where they are 0, for a model of so many bytes.
Config with_slice_sizes(Config config, std::size_t model_bytes, int ranks);

/// CUDA_DEVICE_MAX_CONNECTIONS as this process first found it, which is what CUDA goes by; null if
/// it was not set.
const char* cuda_connections();

/// Bytes with an optional suffix in any case: 4096, 64K, 1.5M, 8MiB, 1 gb (powers of 1024). False
/// if `text` is none or too large.
bool parse_bytes(const std::string& text, std::uint64_t& bytes) noexcept;

/// "500mbit" in bytes a second. Error InvalidArgument.
double parse_rate(const std::string& text);

/// The shortest exact spelling: "64K", "25M", "1000".
std::string format_bytes(std::uint64_t bytes);

}  // namespace tersum
