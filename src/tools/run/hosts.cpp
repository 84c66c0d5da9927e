#include "src/tools/run/hosts.hpp"

#include <ifaddrs.h>
#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <fstream>
#include <sstream>
#include <stdexcept>
#include <utility>

namespace tersum::tools {
namespace {

std::string numeric(const sockaddr* address) {
  std::array<char, NI_MAXHOST> text{};
  ::getnameinfo(address, sizeof(sockaddr_storage), text.data(), text.size(), nullptr, 0,
                NI_NUMERICHOST);
  return text.data();
}

/// This machine's address and that of `host`, on the first route between them.
std::pair<std::string, std::string> route_to(const std::string& host) {
  addrinfo wanted{};
  wanted.ai_socktype = SOCK_DGRAM;
  addrinfo* found = nullptr;
  if (::getaddrinfo(host.c_str(), "22", &wanted, &found) != 0) return {};
  std::pair<std::string, std::string> route;
  for (const addrinfo* peer = found; peer && route.first.empty(); peer = peer->ai_next) {
    const int probe = ::socket(peer->ai_family, SOCK_DGRAM, 0);
    sockaddr_storage storage{};
    auto* const own = reinterpret_cast<sockaddr*>(&storage);
    socklen_t length = sizeof(storage);
    if (probe < 0) continue;
    if (::connect(probe, peer->ai_addr, peer->ai_addrlen) == 0 &&
        ::getsockname(probe, own, &length) == 0) {
      route = {numeric(own), numeric(peer->ai_addr)};
    }
    ::close(probe);
  }
  ::freeaddrinfo(found);
  return route;
}

bool is_this_machine(const std::string& name) {
  if (name == "localhost" || name == own_host_name()) return true;
  const auto [own, peer] = route_to(name);
  return !own.empty() && (own == peer || is_loopback(peer));
}

/// Reads "HOST", "HOST:SLOTS" or "HOST slots=SLOTS". An IPv6 address stands in brackets.
Host parse_host(const std::string& entry) {
  std::istringstream words(entry);
  std::string name, slots = "1";
  words >> name;
  if (const std::size_t colon = name.rfind(':'); colon != name.npos && !name.ends_with(']')) {
    slots = name.substr(colon + 1);
    name.resize(colon);
  }
  bool is_valid = name.find(':') == name.npos;
  if (name.starts_with('[') && name.ends_with(']')) {
    name = name.substr(1, name.size() - 2);
    is_valid = true;
  }
  for (std::string word; words >> word;) {
    if (word.starts_with("slots=")) {
      slots = word.substr(word.find('=') + 1);
    } else if (!word.starts_with("max_slots=") && !word.starts_with("max-slots=")) {  // Open MPI's
      is_valid = false;
    }
  }
  Host host{name, -1};
  const char* const end = slots.data() + slots.size();
  if (!is_valid || name.empty() || name.starts_with('-') ||
      std::from_chars(slots.data(), end, host.ranks).ptr != end || host.ranks < 0) {
    throw std::invalid_argument("'" + entry + "' is neither HOST:SLOTS nor 'HOST slots=SLOTS'");
  }
  return host;
}

std::vector<Host> read_hosts(const std::string& list, const std::string& file) {
  std::vector<Host> hosts;
  std::istringstream entries(list);
  for (std::string entry; std::getline(entries, entry, ',');) hosts.push_back(parse_host(entry));
  if (file.empty()) return hosts;
  std::ifstream lines(file);
  if (!lines) throw std::invalid_argument("cannot read the hostfile " + file);
  for (std::string line; std::getline(lines, line);) {
    line.resize(std::min(line.find_first_of("#\r"), line.size()));
    if (line.find_first_not_of(" \t") != line.npos) hosts.push_back(parse_host(line));
  }
  return hosts;
}

}  // namespace

std::vector<Host> assign_ranks(const std::string& list, const std::string& file, int ranks) {
  std::vector<Host> hosts;
  int left = ranks;
  for (Host host : read_hosts(list, file)) {
    host.ranks = std::min(host.ranks, left);
    left -= host.ranks;
    if (host.ranks == 0) continue;
    host.is_local = is_this_machine(host.name);
    const auto same = std::ranges::find_if(hosts, [&](const Host& known) {
      return known.name == host.name || (known.is_local && host.is_local);
    });
    if (same == hosts.end()) {
      hosts.push_back(host);
    } else {
      same->ranks += host.ranks;
    }
  }
  if (left == 0) return hosts;
  throw std::invalid_argument(
      "the job has " + std::to_string(ranks) + " ranks, but its hosts have " + "slots for " +
      std::to_string(ranks - left) + ". Give each host its number, as in a:4,b:4");
}

std::string own_address_towards(const std::string& host) {
  return route_to(host).first;
}

std::string address_of_interface(const std::string& name) {
  ifaddrs* all = nullptr;
  std::string address;
  if (::getifaddrs(&all) != 0) all = nullptr;
  for (const ifaddrs* entry = all; entry && address.empty(); entry = entry->ifa_next) {
    const int family = entry->ifa_addr ? entry->ifa_addr->sa_family : AF_UNSPEC;
    if (entry->ifa_name == name && (family == AF_INET || family == AF_INET6))
      address = numeric(entry->ifa_addr);
  }
  ::freeifaddrs(all);
  if (address.empty()) throw std::runtime_error("no network interface " + name + " has an address");
  return address;
}

bool is_loopback(const std::string& address) {
  return address.starts_with("127.") || address == "::1";
}

std::string own_host_name() {
  std::array<char, 256> name{};
  ::gethostname(name.data(), name.size() - 1);
  return name.data();
}

}  // namespace tersum::tools
