// What a run's numbers depend on: the hosts, the transport in use, any emulation, and the memory.
#pragma once

#include <cstddef>
#include <nlohmann/json.hpp>
#include <set>
#include <string>
#include <vector>

#include "perf/links/pairs.hpp"
#include "perf/options.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf {

/// Describes the job as rank 0 prints it.
struct Environment {
  int ranks = 1;
  std::vector<std::string> hosts;  ///< The name of each rank's machine.
  int host_count = 1;              ///< The hosts as Tersum counts them, emulated ones included.
  std::vector<Host> members;       ///< Those hosts, in the order of their first ranks.
  double link_gbit_per_s = 0;      ///< The slowest link between them that tells its rate, or 0.
  int ranks_on_machine = 1;        ///< The ranks that share this rank's memory.
  /// What carries the data: "shm", "tcp", "rdma", "ucx", "peer-memory", or several with a "+".
  std::string transport;
  std::set<std::string> routes;  ///< The same in detail, as Transport::route() names it.
  std::string emulation;         ///< It is empty if the hosts and their links are real.
  Config config;
  std::string ucx, kernel, congestion_control;
  unsigned cores = 0;

  /// Returns a text such as "alpha: 4 ranks, beta: 4 ranks".
  std::string placement() const;
  /// Returns whether all ranks share a clock.
  bool one_host() const;
  /// Returns the lines above a table that describe the job. Each begins with "#".
  std::string lines(const Options& options) const;
  /// Returns the same for the JSON file.
  nlohmann::ordered_json json() const;
};

/// Returns whether collectives on GPU memory go straight from GPU to GPU. All ranks call it.
bool uses_peer_memory(const Communicator& communicator);

/// All ranks call it. With `options.device` it makes each rank's GPU the current one.
Environment gather_environment(Communicator& communicator, const Options& options);

/// Lowers `options.max_bytes` until every rank's buffers fit into `share` of the free memory.
/// Returns a line for the table that says so, or nothing if all sizes fit. All ranks call it.
/// Throws UsageError if not even the smallest size fits.
std::string fit_sizes_to_memory(Communicator& communicator, const Environment& environment,
                                double share, Options& options);

}  // namespace tersum::perf
