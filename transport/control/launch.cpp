#include "transport/control/launch.hpp"

#include <sys/socket.h>

#include <algorithm>
#include <charconv>
#include <cstdlib>
#include <fstream>
#include <limits>
#include <utility>
#include <vector>

#include "tersum/error.hpp"
#include "transport/base/hmac.hpp"
#include "transport/control/slurm.hpp"
#include "transport/host/processes.hpp"

namespace tersum::transport {
namespace {

constexpr int kMaxRanks = 65536;
constexpr const char* kRootRemedy = "set TERSUM_ROOT=host:port";

/// Some ports that are the same for all ranks of a run, below those that Linux gives to programs
/// that ask for any.
std::vector<std::uint16_t> derived_ports(std::uint64_t run) {
  constexpr std::uint64_t kFirst = 20000, kCount = 32768 - kFirst, kPorts = 4;
  const std::uint64_t stride = 1 + (run >> 32) % (kCount / kPorts);
  std::vector<std::uint16_t> ports;
  for (std::uint64_t i = 0; i < kPorts; ++i) {
    ports.push_back(static_cast<std::uint16_t>(kFirst + (run + i * stride) % kCount));
  }
  return ports;
}

std::string show(const std::string& name, int value) {
  return name + "=" + std::to_string(value);
}

void check_local(const Launch& launch, const char* rank, const char* size) {
  if (launch.local_size >= 1 && launch.local_rank < launch.local_size &&
      launch.local_size <= launch.size) {
    return;
  }
  refuse_launch(show(rank, launch.local_rank) + " and " + show(size, launch.local_size) +
                " contradict each other or the size " + std::to_string(launch.size));
}

/// The process that made the socket; 0 if it cannot be told.
pid_t peer_process(int socket) {
  ucred peer{};
  socklen_t length = sizeof(peer);
  return ::getsockopt(socket, SOL_SOCKET, SO_PEERCRED, &peer, &length) == 0 ? peer.pid : 0;
}

/// Returns the host and port at which MPICH's mpiexec listens; empty if it has not started this
/// process. MPICH gives the ranks no id, but each host's proxy gets this address as an argument.
std::string address_of_mpiexec() {
  for (const Ancestor& process : ancestors()) {
    if (process.name != "hydra_pmi_proxy") continue;
    const auto option = std::ranges::find(process.arguments, "--control-port");
    return process.arguments.end() - option > 1 ? option[1] : "";
  }
  return {};
}

/// One launcher's names for the same four numbers, and for the ids from which ports are derived.
struct Launcher {
  const char* source;
  const char* rank;
  const char* size;
  const char* local_rank;
  const char* local_size;
  std::vector<const char*> ids;
};

const Launcher kTorchrun{
    "torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", {"TORCHELASTIC_RUN_ID"}};
const Launcher kOpenMpi{"openmpi",
                        "OMPI_COMM_WORLD_RANK",
                        "OMPI_COMM_WORLD_SIZE",
                        "OMPI_COMM_WORLD_LOCAL_RANK",
                        "OMPI_COMM_WORLD_LOCAL_SIZE",
                        {"PMIX_NAMESPACE", "OMPI_MCA_ess_base_jobid"}};
const Launcher kMpich{"mpich",           "PMI_RANK",        "PMI_SIZE",
                      "MPI_LOCALRANKID", "MPI_LOCALNRANKS", {"PMI_JOBID"}};

class Detection {
 public:
  Detection(const LaunchOverrides& overrides, const Environment& environment)
      : overrides_(overrides), environment_(environment) {}

  Launch run() {
    Launch launch = find();
    apply_overrides(launch);
    check(launch);
    if (launch.size > 1) identify(launch);
    return launch;
  }

 private:
  Launch find();
  bool complete(const Launcher& launcher) const { return has(launcher.rank) && has(launcher.size); }
  Launch read(const Launcher& launcher) const;
  Launch read_slurm() const;
  bool slurm_is_complete() const;
  bool slurm_says_the_same(const Launcher& launcher) const;
  void find_root(Launch& launch, std::vector<const char*> ids) const;
  void identify(Launch& launch) const;
  void identify_starter(Launch& launch, const std::string& processes) const;
  std::string name_of_mpich_run(bool one_host) const;
  void apply_overrides(Launch& launch) const;
  void check(const Launch& launch) const;
  void reject_half_set() const;

  bool has(const std::string& name) const { return environment_(name).has_value(); }
  std::string text(const std::string& name) const { return environment_(name).value_or(""); }
  int number(const std::string& name, int minimum, int maximum) const {
    return parse_number(name, text(name), minimum, maximum);
  }
  void both_or_none(const std::string& a, const std::string& b) const;

