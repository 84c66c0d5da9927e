// The job of tersum-run: all ranks of one host, from start to end.
#pragma once

#include <chrono>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace tersum::tools {

struct ElasticOptions {
  std::string host;  ///< at which other hosts reach the ranks; empty: the job stays on this one
  int port = 0;      ///< of the first rank there
  std::vector<std::string> join;
  long max_restarts = 100;
  std::chrono::milliseconds restart_delay{1000};
  std::chrono::milliseconds hang_timeout{600'000};
};

class Inbox;

/// This host's part in a job of several hosts.
struct HostPart {
  std::vector<int> layout;  ///< the number of ranks on each host
  std::size_t index = 0;    ///< of this host
  std::string name;         ///< as the user has given it
  std::string root;         ///< HOST:PORT of rank 0
  std::string master_address;
  int master_port = 0;
  Inbox* inbox = nullptr;  ///< only an agent has one
};

struct JobOptions {
  int ranks = 1;  ///< on this host
  std::vector<std::string> command;
  std::vector<std::pair<std::string, std::string>> environment;  ///< for all ranks
  /// If not empty: ranks get HOROVOD_RANK and so on, and Python finds modules in this folder first.
  std::string horovod;
  /// If not empty: Python finds modules in this folder, too, and so starts Tersum's launcher.
  std::string torch;
  bool prefix = true;
  /// From the first failure until the others are ended; sooner if none of them does anything.
  std::chrono::milliseconds grace{10'000};
  /// If set: the others go on when a rank fails, and it is replaced.
  std::optional<ElasticOptions> elastic;
  /// If not empty: each rank's output is also written to rank.N/stdout and stderr in this folder.
  std::string output_folder;
  /// After this much silence, the launcher and an agent take each other for dead.
  std::chrono::milliseconds host_timeout{30'000};
  std::optional<HostPart> part;
};

/// TERSUM_JOB and TERSUM_SECRET if they are set, or else new random ones.
std::string job_name();
std::string job_secret();

/// True if run_job() gives every rank a value of its own making for this variable.
bool is_set_by_job(std::string_view variable) noexcept;

/// Calls `run`, which may go on behind guards. Only the calling process returns its exit code: the
/// others exit with theirs, at once, although a thread may still wait for a reader of the output.
int return_once(const std::function<int()>& run);

/// Runs the job and returns the exit code of tersum-run: 0, or the code of the first rank that
/// failed (128 + signal if one ended it), or 127 (126) if the program does not exist (cannot be
/// run); 1 if all went well but output of the ranks could not be written. An elastic job
/// gives 0 if a rank has finished, 128 + signal if it was interrupted, and else 1. When it returns no
/// process of the job is left. Call it once in a process without threads: it takes over its signals
/// and its children.
int run_job(const JobOptions& options);

}  // namespace tersum::tools
