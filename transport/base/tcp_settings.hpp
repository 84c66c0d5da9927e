// What a network asks of TCP sockets: the ports that a firewall lets through, keepalive for
// gateways, a traffic class.
#pragma once

#include <chrono>
#include <cstdint>
#include <optional>
#include <string>

#include <boost/asio/ip/address.hpp>

#include "transport/base/descriptor.hpp"
#include "transport/base/link_speed.hpp"

namespace tersum::transport {

/// Ports to listen at, from `first` to `last`. The default leaves the choice to the kernel.
struct PortRange {
  std::uint16_t first = 0;
  std::uint16_t last = 0;
  bool is_required = false;  ///< false: if all are taken, any other port will do

  int count() const noexcept { return first == 0 ? 0 : last - first + 1; }
};

/// Reads "29500-29599" or "29500"; empty: any port. Error InvalidArgument.
PortRange parse_port_range(const std::string& text);

/// The 99 ports after `port`, which firewalls often open together with it. Not required.
PortRange ports_after(std::uint16_t port);

/// Listens at `address`, or at all addresses of both IP versions. Takes the highest free port,
/// because other jobs count their launchers' ports upwards. Throws Error System.
Descriptor listen_in(const std::optional<boost::asio::ip::address>& address,
                     const PortRange& ports);

struct TcpSettings {
  std::chrono::seconds keepalive{0};  ///< between probes of an idle connection; 0: none
  int traffic_class = 0;              ///< IPv4's TOS byte, IPv6's traffic class

  void apply(int socket) const noexcept;
};

/// What the kernel has measured of a connection.
LinkSpeed speed_of(int socket) noexcept;

/// True if both ends of the connection have the same address.
bool stays_on_this_host(int socket) noexcept;

}  // namespace tersum::transport
