#include "src/session/join.hpp"

#include <algorithm>
#include <set>

#include "src/base/config.hpp"
#include "src/base/log.hpp"
#include "src/base/rethrow.hpp"
#include "src/base/standard_streams.hpp"
#include "src/collectives/device_collectives.hpp"
#include "src/session/host.hpp"
#include "src/session/secret_file.hpp"
#include "tersum/communicator.hpp"
#include "tersum/version.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/ticket.hpp"

namespace tersum {
namespace {

/// TERSUM_PORT_RANGE; or else the ports after the one that the user has had to open already.
transport::PortRange ports_to_listen_at(const Config& config) {
  if (!config.port_range.empty()) return transport::parse_port_range(config.port_range);
  std::uint16_t known = transport::master_port(transport::process_environment());
  if (known == 0 && !config.root.empty()) known = transport::parse_endpoint(config.root).second;
  return transport::ports_after(known);
}

/// Where ranks look for rank 0 if nobody has named its port.
std::vector<std::uint16_t> first_ports_of(const transport::PortRange& range) {
  constexpr std::size_t kPorts = 8;  // several jobs may share the range
  const std::uint16_t launchers = transport::master_port(transport::process_environment());
  std::vector<std::uint16_t> ports;
  for (int port = range.first; port <= range.last && ports.size() < kPorts; ++port) {
    if (port != launchers || range.count() == 1) ports.push_back(static_cast<std::uint16_t>(port));
  }
  return ports;
}

/// Says how the ranks on all hosts get one TERSUM_SECRET from this launcher.
std::string how_to_pass_a_secret(const std::string& launcher) {
  const std::string make = "run `export TERSUM_SECRET=$(openssl rand -hex 32)`, and ";
  if (launcher == "openmpi") return make + "pass it on with `mpirun -x TERSUM_SECRET`";
  if (launcher == "mpich") return make + "pass it on with `mpiexec -genvall`";
  if (launcher == "slurm") return make + "pass it on with `srun --export=ALL`";
  return make + "export the same TERSUM_SECRET on each other host before you start " +
         (launcher == "torchrun" ? "torchrun or the ranks there" : "its ranks");
}

/// Finds the secret of a job that has neither TERSUM_SECRET nor a ticket.
std::string default_secret(Rendezvous& found) {
  const transport::Launch& launch = found.launch;
  if (!launch.key.empty() || found.is_local) return launch.key;
  const std::string remedy = how_to_pass_a_secret(launch.launcher);
  try {
    const std::string path = secret_file_path();
    found.request.secret_advice = "It is not set here, so this rank has taken the secret in " +
                                  path + ". If the hosts share no home, copy that file to all of " +
                                  "them. Or " + remedy;
    return read_or_make_secret_file(path);
  } catch (const Error& error) {
    throw Error(error.code(), error.status().message() + ". To do without that file, " + remedy);
  }
}

/// Gives a job without a secret one for its further connections. Such a job has joined at a
/// loopback address, where only its user's processes have taken part and nobody can listen in.
std::string secret_from_rank_zero(transport::ControlPlane& control, int rank) {
  const std::string own = rank == 0 ? new_secret() : "";
  const auto all =
      control.all_gather(transport::control::joined({transport::control::as_bytes(own)}));
  return {reinterpret_cast<const char*>(all.front().data()), all.front().size()};
}

/// UCX chooses by itself, so rank 0 says what came of it where that may be a surprise.
void say_what_ucx_does(const transport::RouterOptions& router, const Logger& log) {
  if (router.transports != "ucx") return;
  if (log.enabled(LogLevel::Warn) && transport::lanes(router).between_hosts.starts_with("tcp/")) {
    log.warn(
        "UCX finds no InfiniBand or RoCE on this host, and uses TCP between hosts: tersum-info "
        "shows what it has");
  }
}

/// Says what the job uses. Where the survey has chosen a path to each host, its notes follow.
void say_what_the_job_uses(const Config& config, const transport::RouterOptions& router,
                           const JoinedJob& job, const Logger& log) {
  if (!log.enabled(LogLevel::Info)) return;
  const std::size_t hosts = std::set(job.hosts.begin(), job.hosts.end()).size();
  std::string text = job_text(job.hosts.size(), hosts);
  try {
    const transport::Lanes lanes = transport::lanes(router);
    if (hosts < job.hosts.size()) text += "; transport inside a host: " + lanes.inside_host;
    if (hosts > 1 && job.network.notes.empty())
      text += "; transport between hosts: " + lanes.between_hosts;
  } catch (const Error& error) {  // A line of the log must not end the job.
    text += "; the transport has no name: " + error.status().message();
  }
  if (!config.emulate.empty()) text += "; emulated: " + config.emulate;
  log.info(text);
}

}  // namespace

std::string job_text(std::size_t ranks, std::size_t hosts) {
  return "Tersum " + std::string(version()) + ": " + std::to_string(ranks) +
         (ranks == 1 ? " rank on " : " ranks on ") + std::to_string(hosts) +
         (hosts == 1 ? " host" : " hosts");
}

std::string make_ticket(const Config& config) try {
  reserve_closed_standard_streams();
  transport::TicketOptions options;
  try {
    const auto launch = transport::detect_launch({}, transport::process_environment());
    options.known_host = launch.root_host;
    options.is_one_host = launch.size > 1 && launch.local_size == launch.size;
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the ticket says what the launcher omits
  }
  if (config.local_size == 1) options.is_one_host = false;  // whatever the launcher has started
  if (!config.root.empty()) options.known_host = transport::parse_endpoint(config.root).first;
  options.interface = config.interface;
  options.advertised = config.advertise_address;
  options.ports = ports_to_listen_at(config);
  return transport::open_ticket(options);
} catch (...) {
  rethrow_as_error("make_ticket");
}

Rendezvous find_rendezvous(Config& config) {
  Rendezvous found;
  transport::JoinRequest& request = found.request;
  std::string root = config.root;
  found.status_secret = config.secret;
  if (!config.ticket.empty()) {
    const transport::Ticket ticket = transport::read_ticket(config.ticket);
    root = transport::control::endpoint_text(ticket.hosts.front(), ticket.port);
    request.other_root_hosts.assign(ticket.hosts.begin() + 1, ticket.hosts.end());
    request.run = ticket.run();
    // A ticket may lie where others can read it, as in PyTorch's store.
    config.secret = ticket.secret + config.secret;
  }
  const transport::Launch& launch = found.launch = transport::detect_launch(
      {config.rank, config.size, config.local_rank, config.local_size, root},
      transport::process_environment());
  request.root_host = launch.root_host;
  request.root_ports = launch.root_ports;
  found.is_local = transport::control::is_loopback_host(launch.root_host);
  if (!config.ticket.empty() && !config.root.empty() && !found.is_local) {
    const std::string known = transport::parse_endpoint(config.root).first;
    auto& others = request.other_root_hosts;
    if (known != launch.root_host && std::ranges::count(others, known) == 0) {
      others.insert(others.begin(), known);
    }
  }
  if (root.empty() && !config.port_range.empty() && !found.is_local)
    request.root_ports = first_ports_of(transport::parse_port_range(config.port_range));
  if (config.ticket.empty() && launch.size > 1) {
    request.run = launch.run;
    request.run_name = launch.run_name;
    if (config.secret.empty()) found.status_secret = config.secret = default_secret(found);
  }
  boost::system::error_code is_a_name;
  (void)boost::asio::ip::make_address(launch.root_host, is_a_name);
  request.root_may_be_forwarded =
      !found.is_local && (is_a_name || root.empty() || !config.advertise_address.empty());
  return found;
}

std::string host_id_of(const Config& config, int rank) {
  if (!config.host_id.empty()) return config.host_id;
  if (transport::parse_emulation(config.emulate, rank).link) {
    return "emulated-" + std::to_string(rank);
  }
  return machine_id();
}

JoinedJob join_job(Config& config, const Rendezvous& rendezvous) {
  const transport::Launch& launch = rendezvous.launch;
  const Logger log(config.log, launch.rank);
  const std::string host = host_id_of(config, launch.rank);
  transport::SurveyOptions survey;
  survey.router = transport_options(config, launch.root_host, host, launch.rank, launch.size);
  survey.router.sockets.ports = ports_to_listen_at(config);
  survey.advertised = config.advertise_address;
  survey.wanted_interfaces = interfaces_of_backends();
  survey.is_local = rendezvous.is_local;
  transport::check_options(survey.router);
  if (!config.interface.empty() && !transport::all_by_ucx(survey.router)) {
    (void)transport::control::interface_addresses(config.interface);  // before anybody waits
  }

  transport::JoinRequest request = rendezvous.request;
  request.rank = launch.rank;
  request.size = launch.size;
  request.interface = config.interface;
  request.job = config.job;
  request.secret = config.secret;
  request.settings = agreement_text(config);
  request.host_id = host;
  request.address = transport::survey_wish(survey);
  request.join_timeout = config.join_timeout;
  request.heartbeat_timeout = config.heartbeat_timeout;
  request.warn = [log](const std::string& text) { log.warn(text); };

  JoinedJob job;
  job.control = transport::ControlPlane::join(*job.context, request);
  if (config.secret.empty())
    survey.router.secret = config.secret = secret_from_rank_zero(*job.control, launch.rank);
  for (const transport::Member& member : job.control->members()) {
    job.hosts.push_back(member.host_id);
  }
  // Emulated hosts and other process groups share the machine, and only the launcher counts them.
  job.ranks_on_machine = survey.ranks_on_machine =
      std::max({launch.local_size, transport::local_ranks(transport::process_environment()).count,
                static_cast<int>(std::ranges::count(job.hosts, host))});
  const ThreadCounts threads = thread_counts(config.threads, share_of_cores(job.ranks_on_machine));
  survey.router.threads = threads.sockets;
  log.debug("threads beside the engine's: " + std::to_string(threads.compression) +
            " for compression, " + std::to_string(threads.sockets) + " for sockets");
  job.network = transport::survey_network(*job.context, *job.control, launch.rank, survey);
  if (launch.rank == 0) say_what_the_job_uses(config, survey.router, job, log);
  for (const std::string& note : job.network.notes) log.info(note);
  for (const std::string& warning : job.network.warnings) log.warn(warning);
  if (launch.rank == 0 && std::ranges::count(job.hosts, host) < launch.size) {
    survey.router.is_alone_on_host = std::ranges::count(job.hosts, host) == 1;
    say_what_ucx_does(survey.router, log);
  }
  config.connections = job.network.connections;
  return job;
}

}  // namespace tersum
