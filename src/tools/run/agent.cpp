#include "src/tools/run/agent.hpp"

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <iostream>
#include <list>
#include <sstream>
#include <stdexcept>

#include "src/tools/run/child.hpp"
#include "src/tools/run/hosts.hpp"
#include "src/tools/run/link.hpp"
#include "src/tools/run/port.hpp"

namespace tersum::tools {
namespace {

/// Where other hosts reach this one. It is empty on the launcher's host, which cannot tell yet.
std::string own_address(bool is_remote) {
  const std::string interface = inherited("TERSUM_INTERFACE", inherited("HOROVOD_GLOO_IFACE", ""));
  if (!interface.empty()) return address_of_interface(interface);
  if (!is_remote) return "";
  // The name that ssh was given may be an alias, or mean a gateway.
  std::string client, client_port, server;
  std::istringstream(inherited("SSH_CONNECTION", "")) >> client >> client_port >> server;
  return server.empty() || is_loopback(server) ? own_host_name() : server;
}

/// Reserves `count` consecutive ports, inside TERSUM_PORT_RANGE if that is set.
std::list<ReservedPort> reserve_ports(int count) {
  int first = 20000, last = 32767;  // below those that Linux gives to outgoing connections
  char dash = 0;
  const std::string range = inherited("TERSUM_PORT_RANGE", "");
  if (!range.empty()) std::istringstream(range) >> first >> dash >> last;
  // Ranks listen at the 99 ports after these, so jobs on the same host begin far apart.
  const int start = range.empty() ? last - 100 - ::getpid() % 100 * 100 : std::min(last, 65535);
  std::list<ReservedPort> ports;
  for (int port = start; port >= first && std::ssize(ports) < count; --port) {
    try {
      ports.emplace_front(port);
    } catch (const std::system_error&) {
      ports.clear();
    }
  }
  if (std::ssize(ports) == count) return ports;
  throw std::runtime_error("there are no " + std::to_string(count) +
                           " consecutive free ports from " + std::to_string(first) + " to " +
                           std::to_string(last) + ". Set TERSUM_PORT_RANGE to another range");
}

void set_variable(const std::string& name, const std::string& value) {
  ::setenv(name.c_str(), value.c_str(), 1);
}

int port_in(const std::string& endpoint) {
  return std::stoi(endpoint.substr(endpoint.rfind(':') + 1));
}

void apply_endpoints(const Message& endpoints, JobOptions& options) {
  HostPart& part = *options.part;
  const std::string& own = endpoints.at(options.elastic ? part.index : 0);
  const std::string host = own.substr(0, own.rfind(':'));
  if (options.elastic) {
    options.elastic->host = host;
    options.elastic->port = port_in(own);
    for (std::size_t i = 0; i < endpoints.size(); ++i) {
      const std::string prefix = endpoints[i].substr(0, endpoints[i].rfind(':') + 1);
      for (int rank = 0; rank < part.layout[i]; ++rank)
        options.elastic->join.push_back(prefix + std::to_string(port_in(endpoints[i]) + rank));
    }
    return;
  }
  part.root = own;
  part.master_address = host.starts_with('[') ? host.substr(1, host.size() - 2) : host;
  part.master_port = port_in(own) + 1;
}

}  // namespace

int run_agent(const std::string& version,
              const std::function<JobOptions(const std::vector<std::string>&)>& parse) try {
  LauncherLink link;
  const Message start = link.await();
  if (start.at(1) != version)
    throw std::runtime_error("this is " + version + ", but the launcher is " + start[1]);
  const auto arguments = start.begin() + 7, variables = arguments + std::stol(start.at(6));
  const bool is_remote = variables != start.end();  // the launcher's own host inherits them
  for (auto entry = variables; entry != start.end(); ++entry)
    set_variable(entry->substr(0, entry->find('=')), entry->substr(entry->find('=') + 1));
  if (::chdir(start[2].c_str()) != 0)
    throw std::system_error(errno, std::generic_category(), "cannot enter " + start[2]);

  JobOptions options = parse({arguments, variables});
  for (const auto& [name, value] : options.environment) set_variable(name, value);
  HostPart& part = options.part.emplace();
  part.index = std::stoul(start[3]);
  part.name = start[4];
  part.link = &link;
  std::istringstream layout(start[5]);
  for (std::string ranks; std::getline(layout, ranks, ',');)
    part.layout.push_back(std::stoi(ranks));
  options.ranks = part.layout.at(part.index);
  link.heartbeat = Heartbeat(options.host_timeout);

  const auto ports = reserve_ports(options.elastic ? options.ranks : 2);
  const std::string port = std::to_string(ports.front().port());
  std::cout << encode_answer("ready " + own_address(is_remote) + ":" + port) << std::flush;
  const Message go = link.await();
  apply_endpoints({go.begin() + 1, go.end()}, options);
  return run_job(options);
} catch (const std::exception& error) {
  throw std::runtime_error(own_host_name() + ": " + error.what());
}

}  // namespace tersum::tools
