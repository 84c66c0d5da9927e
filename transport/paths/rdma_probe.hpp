// Which hosts answer over InfiniBand or RoCE. Having a port is not enough: two hosts may be on
// different fabrics. So hosts send each other a message, by a transport that serves nothing else.
#pragma once

#include <deque>
#include <memory>
#include <vector>

#include <boost/asio/io_context.hpp>
#include <boost/asio/steady_timer.hpp>

#include "transport/base/hmac.hpp"
#include "transport/base/transport.hpp"

namespace tersum::transport {

class RdmaProbe : public std::enable_shared_from_this<RdmaProbe>, private Listener {
 public:
  RdmaProbe(boost::asio::io_context& context, std::unique_ptr<Transport> transport)
      : context_(context), timer_(context), transport_(std::move(transport)) {}
  ~RdmaProbe() override;
  RdmaProbe(const RdmaProbe&) = delete;
  RdmaProbe& operator=(const RdmaProbe&) = delete;

  control::Bytes address() const { return transport_->address(); }

  /// Sends to all hosts whose address is not empty. From now on it also answers them, while the
  /// io_context runs.
  void start(std::size_t own, const std::vector<control::Bytes>& addresses);

  /// By host: its message has come. Runs the io_context until all have, for some seconds at most.
  std::vector<bool> wait();

 private:
  struct Ping final : Request {
    void on_complete(const Status&, std::size_t) override {}
  };

  Verdict on_arrival(int peer, const Envelope& envelope, std::size_t bytes) override;
  void on_peer_failure(int peer, const Status& status) override;
  void keep_going();

  boost::asio::io_context& context_;
  boost::asio::steady_timer timer_;
  std::deque<Ping> pings_;
  std::vector<bool> heard_, awaited_;
  std::chrono::steady_clock::time_point until_;
  std::unique_ptr<Transport> transport_;
};

}  // namespace tersum::transport
