#include "transport/control/ticket.hpp"

#include <algorithm>
#include <cstring>
#include <map>
#include <mutex>
#include <tuple>

#include "transport/base/hmac.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/launch.hpp"

namespace tersum::transport {
namespace {

struct Listeners {
  std::mutex mutex;
  std::map<std::uint16_t, Descriptor> open;  // by port
};
Listeners& listeners() {
  static auto* const instance = new Listeners;  // static objects of the program may still connect
  return *instance;
}

constexpr std::size_t kLongestTicket = 127, kSecretBytes = 16;

std::string random_secret() {
  const control::Nonce random = control::random_nonce();
  return control::hex_of(std::span(random).first(kSecretBytes));
}

}  // namespace

std::uint64_t Ticket::run() const {
  const control::Digest digest =
      control::hmac_sha256(control::as_bytes(secret), {control::as_bytes("tersum run")});
  std::uint64_t number = 0;
  std::memcpy(&number, digest.data(), sizeof(number));
  return number | 1;
}

std::string open_ticket(const TicketOptions& options) {
  const bool stays_here = options.is_one_host && options.interface.empty();
  std::vector<boost::asio::ip::address> addresses{boost::asio::ip::address_v4::loopback()};
  if (!stays_here) {
    addresses = control::offered_addresses(
        options.interface, options.known_host.empty()
                               ? std::nullopt
                               : control::address_on_the_way_to(options.known_host));
  }
  const bool everywhere = !stays_here && options.interface.empty();
  const bool is_local = addresses.front().is_loopback() && !everywhere;
  Descriptor socket = listen_in(everywhere ? std::nullopt : std::optional(addresses.front()),
                                is_local ? PortRange() : options.ports);
  const std::uint16_t port = local_endpoint(socket.get()).port();
  const std::string end = ":" + std::to_string(port) + "/" + random_secret();
  std::string hosts;
  const auto add = [&](const std::string& host) {
    const bool is_v6 = host.find(':') != std::string::npos;
    const std::string part = (hosts.empty() ? "" : ",") + (is_v6 ? "[" + host + "]" : host);
    if (hosts.size() + part.size() + end.size() <= kLongestTicket) hosts += part;
  };
  if (!options.advertised.empty() && !is_local) {
    add(options.advertised);
    if (hosts.empty())
      refuse_launch("TERSUM_ADVERTISE_ADDRESS is too long for a ticket: give an IP address");
  }
  for (const auto& address : addresses) add(address.to_string());
  Listeners& all = listeners();
  const std::lock_guard lock(all.mutex);
  all.open[port] = std::move(socket);
  return hosts + end;
}

Ticket read_ticket(const std::string& text) {
  const std::size_t end = text.find('/'), colon = text.rfind(':', end);
  if (end == std::string::npos || end + 1 == text.size() || colon == std::string::npos)
    refuse_launch("TERSUM_TICKET is not what make_ticket() gives: host:port/secret");
  Ticket ticket;
  ticket.secret = text.substr(end + 1);
  const std::string port = text.substr(colon, end - colon);
  for (std::size_t begin = 0; begin <= colon;) {
    const std::size_t comma = std::min(text.find(',', begin), colon);
    std::tie(ticket.hosts.emplace_back(), ticket.port) =
        parse_endpoint(text.substr(begin, comma - begin) + port);
    begin = comma + 1;
  }
  return ticket;
}

Descriptor take_listener(std::uint16_t port) noexcept {
  Listeners& all = listeners();
  const std::lock_guard lock(all.mutex);
  const auto found = all.open.extract(port);
  return found.empty() ? Descriptor() : std::move(found.mapped());
}

}  // namespace tersum::transport
