// Which variable a user has meant by a TERSUM_* name that is none.
#include <algorithm>
#include <array>
#include <map>
#include <utility>

#include "compressors/text.hpp"
#include "src/base/setting_kinds.hpp"

namespace tersum {
namespace {

constexpr std::string_view kVariablePrefix = "TERSUM_";

/// A variable of ours, and what Horovod, NCCL, PyTorch and habit call it. All are without prefix.
struct OtherNames {
  std::string_view ours;
  std::string_view theirs;  ///< separated by blanks
};
constexpr auto kOtherNames = std::to_array<OtherNames>({
    {"RANK", "GLOBAL_RANK WORLD_RANK"},
    {"SIZE", "WORLD_SIZE GLOBAL_SIZE RANKS NRANKS NUM_RANKS NP NPROCS NUM_PROC"},
    {"LOCAL_SIZE", "LOCAL_WORLD_SIZE LOCAL_RANKS NPROC_PER_NODE"},
    {"ROOT", "MASTER MASTER_ADDR MASTER_PORT COMM_ID RENDEZVOUS_ADDR RENDEZVOUS_PORT"},
    {"JOB", "JOB_ID JOB_NAME"},
    {"SECRET", "SECRET_KEY"},
    {"INTERFACE", "SOCKET_IFNAME IFNAME IFACE NIC NICS NETWORK_INTERFACE"},
    {"PORT_RANGE", "PORTS"},
    {"ADVERTISE_ADDRESS", "ADVERTISE_ADDR HOST_IP"},
    {"HOST_ID", "HOSTNAME"},
    {"TRANSPORT", "NET IB_DISABLE SHM_DISABLE CPU_OPERATIONS"},
    {"EMULATE", "EMULATION"},
    {"ENCRYPT", "ENCRYPTION"},
    {"CONNECTIONS", "NSOCKS_PERTHREAD"},
    {"TRAFFIC_CLASS", "IB_TC TOS"},
    {"THREADS", "NUM_THREADS NTHREADS SOCKET_NTHREADS"},
    {"JOIN_TIMEOUT_MS", "START_TIMEOUT GLOO_TIMEOUT_SECONDS"},
    {"STALL_WARNING_MS", "STALL_CHECK_TIME_SECONDS STALL_CHECK_TIME STALL_CHECK_DISABLE"},
    {"ALGORITHM", "ALGO HIERARCHICAL_ALLREDUCE"},
    {"COMPRESSOR", "COMPRESS COMPRESSION"},
    {"COMPRESSOR_RULES", "RULES COMPRESSION_RULES"},
    {"COMPRESS_MIN_BYTES", "MIN_BYTES"},
    {"BUCKET_BYTES", "FUSION_THRESHOLD FUSION_THRESHOLD_MB FUSION_BYTES BUCKET_CAP_MB"},
    {"PLAN", "AUTOTUNE"},
    {"TRACE", "TIMELINE TIMELINE_FILENAME TRACE_DIR TRACE_FILE"},
    {"METRICS", "METRICS_DIR"},
    {"LOG", "DEBUG DEBUG_LEVEL LOG_LEVEL LOGGING VERBOSE VERBOSITY"},
    {"PLUGINS", "PLUGIN_PATH LOAD"},
});

/// Returns a name in lower case, and without the prefixes that say whose it is.
std::string bare_name(std::string_view variable) {
  std::string name = compressors::lower_case(variable);
  for (const std::string_view prefix : {"tersum_", "torch_", "horovod_", "nccl_"})
    if (name.starts_with(prefix)) name.erase(0, prefix.size());
  return name;
}

std::string without_unit(std::string name) {
  for (const std::string_view unit :
       {"_ms", "_us", "_s", "_sec", "_secs", "_seconds", "_bytes", "_size", "_kb", "_mb", "_gb"})
    if (name.ends_with(unit)) return name.erase(name.size() - unit.size());
  return name;
}

std::string without_underscores(std::string name) {
  std::erase(name, '_');
  return name;
}

/// Returns the variable of the name that `name` nearly is, or "".
std::string nearest_variable(const std::string& name,
                             const std::map<std::string, std::string>& variable_of_name) {
  std::vector<std::string> names;
  names.reserve(variable_of_name.size());
  for (const auto& entry : variable_of_name) names.push_back(entry.first);
  const std::string nearest = compressors::nearest_word(name, names);
  return nearest.empty() ? "" : variable_of_name.at(nearest);
}

}  // namespace

std::string meant_variable(std::string_view variable, const std::vector<std::string>& known) {
  const std::string name = bare_name(variable);
  const std::string letters = without_underscores(name);
  for (const auto& [ours, theirs] : kOtherNames) {
    for (const std::string_view other : compressors::split(theirs, ' ')) {
      const std::string other_letters = without_underscores(compressors::lower_case(other));
      if (letters == other_letters || letters == "gloo" + other_letters)
        return std::string(kVariablePrefix) + std::string(ours);
    }
  }
  std::map<std::string, std::string> by_name;
  std::map<std::string, std::string> by_name_without_unit;
  for (const std::string& candidate : known) {
    const std::string bare = bare_name(candidate);
    by_name[bare] = candidate;
    if (bare.ends_with("_ms") || bare.ends_with("_us") || bare.ends_with("_bytes"))
      by_name_without_unit[without_unit(bare)] = candidate;
  }
  const std::string nearest = nearest_variable(name, by_name);
  return nearest.empty() ? nearest_variable(without_unit(name), by_name_without_unit) : nearest;
}

}  // namespace tersum
