#include "src/tools/run/hosts.hpp"

#include <algorithm>
#include <boost/asio/ip/host_name.hpp>
#include <stdexcept>
#include <utility>

#include "src/tools/input/host_list.hpp"
#include "tersum/error.hpp"
#include "transport/base/network_interfaces.hpp"

namespace tersum::tools {
namespace {

namespace control = transport::control;

bool is_this_machine(const std::string& name) try {
  if (name == "localhost" || name == own_host_name()) return true;
  return std::ranges::any_of(control::resolve(name, 0), [](const auto& peer) {
    return !control::interface_with(peer.address()).empty();
  });
} catch (const Error&) {
  return false;  // Only ssh may know the name.
}

}  // namespace

std::vector<Host> assign_ranks(const std::string& list, const std::string& file, int ranks) try {
  std::vector<Host> hosts;
  int left = ranks;
  for (const auto& [name, slots] : file.empty() ? parse_host_list(list) : read_hostfile(file)) {
    Host host{name, std::min(slots, left)};
    left -= host.ranks;
    if (host.ranks == 0) continue;
    auto same = std::ranges::find(hosts, host.name, &Host::name);
    if (same == hosts.end() && is_this_machine(host.name)) {
      host.is_local = true;
      same = std::ranges::find(hosts, true, &Host::is_local);
    }
    if (same == hosts.end()) {
      hosts.push_back(std::move(host));
    } else {
      same->ranks += host.ranks;
    }
  }
  if (left == 0) return hosts;
  throw std::invalid_argument("the job has " + std::to_string(ranks) +
                              " ranks, but its hosts have slots for " +
                              std::to_string(ranks - left) + ". Give each host its number, as in " +
                              (file.empty() ? "a:4,b:4" : "'a slots=4'"));
} catch (const Error& error) {
  throw std::invalid_argument(error.status().message());
}

std::string own_address_towards(const std::string& host) try {
  for (const auto& peer : control::resolve(host, 22))
    if (const auto own = control::address_on_the_way_to(peer.address().to_string()))
      return own->to_string();
  return {};
} catch (const Error&) {
  return {};
}

std::string address_of_interface(const std::string& name) try {
  return control::interface_addresses(name).front().to_string();
} catch (const Error& error) {
  throw std::runtime_error(error.status().message());
}

bool is_loopback(const std::string& address) {
  return control::is_loopback_host(address);
}

std::string own_host_name() {
  return boost::asio::ip::host_name();
}

}  // namespace tersum::tools
