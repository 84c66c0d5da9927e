// Probes over TCP: which address of a host answers, how far away it is, and how much the link
// holds. A probed port first says who it is, for private addresses recur at other sites and on
// containers' bridges.
#pragma once

#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include <boost/asio/io_context.hpp>
#include <boost/asio/ip/tcp.hpp>

#include "transport/base/fork.hpp"
#include "transport/base/tcp_settings.hpp"
#include "transport/paths/offer.hpp"

namespace tersum::transport {

/// Answers probes while its io_context runs.
class ProbedPort : public std::enable_shared_from_this<ProbedPort> {
 public:
  static std::shared_ptr<ProbedPort> open(boost::asio::io_context& context, Descriptor listener,
                                          const control::Nonce& identity);
  ProbedPort(boost::asio::io_context& context, const control::Nonce& identity)
      : acceptor_(context), identity_(identity) {}

  /// It answers no more, and the port is the caller's.
  Descriptor release();

 private:
  struct Prober;
  void accept();
  void hear(const std::shared_ptr<Prober>& prober);
  static void load(const std::shared_ptr<Prober>& prober);

  boost::asio::ip::tcp::acceptor acceptor_;
  std::optional<NotForChildren> not_for_children_;
  const control::Nonce identity_;
  std::list<std::shared_ptr<Prober>> probers_;  // oldest first
};

struct ProbeResult {
  Finding finding;
  std::string tried;  ///< "10.0.0.2:29599: Connection refused; ..."
};

/// Tries the addresses of each host in their order, until one answers. Null hosts are left out.
/// Runs `context`, for some seconds if a firewall drops the attempts.
std::vector<ProbeResult> probe_hosts(boost::asio::io_context& context,
                                     std::span<const HostOffer* const> hosts,
                                     const TcpSettings& settings);

/// The most bytes that came from `host` in one round trip, over kMostConnections connections.
/// Runs `context` for a dozen round trips.
double measure_bytes_in_flight(boost::asio::io_context& context, const HostOffer& host,
                               const Finding& finding, const TcpSettings& settings);

}  // namespace tersum::transport
