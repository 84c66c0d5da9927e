// Addresses of this machine's network interfaces, and of hosts.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include <boost/asio/ip/address.hpp>
#include <boost/asio/ip/tcp.hpp>

namespace tersum::transport::control {

struct OwnAddress {
  std::string interface;
  boost::asio::ip::address address;
  bool is_up = false;
  bool is_loopback = false;  ///< of the interface
};

/// Returns the IPv4 and IPv6 addresses of all interfaces, in the kernel's order. Error System.
std::vector<OwnAddress> own_addresses();

/// All addresses of `interface`, IPv4 first, link-local last. Error InvalidArgument if there is no such interface or
/// it has none; the message lists those that exist.
std::vector<boost::asio::ip::address> interface_addresses(const std::string& interface);

/// The endpoints that `host` (a name, an IPv4 or an IPv6 address) stands for, in the resolver's
/// order. Blocks while a name is looked up. Error System names the host.
std::vector<boost::asio::ip::tcp::endpoint> resolve(const std::string& host, std::uint16_t port);

/// Where other hosts can reach `host`, as far as its name tells. On the host itself the name may
/// stand for a loopback address (127.0.1.1 in /etc/hosts): that is left out, so there may be none.
/// A loopback address given as such, or "localhost", stays: all ranks are on one host then.
std::vector<boost::asio::ip::address> shared_addresses(const std::string& host);

/// This machine's address on the default route; without one, that of the first interface that is up
/// and no loopback; a loopback address if there is none.
boost::asio::ip::address outer_address();

/// Returns the index of the entry by which `list` chooses an interface, or nothing if it does not.
/// The list has the syntax of NCCL_SOCKET_IFNAME: prefixes of names, separated by commas. After a
/// leading '=' they are whole names. A leading '^' chooses all others, with the index 0. If a
/// `port` is given, as for NCCL_IB_HCA, an entry such as "mlx5_0:2" stands for only that port.
std::optional<std::size_t> place_in(std::string_view list, std::string_view interface,
                                    std::optional<long> port = {});

/// The addresses at which other hosts may reach this one, the most promising first: those that the
/// lists in `wanted` choose, `preferred`, that on the default route, those of network cards, those
/// of containers' bridges. With an `interface`, one address of it. A loopback address only if there
/// is no other.
std::vector<boost::asio::ip::address> offered_addresses(
    const std::string& interface, const std::optional<boost::asio::ip::address>& preferred,
    const std::vector<std::string>& wanted = {});

/// This machine's address on the way to `host`; none if there is no way, or the name is not known.
std::optional<boost::asio::ip::address> address_on_the_way_to(const std::string& host);

/// True for "localhost" and for loopback addresses, but not for other names that stand for one.
bool is_loopback_host(const std::string& host);

/// The interface that has this address, or "".
std::string interface_with(const boost::asio::ip::address& wanted);

/// "host:port", "[v6]:port".
std::string endpoint_text(const std::string& host, std::uint16_t port);

}  // namespace tersum::transport::control
