// Where the ranks of a new job meet, as text that the program hands on.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "transport/base/descriptor.hpp"
#include "transport/base/tcp_settings.hpp"

namespace tersum::transport {

/// As text: "host,host,[v6]:port/secret".
struct Ticket {
  std::vector<std::string> hosts;  ///< addresses of rank 0, the most promising first
  std::uint16_t port = 0;
  std::string secret;

  /// Tells this job from others whose rank 0 answers at one of the addresses.
  std::uint64_t run() const;
};

struct TicketOptions {
  std::string interface;     ///< listen only there
  std::string advertised;    ///< a name or address that others should try first
  std::string known_host;    ///< a name or address that leads to this host, or near it
  bool is_one_host = false;  ///< all ranks are here: listen at the loopback address
  PortRange ports;
};

/// Listens at a free port, and returns the text for the other ranks, with as many of this host's
/// addresses as fit into 127 characters. Throws Error System, or InvalidArgument for the interface.
std::string open_ticket(const TicketOptions& options);

/// Error InvalidArgument if `text` is not of open_ticket().
Ticket read_ticket(const std::string& text);

/// What open_ticket() listens with at this port, in this process; once. Invalid if there is none.
Descriptor take_listener(std::uint16_t port) noexcept;

}  // namespace tersum::transport
