#include "src/tools/run/agent.hpp"

#include <unistd.h>

#include <iostream>
#include <list>
#include <sstream>
#include <stdexcept>

#include "src/tools/run/child.hpp"
#include "src/tools/run/hosts.hpp"
#include "src/tools/run/io/messages.hpp"
#include "src/tools/run/io/relay.hpp"
#include "src/tools/run/port.hpp"
#include "src/tools/run/settings.hpp"
#include "src/tools/run/signals.hpp"
#include "transport/base/tcp_settings.hpp"

namespace tersum::tools {
namespace {

/// Where other hosts reach this one. It is empty on the launcher's host, which cannot tell yet.
std::string own_address(bool is_remote) {
  const std::string interface =
      read_setting("TERSUM_INTERFACE", inherited("HOROVOD_GLOO_IFACE", ""));
  if (!interface.empty()) return address_of_interface(interface);
  if (!is_remote) return "";
  // The name that ssh was given may be an alias, or mean a gateway.
  std::string client, client_port, server;
  std::istringstream(inherited("SSH_CONNECTION", "")) >> client >> client_port >> server;
  return server.empty() || is_loopback(server) ? own_host_name() : server;
}

/// Reserves `count` consecutive ports, inside TERSUM_PORT_RANGE if that is set.
std::list<ReservedPort> reserve_ports(int count) {
  const auto range = transport::parse_port_range(read_setting("TERSUM_PORT_RANGE"));
  // The usual ones lie below those that Linux gives to outgoing connections.
  const int first = range.is_required ? range.first : 20000;
  const int last = range.is_required ? range.last : 32767;
  // Ranks listen at the 99 ports after these, so jobs on the same host begin far apart.
  const int start = range.is_required ? last : last - 100 - ::getpid() % 100 * 100;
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

/// The address of a host as it stands before a port.
std::string host_of(const Message& endpoint) {
  const std::string address = endpoint.at("address");
  return address.contains(':') ? "[" + address + "]" : address;
}

std::string with_port(const Message& endpoint, int offset) {
  return host_of(endpoint) + ":" + std::to_string(endpoint.at("port").get<int>() + offset);
}

void apply_endpoints(const Message& endpoints, HostPart& part,
                     std::optional<ElasticOptions>& elastic) {
  if (elastic) {
    elastic->host = host_of(endpoints.at(part.index));
    elastic->port = endpoints.at(part.index).at("port");
    for (std::size_t i = 0; i < endpoints.size(); ++i) {
      for (int rank = 0; rank < part.layout.at(i); ++rank)
        elastic->join.push_back(with_port(endpoints[i], rank));
    }
    return;
  }
  part.root = with_port(endpoints.at(0), 0);
  part.master_address = endpoints.at(0).at("address");
  part.master_port = endpoints.at(0).at("port").get<int>() + 1;
}

/// Takes over the launcher's variables, ignored signals and directory.
void adopt_surroundings(const Message& start) {
  inherit(texts_in(start.at("variables")));
  ignore_only(start.at("ignored_signals").get<std::vector<int>>());
  const std::string directory = text_in(start.at("directory"));
  if (::chdir(directory.c_str()) != 0)
    throw std::system_error(errno, std::generic_category(), "cannot enter " + directory);
}

/// Runs this host's part. The launcher is told of a failure, lest it blames the installation.
int run_part(const Message& start, JobOptions options, Inbox& inbox) try {
  std::vector<std::string> given;
  given.reserve(options.environment.size());
  for (const auto& [name, value] : options.environment)
    given.emplace_back(name).append("=").append(value);
  inherit(given);
  HostPart& part = options.part.emplace();
  part.index = start.at("index");
  part.name = text_in(start.at("name"));
  part.layout = start.at("layout").get<std::vector<int>>();
  part.inbox = &inbox;
  options.ranks = part.layout.at(part.index);
  inbox.heartbeat = Heartbeat(options.host_timeout);

  const auto ports = reserve_ports(options.elastic ? options.ranks : 2);
  const std::string address = own_address(start.at("is_remote"));
  std::cout << encode({{"type", "ready"}, {"address", address}, {"port", ports.front().port()}})
            << std::flush;
  apply_endpoints(inbox.await().at("endpoints"), part, options.elastic);
  return run_job(options);
} catch (const std::exception& error) {
  const std::string line = "tersum-run: " + own_host_name() + ": " + error.what() + "\n";
  std::cout << encode({{"type", "output"}, {"stream", Stream::Error}, {"lines", to_bytes(line)}})
            << encode({{"type", "failed"}, {"code", 1}, {"follows", false}}) << std::flush;
  return 1;
}

}  // namespace

int run_agent(const std::string& version,
              const std::function<JobOptions(const std::vector<std::string>&)>& parse) try {
  Inbox inbox;
  const Message start = inbox.await();
  if (const std::string other = start.at("version"); other != version)
    throw std::runtime_error("this is " + version + ", but the launcher is " + other);
  adopt_surroundings(start);
  return run_part(start, parse(texts_in(start.at("arguments"))), inbox);
} catch (const std::exception& error) {
  throw std::runtime_error(own_host_name() + ": " + error.what());
}

}  // namespace tersum::tools
