#include "transport/base/network_interfaces.hpp"

#include <arpa/inet.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <cstdlib>
#include <array>
#include <cerrno>
#include <cstdint>
#include <cstring>
#include <map>
#include <memory>
#include <set>
#include <string_view>

#include "tersum/error.hpp"
#include "transport/base/descriptor.hpp"

namespace tersum::transport::control {
namespace {

using boost::asio::ip::address;
using boost::asio::ip::tcp;

tcp::endpoint to_endpoint(const sockaddr* source) {
  tcp::endpoint endpoint;
  const std::size_t bytes =
      source->sa_family == AF_INET6 ? sizeof(sockaddr_in6) : sizeof(sockaddr_in);
  std::memcpy(endpoint.data(), source, bytes);
  endpoint.resize(bytes);
  return endpoint;
}

bool is_internet(const sockaddr* source) {
  return source && (source->sa_family == AF_INET || source->sa_family == AF_INET6);
}

bool is_for_containers(std::string_view interface) {
  constexpr std::array<std::string_view, 8> kPrefixes = {"docker",  "br-", "virbr",  "cni",
                                                         "flannel", "lxc", "podman", "kube"};
  return std::ranges::any_of(kPrefixes, [&](auto prefix) { return interface.starts_with(prefix); });
}

/// Returns the name of the interface that has this address, or "".
std::string name_of(const address& wanted, const std::vector<OwnAddress>& all) {
  const auto found = std::ranges::find(all, wanted, &OwnAddress::address);
  if (found != all.end()) return found->interface;
  return wanted.is_loopback() ? "lo" : "";
}

}  // namespace

std::vector<OwnAddress> own_addresses() {
  ifaddrs* list = nullptr;
  if (::getifaddrs(&list) != 0) {
    throw Error(Code::System,
                std::string("cannot list the network interfaces: ") + std::strerror(errno));
  }
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owner(list, ::freeifaddrs);
  std::vector<OwnAddress> all;
  for (const ifaddrs* entry = list; entry; entry = entry->ifa_next) {
    if (!is_internet(entry->ifa_addr)) continue;
    all.push_back({entry->ifa_name, to_endpoint(entry->ifa_addr).address(),
                   (entry->ifa_flags & IFF_UP) != 0, (entry->ifa_flags & IFF_LOOPBACK) != 0});
  }
  return all;
}

std::vector<address> interface_addresses(const std::string& interface) {
  std::vector<address> found;
  std::set<std::string> names;
  for (const OwnAddress& entry : own_addresses()) {
    names.insert(entry.interface);
    if (interface == entry.interface) found.push_back(entry.address);
  }
  if (found.empty()) {
    std::string known;
    for (const std::string& name : names) known += (known.empty() ? "" : ", ") + name;
    throw Error(Code::InvalidArgument,
                "no network interface '" + interface +
                    "' with an address: check TERSUM_INTERFACE (there are: " + known + ")");
  }
  std::ranges::stable_partition(found, [](const address& a) { return a.is_v4(); });
  std::ranges::stable_partition(
      found, [](const address& a) { return a.is_v4() || !a.to_v6().is_link_local(); });
  return found;
}

std::vector<tcp::endpoint> resolve(const std::string& host, std::uint16_t port) {
  addrinfo hints{};
  hints.ai_family = AF_UNSPEC;
  hints.ai_socktype = SOCK_STREAM;
  hints.ai_flags = AI_NUMERICSERV;
  addrinfo* list = nullptr;
  const int code = ::getaddrinfo(host.c_str(), std::to_string(port).c_str(), &hints, &list);
  if (code != 0) {
    throw Error(Code::System, "cannot resolve host '" + host + "': " + ::gai_strerror(code));
  }
  const std::unique_ptr<addrinfo, void (*)(addrinfo*)> owner(list, ::freeaddrinfo);
  std::vector<tcp::endpoint> endpoints;
  for (const addrinfo* entry = list; entry; entry = entry->ai_next) {
    if (is_internet(entry->ai_addr)) endpoints.push_back(to_endpoint(entry->ai_addr));
  }
  if (endpoints.empty()) {
    throw Error(Code::System, "host '" + host + "' has neither an IPv4 nor an IPv6 address");
  }
  return endpoints;
}

std::vector<address> shared_addresses(const std::string& host) {
  std::vector<address> found;
  for (const tcp::endpoint& endpoint : resolve(host, 0)) found.push_back(endpoint.address());
  boost::system::error_code not_an_address;
  boost::asio::ip::make_address(host, not_an_address);
  if (not_an_address && host != "localhost") {
    std::erase_if(found, [](const address& a) { return a.is_loopback(); });
  }
  return found;
}

address outer_address() {
  try {
    return address_towards({boost::asio::ip::make_address("192.0.2.1"), 1});
  } catch (const Error&) {  // no default route
  }
  address found = boost::asio::ip::address_v4::loopback();
  for (const OwnAddress& entry : own_addresses()) {
    if (!entry.is_up) continue;
    const address& own = entry.address;
    if (own.is_loopback() || (own.is_v6() && own.to_v6().is_link_local())) continue;
    if (own.is_v4()) return own;
    if (found.is_loopback()) found = own;
  }
  return found;
}

std::optional<std::size_t> place_in(std::string_view list, std::string_view interface,
                                    std::optional<long> port) {
  const bool excludes = list.starts_with('^');
  if (excludes) list.remove_prefix(1);
  const bool is_exact = list.starts_with('=');
  if (is_exact) list.remove_prefix(1);
  for (std::size_t place = 0; !list.empty(); ++place) {
    const std::string_view entry = list.substr(0, list.find(','));
    list.remove_prefix(std::min(list.size(), entry.size() + 1));
    const std::string_view name = entry.substr(0, entry.find(':'));  // NCCL allows a port.
    if (name.empty() || !(is_exact ? interface == name : interface.starts_with(name))) continue;
    const std::string rest(entry.substr(std::min(entry.size(), name.size() + 1)));
    if (port && !rest.empty() && rest.front() != ':') {  // Further fields may follow the port.
      const long listed = std::strtol(rest.c_str(), nullptr, 10);
      if (listed != -1 && listed != *port) continue;
    }
    return excludes ? std::nullopt : std::optional(place);
  }
  return excludes ? std::optional<std::size_t>(0) : std::nullopt;
}

std::vector<address> offered_addresses(const std::string& interface,
                                       const std::optional<address>& preferred,
                                       const std::vector<std::string>& wanted) {
  if (!interface.empty()) {
    const std::vector<address> own = interface_addresses(interface);
    return {preferred && std::ranges::count(own, *preferred) > 0 ? *preferred : own.front()};
  }
  std::vector<address> found;
  const auto add = [&](const address& own) {
    const bool leaves_host = !own.is_loopback() && !(own.is_v6() && own.to_v6().is_link_local());
    if (leaves_host && std::ranges::count(found, own) == 0) found.push_back(own);
  };
  if (preferred) add(*preferred);
  if (const auto outer = address_on_the_way_to("192.0.2.1")) add(*outer);
  const std::vector<OwnAddress> all = own_addresses();
  for (const bool for_containers : {false, true}) {
    for (const OwnAddress& entry : all)
      if (entry.is_up && is_for_containers(entry.interface) == for_containers) add(entry.address);
  }
  if (found.empty()) found.emplace_back(boost::asio::ip::address_v4::loopback());
  std::map<address, std::vector<std::size_t>> places;
  for (const address& own : found) {
    const std::string name = name_of(own, all);
    std::vector<std::size_t>& its = places[own];
    for (const std::string& names : wanted) its.push_back(place_in(names, name).value_or(SIZE_MAX));
  }
  std::ranges::stable_sort(
      found, [&](const address& a, const address& b) { return places.at(a) < places.at(b); });
  constexpr std::size_t kMost = 16;
  found.resize(std::min(found.size(), kMost));
  return found;
}

std::optional<address> address_on_the_way_to(const std::string& host) {
  try {
    const std::vector<address> found = shared_addresses(host);
    if (!found.empty()) return address_towards({found.front(), 1});
  } catch (const Error&) {
  }
  return std::nullopt;
}

bool is_loopback_host(const std::string& host) {
  boost::system::error_code error;
  const address literal = boost::asio::ip::make_address(host, error);
  return error ? host == "localhost" : literal.is_loopback();
}

std::string interface_with(const address& wanted) {
  return name_of(wanted, own_addresses());
}

std::string endpoint_text(const std::string& host, std::uint16_t port) {
  const bool v6 = host.find(':') != std::string::npos;
  return (v6 ? "[" + host + "]" : host) + ":" + std::to_string(port);
}

}  // namespace tersum::transport::control
