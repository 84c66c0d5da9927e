#include "perf/environment.hpp"

#include <sys/utsname.h>

#include <algorithm>
#include <boost/algorithm/string/join.hpp>
#include <cstdint>
#include <fstream>
#include <limits>
#include <map>
#include <sstream>
#include <thread>

#include "perf/gpu/device.hpp"
#include "src/session/host.hpp"
#include "src/session/session.hpp"
#include "transport/ucx/ucx_transport.hpp"

namespace tersum::perf {
namespace {

std::string first_line(const char* file) {
  std::string line;
  std::ifstream in(file);
  std::getline(in, line);
  return line.empty() ? "unknown" : line;
}

/// Returns the `text` of every rank. A text may not hold a zero byte.
std::vector<std::string> gather_texts(Communicator& communicator, std::string text) {
  auto longest = static_cast<std::int64_t>(text.size());
  communicator.all_reduce(&longest, &longest, 1, DType::Int64, ReduceOp::Max).wait();
  text.resize(static_cast<std::size_t>(longest) + 1);
  std::string all(text.size() * static_cast<std::size_t>(communicator.size()), '\0');
  communicator.all_gather(text.data(), all.data(), text.size(), DType::Int8).wait();
  std::vector<std::string> texts;
  for (std::size_t at = 0; at < all.size(); at += text.size()) texts.emplace_back(&all[at]);
  return texts;
}

std::string transport_of(const Config& config, const std::string& route, bool is_inside_host) {
  if (config.transport == "ucx" || config.device_staging == "ucx") return "ucx";
  if (config.transport != "auto") return config.transport;
  if (is_inside_host) return "shm";
  return route.starts_with("tcp") || route.starts_with("tls") ? "tcp" : "rdma";
}

/// Asks the connections of all ranks. They open on first use, so some calls must have been made.
void find_transport(Communicator& communicator, Environment& environment) {
  const Session& session = *communicator.state()->session;
  std::set<std::string> own;  // Each is a transport's name, a blank, and a route.
  double slowest = std::numeric_limits<double>::max();
  session.run_on_engine([&] {
    for (int peer = 0; peer < session.size(); ++peer) {
      if (peer == session.rank()) continue;
      const std::string route = session.engine().transport().route(peer);
      if (route.empty()) continue;
      const bool is_inside_host = session.host_of(peer) == session.host_of(session.rank());
      own.insert(transport_of(session.config(), route, is_inside_host) +
                 (is_inside_host ? " inside a host by " : " between hosts by ") + route);
      const double rate = session.engine().transport().speed(peer).bytes_per_second;
      if (!is_inside_host && rate > 0) slowest = std::min(slowest, rate);
    }
  });
  communicator.all_reduce(&slowest, &slowest, 1, DType::Float64, ReduceOp::Min).wait();
  if (slowest < std::numeric_limits<double>::max()) environment.link_gbit_per_s = slowest * 8 / 1e9;
  std::set<std::string> names;
  for (const std::string& text : gather_texts(communicator, boost::join(own, "\n"))) {
    std::istringstream lines(text);
    for (std::string name, route; std::getline(lines >> name >> std::ws, route);) {
      names.insert(name);
      environment.routes.insert(route);
    }
  }
  const std::string& setting = session.config().transport;
  if (names.empty()) names.insert(setting == "auto" ? "none" : setting);
  environment.transport = boost::join(names, "+");
}

/// A host has the name that TERSUM_HOST_ID gives it, or else its machine's.
std::vector<Host> find_hosts(Communicator& communicator, const std::string& machine_name) {
  const Session& session = *communicator.state()->session;
  const std::string& id = communicator.config().host_id;
  const std::vector<std::string> names = gather_texts(communicator, id.empty() ? machine_name : id);
  std::vector<Host> hosts;
  std::map<int, std::size_t> indices;
  for (int rank = 0; rank < session.size(); ++rank) {
    const auto [entry, is_new] = indices.emplace(session.host_of(rank), hosts.size());
    if (is_new) hosts.push_back({names[static_cast<std::size_t>(rank)], {}});
    hosts[entry->second].ranks.push_back(rank);
  }
  return hosts;
}

std::string emulation_of(const Environment& environment, std::size_t machines) {
  std::string text;
  if (static_cast<std::size_t>(environment.host_count) > machines) {
    text = std::to_string(environment.host_count) + " hosts on " +
           (machines == 1 ? "one machine" : std::to_string(machines) + " machines");
  }
  if (!environment.config.emulate.empty()) {
    text += (text.empty() ? "" : ", ") + ("TERSUM_EMULATE=" + environment.config.emulate);
  }
  return text;
}

}  // namespace

std::string Environment::placement() const {
  std::map<std::string, int> counts;
  for (const std::string& host : hosts) ++counts[host];
  std::string text;
  for (const auto& [host, count] : counts) {
    text += (text.empty() ? "" : ", ") + host + ": " + std::to_string(count) +
            (count == 1 ? " rank" : " ranks");
  }
  return text;
}

bool Environment::one_host() const {
  return std::ranges::all_of(hosts, [&](const std::string& host) { return host == hosts.front(); });
}

std::string Environment::lines(const Options& options) const {
  std::ostringstream text;
  text << "# " << placement() << "; " << cores << " cores on the host of rank 0, " << kernel
       << "\n# transport " << transport << ", TCP congestion control " << congestion_control;
  if (!options.algorithm.empty() || config.algorithm != "auto") {
    text << ", algorithm " << config.algorithm;
  }
  if (!config.rate_limit.empty()) text << ", rate limit " << config.rate_limit;
  if (config.encrypt != "none") text << ", encryption " << config.encrypt;
  text << '\n';
  if (!routes.empty()) text << "# routes: " << boost::join(routes, "; ") << '\n';
  if (options.device && transport != "peer-memory" && host_count < ranks) {
    text << "# the GPUs of a host use each other's memory instead, where they can\n";
  }
  if (!emulation.empty()) text << "# emulated: " << emulation << '\n';
  if (options.compressor.empty() && config.compressor != "none") {
    text << "# nothing is compressed here: TERSUM_COMPRESSOR applies to gradients only; "
            "use tersum-perf --compressor\n";
  }
  if (config.sum_compressor != "none") {
    text << "# TERSUM_SUM_COMPRESSOR does not apply here; use tersum-perf --compressor\n";
  }
  return text.str();
}

nlohmann::ordered_json Environment::json() const {
  nlohmann::ordered_json json = {{"ranks", ranks},
                                 {"hosts", hosts},
                                 {"cores", cores},
                                 {"kernel", kernel},
                                 {"transport", transport},
                                 {"routes", routes},
                                 {"algorithm", config.algorithm},
                                 {"ucx", ucx},
                                 {"tcp_congestion_control", congestion_control}};
  if (!emulation.empty()) json["emulation"] = emulation;
  if (!config.rate_limit.empty()) json["rate_limit"] = config.rate_limit;
  if (config.encrypt != "none") json["encryption"] = config.encrypt;
  return json;
}

/// Of the ways that such collectives can take, only that one carries messages too.
bool uses_peer_memory(const Communicator& communicator) {
  return communicator.state()->device().carries_messages();
}

Environment gather_environment(Communicator& communicator, const Options& options) {
  utsname names{};
  ::uname(&names);
  Environment environment;
  environment.ranks = communicator.size();
  environment.config = communicator.config();
  environment.ucx = transport::ucx_version();
  environment.kernel = std::string(names.sysname) + " " + names.release;
  environment.congestion_control = first_line("/proc/sys/net/ipv4/tcp_congestion_control");
  environment.cores = std::thread::hardware_concurrency();
  environment.hosts = gather_texts(communicator, names.nodename);

  environment.members = find_hosts(communicator, names.nodename);
  environment.host_count = static_cast<int>(environment.members.size());
  const std::string machine = kernel_id().empty() ? names.nodename : kernel_id();
  const std::vector<std::string> machines = gather_texts(communicator, machine);
  environment.ranks_on_machine = static_cast<int>(std::ranges::count(machines, machine));
  environment.emulation =
      emulation_of(environment, std::set(machines.begin(), machines.end()).size());

  find_transport(communicator, environment);
  if (!options.device) return environment;
  select_device(communicator.rank());
  if (options.compressor.empty() && environment.ranks > 1 && uses_peer_memory(communicator)) {
    environment.transport = "peer-memory";
    environment.routes.clear();
  }
  return environment;
}

std::string fit_sizes_to_memory(Communicator& communicator, const Environment& environment,
                                double share, Options& options) {
  // Two rings hold two buffers each. The library adds a backup, and a compressor its state.
  const double library = !options.compressor.empty() ? 4 : options.may_spoil ? 0.5 : 1;
  double room = static_cast<double>(free_memory()) / environment.ranks_on_machine / (4 + library);
  if (options.device) room = std::min(room, static_cast<double>(free_device_bytes()) / 4);
  auto most_bytes = static_cast<std::int64_t>(room * share);
  communicator.all_reduce(&most_bytes, &most_bytes, 1, DType::Int64, ReduceOp::Min).wait();
  const auto limit = static_cast<std::size_t>(most_bytes);
  const std::vector<std::size_t> sizes = options.sizes();
  if (sizes.back() <= limit) return {};
  if (sizes.front() > limit) {
    throw UsageError("-b " + std::to_string(sizes.front()) +
                     ": the free memory holds the buffers of sizes up to " + std::to_string(limit) +
                     " bytes; lower -b, or start fewer ranks on a host");
  }
  options.max_bytes = limit;
  return "# -e is lowered to " + std::to_string(options.sizes().back()) +
         " bytes, because the buffers of larger sizes do not fit the free memory\n";
}

}  // namespace tersum::perf
