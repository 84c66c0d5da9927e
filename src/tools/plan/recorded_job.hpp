// The optimizer steps and the settings of a job, as its timeline records them.
#pragma once

#include <cstddef>
#include <string>

#include "src/base/step_log.hpp"

namespace tersum::tools {

/// The argument "job" of a timeline's steps. A value that is not recorded is empty or 0.
struct JobSettings {
  std::string entry;      ///< "auto", "launcher", "compress", "horovod", "jax" or "sync"
  std::string framework;  ///< "DDP", "FSDP2", "ZeRO 3", "Horovod", ...
  std::string compressor, weights, accumulation;
  int hosts = 0;
  double gradient_bits = 0;  ///< of an uncompressed element

  bool is_zero() const { return framework.starts_with("ZeRO"); }
  bool is_fsdp() const { return framework.starts_with("FSDP"); }
  bool is_sync() const { return entry == "sync"; }
  bool accumulates_locally() const { return accumulation.starts_with("local"); }
};

/// Means over a job's optimizer steps, without its warm-up.
struct RecordedJob {
  JobSettings settings;
  int ranks = 0;
  std::size_t steps = 0;  ///< the number of steps that the means cover
  StepBreakdown breakdown;
  StepTraffic traffic;  ///< of the average rank

  /// With several hosts, the ranks of a host share one link. Otherwise each rank has its own.
  bool is_by_host() const { return settings.hosts > 1; }
  int links() const { return is_by_host() ? settings.hosts : ranks; }
  double ranks_per_link() const { return static_cast<double>(ranks) / links(); }
};

/// Whether the job shards its gradients across hosts. HSDP gathers its weights within each host.
inline bool shards_span_hosts(const RecordedJob& job) {
  if (job.settings.is_zero() || job.traffic.dense_weight_bytes > 0) return true;
  return job.settings.is_fsdp() && (job.traffic.dense_bytes == 0 || job.settings.hosts == 1);
}

}  // namespace tersum::tools