  const LaunchOverrides& overrides_;
  const Environment& environment_;
};

void Detection::both_or_none(const std::string& a, const std::string& b) const {
  if (has(a) != has(b)) {
    const std::string& set = has(a) ? a : b;
    const std::string& missing = has(a) ? b : a;
    refuse_launch(set + " is set but " + missing + " is not: set both or none");
  }
}

Launch Detection::find() {
  if ((overrides_.rank >= 0) != (overrides_.size >= 0)) {
    refuse_launch(overrides_.rank >= 0
                      ? "TERSUM_RANK is set but TERSUM_SIZE is not: set both or none"
                      : "TERSUM_SIZE is set but TERSUM_RANK is not: set both or none");
  }
  if (overrides_.rank >= 0) {
    Launch launch;
    launch.source = "tersum";
    launch.rank = overrides_.rank;
    launch.size = overrides_.size;
    return launch;
  }
  if (complete(kTorchrun)) {
    Launch launch = read(kTorchrun);
    both_or_none("MASTER_ADDR", "MASTER_PORT");
    find_root(launch, kTorchrun.ids);
    return launch;
  }
  for (const Launcher* launcher : {&kOpenMpi, &kMpich}) {
    if (!complete(*launcher)) continue;
    // srun speaks PMI too: then its own variables say more. Under an mpirun that was itself
    // started by srun, they describe the daemons and differ.
    if (slurm_says_the_same(*launcher)) return read_slurm();
    Launch launch = read(*launcher);
    find_root(launch, launcher->ids);
    return launch;
  }
  if (slurm_is_complete()) return read_slurm();
  reject_half_set();
  Launch alone;
  alone.source = "single";
  return alone;
}

Launch Detection::read(const Launcher& launcher) const {
  Launch launch;
  launch.source = launcher.source;
  launch.size = number(launcher.size, 1, kMaxRanks);
  launch.rank = number(launcher.rank, 0, kMaxRanks - 1);
  if (launch.rank >= launch.size) {
    refuse_launch(show(launcher.rank, launch.rank) + " is not below " +
                  show(launcher.size, launch.size));
  }
  if (overrides_.local_rank >= 0) return launch;
  both_or_none(launcher.local_rank, launcher.local_size);
  if (has(launcher.local_rank)) {
    launch.local_rank = number(launcher.local_rank, 0, kMaxRanks - 1);
    launch.local_size = number(launcher.local_size, 1, kMaxRanks);
    check_local(launch, launcher.local_rank, launcher.local_size);
  }
  return launch;
}

/// MASTER_PORT itself is never the place: torchrun's agent, or the program's own use of PyTorch,
/// listens there.
void Detection::find_root(Launch& launch, std::vector<const char*> ids) const {
  if (!overrides_.root.empty()) return;
  // Scripts for PyTorch set these two by hand under any launcher.
  if (has("MASTER_ADDR") && has("MASTER_PORT")) {
    launch.root_host = text("MASTER_ADDR");
    if (launch.root_host.empty())
      refuse_launch("MASTER_ADDR is empty: " + std::string(kRootRemedy));
    number("MASTER_PORT", 1, 65535);
    ids.push_back("MASTER_PORT");
  }
  const int local_size = overrides_.local_rank >= 0 ? overrides_.local_size : launch.local_size;
  const bool one_host = local_size == launch.size;
  if (one_host) launch.root_host = "127.0.0.1";
  if (launch.root_host.empty()) return;
  std::string shared = launch.source + '\n';  // by all ranks of this run, and few other runs
  for (const char* id : ids) shared += text(id) + '\n';
  if (launch.source == kMpich.source) shared += name_of_mpich_run(one_host);
  launch.root_ports = derived_ports(control::hash_of(shared));
}

/// Only what is equal on all ranks of a run counts. So torchrun's count of restarts does not, and
/// nor does the id of a launcher that has started only some of the ranks, such as one host's.
void Detection::identify(Launch& launch) const {
  const std::string size = std::to_string(launch.size), id = text("TORCHELASTIC_RUN_ID");
  const bool is_by_torchrun = has("TORCHELASTIC_RUN_ID") && text(kTorchrun.size) == size;
  launch.launcher = launch.source;
  if (is_by_torchrun && id != "none") {  // "none" is what it has without --rdzv-id
    launch.run_name = "torchrun's run " + id;
  } else {
    // Without an id, torchrun's agents are those of one run if one launcher has started them all.
    identify_starter(launch, is_by_torchrun ? text("GROUP_WORLD_SIZE") : size);
  }
  const bool has_no_other = launch.run_name.empty() && overrides_.root.empty();
  if (has("MASTER_PORT") && (launch.source == kTorchrun.source || has_no_other)) {
    if (launch.run_name.empty()) launch.run_name = "the job";
    launch.run_name += " with MASTER_PORT=" + text("MASTER_PORT");
  }
  if (launch.run_name.empty()) return;
  // Before version 5, Open MPI's id has only 16 bits that vary. The address of mpirun adds to them.
  const std::string more = launch.launcher == kOpenMpi.source ? text("OMPI_MCA_orte_hnp_uri") : "";
  launch.run = control::hash_of(launch.run_name + more) | 1;
}

/// Takes the id of the innermost launcher that has started exactly so many `processes`.
void Detection::identify_starter(Launch& launch, const std::string& processes) const {
  const auto has_started = [&](const char* size) { return environment_(size) == processes; };
  if (has_started(kOpenMpi.size)) {
    launch.launcher = kOpenMpi.source;
    for (const char* id : kOpenMpi.ids)
      if (launch.run_name.empty() && has(id)) launch.run_name = "Open MPI's job " + text(id);
    // In version 5 that variable comes from a network's plug-in, and need not be random.
    if (!has("PRTE_LAUNCHED")) launch.key = text(kOpenMpiKey);
    return;
  }
  if (has_started(kMpich.size) && !slurm_says_the_same(kMpich)) {
    launch.launcher = kMpich.source;
    launch.run_name = name_of_mpich_run(text(kMpich.local_size) == processes);
  } else if (has_started("SLURM_STEP_NUM_TASKS")) {
    launch.launcher = "slurm";
    if (has("SLURM_JOB_ID"))
      launch.run_name = "Slurm's step " + text("SLURM_JOB_ID") + "." + text("SLURM_STEP_ID");
  }
}

std::string Detection::name_of_mpich_run(bool one_host) const {
  if (const std::string address = address_of_mpiexec(); !address.empty())
    return "the job of mpiexec at " + address;
  for (const char* id : {"PMI_JOBID", "I_MPI_HYDRA_UUID"})
    if (has(id)) return "the MPI job " + text(id);
  if (!one_host || !has("PMI_FD")) return {};
  // A host's ranks have a socket to one process of the launcher.
  const pid_t process = peer_process(number("PMI_FD", 0, std::numeric_limits<int>::max()));
  return process > 0 ? "the MPI job of process " + std::to_string(process) : "";
}

bool Detection::slurm_is_complete() const {
  // A batch script has SLURM_PROCID=0 and SLURM_NTASKS, too, but only srun starts the other tasks.
  return has("SLURM_PROCID") && has("SLURM_STEP_NUM_TASKS");
}

bool Detection::slurm_says_the_same(const Launcher& launcher) const {
  if (!slurm_is_complete()) return false;
  return text("SLURM_PROCID") == text(launcher.rank) &&
         text("SLURM_STEP_NUM_TASKS") == text(launcher.size) && has("SLURM_LOCALID") &&
         !has(launcher.local_rank);
}

Launch Detection::read_slurm() const {
  Launch launch = read({"slurm", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "", "", {}});
  if (has("SLURM_LOCALID") && overrides_.local_rank < 0) {
    launch.local_rank = number("SLURM_LOCALID", 0, kMaxRanks - 1);
    launch.local_size = slurm_local_size(environment_, launch.size);
    check_local(launch, "SLURM_LOCALID", "the number of tasks on this node");
  }
  for (const char* list : {"SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST"}) {
    if (!has(list)) continue;
    launch.root_host = first_host(list, text(list));
    break;
  }
  find_root(launch, {"SLURM_JOB_ID", "SLURM_STEP_ID"});
  return launch;
}

void Detection::reject_half_set() const {
  both_or_none(kTorchrun.rank, kTorchrun.size);
  both_or_none(kOpenMpi.rank, kOpenMpi.size);
  both_or_none(kMpich.rank, kMpich.size);
  if (has("SLURM_PROCID") && text("SLURM_PROCID") != "0") {
    refuse_launch("SLURM_PROCID is set but SLURM_STEP_NUM_TASKS is not: start the ranks with srun");
  }
}

void Detection::apply_overrides(Launch& launch) const {
  if (!overrides_.root.empty()) {
    const auto [host, port] = parse_endpoint(overrides_.root);
    launch.root_host = host;
    launch.root_ports = {port};
  }
  if ((overrides_.local_rank >= 0) != (overrides_.local_size >= 0)) {
    refuse_launch("TERSUM_LOCAL_RANK and TERSUM_LOCAL_SIZE must both be set or both be unset");
  }
  if (overrides_.local_rank >= 0) {
    launch.local_rank = overrides_.local_rank;
    launch.local_size = overrides_.local_size;
  } else if (launch.source == "tersum" &&
             (launch.root_host == "127.0.0.1" || launch.root_host == "::1" ||
              launch.root_host == "localhost")) {
    launch.local_rank = launch.rank;  // a job at a loopback address is a job on one host
    launch.local_size = launch.size;
  }
}

void Detection::check(const Launch& launch) const {
  if (launch.source == "tersum" &&
      (launch.size < 1 || launch.size > kMaxRanks || launch.rank >= launch.size)) {
    refuse_launch(show("TERSUM_RANK", launch.rank) + " and " + show("TERSUM_SIZE", launch.size) +
                  ": a rank is below the size, and the size is from 1 to " +
                  std::to_string(kMaxRanks));
  }
  check_local(launch, "TERSUM_LOCAL_RANK", "TERSUM_LOCAL_SIZE");
  if (launch.size > 1 && launch.root_ports.empty()) {
    const bool torchrun = launch.source == "torchrun";
    refuse_launch("the launcher (" + launch.source + ") does not say where rank 0 is: " +
                  kRootRemedy + (torchrun ? ", or MASTER_ADDR and MASTER_PORT" : ""));
  }
}

}  // namespace

Launch detect_launch(const LaunchOverrides& overrides, const Environment& environment) {
  return Detection(overrides, environment).run();
}

LocalRanks local_ranks(const Environment& environment) {
  // Launchers that others start come first. LOCAL_SIZE is DeepSpeed's.
  for (const auto& [rank, size] : {std::pair{kTorchrun.local_rank, kTorchrun.local_size},
                                   {kTorchrun.local_rank, "LOCAL_SIZE"},
                                   {"TERSUM_LOCAL_RANK", "TERSUM_LOCAL_SIZE"},
                                   {kOpenMpi.local_rank, kOpenMpi.local_size},
                                   {kMpich.local_rank, kMpich.local_size}}) {
    try {
      if (const auto text = environment(size))
        return {parse_number(size, *text, 1, kMaxRanks), rank};
    } catch (const Error&) {  // NOLINT(bugprone-empty-catch): another launcher may say it
    }
  }
  try {
    if (const auto tasks = environment("SLURM_STEP_NUM_TASKS")) {
      const int size = parse_number("SLURM_STEP_NUM_TASKS", *tasks, 1, kMaxRanks);
      return {std::max(slurm_local_size(environment, size), 1), "SLURM_LOCALID"};
    }
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): then no launcher says it
  }
  return {};
}

