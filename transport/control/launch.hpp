// Launch variables: who this process is in its job, as torchrun, Open MPI, MPICH/PMI, Slurm or
// Tersum says.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

namespace tersum::transport {

struct Launch {
  int rank = 0;
  int size = 1;
  int local_rank = 0;
  int local_size = 1;
  std::string root_host;  ///< empty: the launcher does not say
  /// Rank 0 listens on the first that is free. With TERSUM_ROOT there is one, otherwise all ranks
  /// of a run derive the same few; empty: the launcher does not say where rank 0 is.
  std::vector<std::uint16_t> root_ports;
  std::string source;  ///< "tersum", "torchrun", "openmpi", "mpich", "slurm" or "single"
  /// The launcher that has started all ranks. It differs from `source` if a script or the program
  /// has copied that launcher's numbers to RANK or TERSUM_RANK.
  std::string launcher;
  std::uint64_t run = 0;  ///< tells this run from all others; 0: no launcher gives it an id
  std::string run_name;   ///< that id, for errors: "Slurm's step 77.0"
  std::string key;        ///< the random key that the launcher has given all ranks, if any
};

/// Reads a variable; nullopt if it is not set.
using Environment = std::function<std::optional<std::string>(const std::string&)>;

/// Explicit TERSUM_* values first (given as members; -1 or empty: not given), then the first
/// launcher whose variables are complete. Error InvalidArgument if values are half set, out of
/// range or contradict each other; it names them.
struct LaunchOverrides {
  int rank = -1;
  int size = -1;
  int local_rank = -1;
  int local_size = -1;
  std::string root;  ///< "host:port"
};
Launch detect_launch(const LaunchOverrides& overrides, const Environment& environment);

/// The processes that a launcher has started on this machine.
struct LocalRanks {
  int count = 1;
  std::string variable;  ///< that tells them apart, such as LOCAL_RANK; empty: no launcher says
};
/// Unlike Launch::local_size, this holds for any process group of theirs. It refuses nothing:
/// variables that cannot be read count as unset.
LocalRanks local_ranks(const Environment& environment);

/// The variable in which Open MPI up to version 4 gives the ranks of a run 128 random bits.
inline constexpr const char* kOpenMpiKey = "OMPI_MCA_orte_precondition_transports";

/// Whether another process, given as its folder in /proc, was started with this variable.
bool was_started_with(const std::string& process, const std::string& variable);

/// MASTER_PORT, or 0 if it holds no port.
std::uint16_t master_port(const Environment& environment);

/// The calling process's environment.
Environment process_environment();

/// The whole number that a variable holds; Error InvalidArgument names it.
int parse_number(const std::string& name, const std::string& value, int minimum, int maximum);

/// Splits "host:port", "[v6]:port"; Error InvalidArgument says what is wrong.
std::pair<std::string, std::uint16_t> parse_endpoint(const std::string& text);

/// Error InvalidArgument.
[[noreturn]] void refuse_launch(const std::string& message);

}  // namespace tersum::transport
