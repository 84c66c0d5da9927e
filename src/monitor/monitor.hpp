// What shows a running job to its operators: the answers for tersum-status, and the metrics file.
#pragma once

#include <string>

#include "src/engine/engine.hpp"
#include "tersum/config.hpp"

namespace tersum::monitor {

/// So many ports from TERSUM_STATUS_PORT on are tried, by ranks and by tersum-status.
inline constexpr int kStatusPorts = 32;
/// In the place of the job's name: one secret serves for all its process groups.
inline constexpr const char* kStatusJob = "tersum-status";

struct Placement {
  int rank = 0;
  std::string secret;  ///< the job's, without a ticket's; empty: only this host's same user may ask
  bool listens = true;   ///< false in worlds inside one process
  bool is_local = true;  ///< all ranks are on this machine
};

/// Makes TERSUM_METRICS if it is missing. Error InvalidArgument if no file can be written there.
void prepare_metrics_directory(const std::string& directory);

/// On the engine's thread, on all ranks. What it starts ends with the engine.
void start(runtime::Engine& engine, const Config& config, const Placement& placement);

}  // namespace tersum::monitor