bool was_started_with(const std::string& process, const std::string& variable) {
  std::ifstream entries(process + "/environ");
  for (std::string entry; std::getline(entries, entry, '\0');)
    if (entry.starts_with(variable + "=")) return true;
  return false;
}

std::uint16_t master_port(const Environment& environment) {
  try {
    const std::string port = environment("MASTER_PORT").value_or("");
    return static_cast<std::uint16_t>(parse_number("MASTER_PORT", port, 1, 65535));
  } catch (const Error&) {
    return 0;
  }
}

Environment process_environment() {
  return [](const std::string& name) -> std::optional<std::string> {
    const char* value = std::getenv(name.c_str());
    return value ? std::optional<std::string>(value) : std::nullopt;
  };
}

int parse_number(const std::string& name, const std::string& value, int minimum, int maximum) {
  int result = 0;
  const char* end = value.data() + value.size();
  const auto [rest, error] = std::from_chars(value.data(), end, result);
  if (error != std::errc{} || rest != end || result < minimum || result > maximum) {
    refuse_launch(name + "='" + value + "' is not a whole number from " + std::to_string(minimum) +
                  " to " + std::to_string(maximum));
  }
  return result;
}

std::pair<std::string, std::uint16_t> parse_endpoint(const std::string& text) {
  const auto wrong = [&](const std::string& why) {
    refuse_launch("'" + text + "' is not host:port (" + why +
                  "); examples: node1:29500, [::1]:29500");
  };
  std::string host;
  std::string port;
  if (text.starts_with('[')) {
    const std::size_t end = text.find(']');
    if (end == std::string::npos) wrong("']' is missing");
    host = text.substr(1, end - 1);
    if (text.substr(end + 1, 1) != ":") wrong("the port is missing");
    port = text.substr(end + 2);
  } else {
    const std::size_t colon = text.find(':');
    if (colon == std::string::npos) wrong("the port is missing");
    if (text.find(':', colon + 1) != std::string::npos) wrong("an IPv6 address needs brackets");
    host = text.substr(0, colon);
    port = text.substr(colon + 1);
  }
  if (host.empty()) wrong("the host is missing");
  if (host.find_first_of(" \t\r\n") != std::string::npos) wrong("the host has a blank in it");
  unsigned value = 0;
  const auto [rest, error] = std::from_chars(port.data(), port.data() + port.size(), value);
  if (error != std::errc{} || rest != port.data() + port.size() || value < 1 || value > 65535) {
    wrong("the port must be a number from 1 to 65535");
  }
  return {host, static_cast<std::uint16_t>(value)};
}

[[noreturn]] void refuse_launch(const std::string& message) {
  throw Error(Code::InvalidArgument, message);
}

}  // namespace tersum::transport
