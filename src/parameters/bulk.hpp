// The bulk data between a worker and a server. It takes the socket transport, like that of ranks, over
// two connections that the worker has opened.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <list>
#include <memory>
#include <span>
#include <string>

#include <boost/asio/io_context.hpp>
#include <boost/asio/posix/stream_descriptor.hpp>

#include "transport/control/link.hpp"
#include "transport/sockets/socket_transport.hpp"

namespace tersum::parameters {

/// What a worker gives as its host id when it opens one of these connections. Its address, there and
/// on its control connection, is one random name for all three.
inline constexpr const char* kBulkUp = "bulk data to the server";
inline constexpr const char* kBulkDown = "bulk data to the worker";

/// All calls on the io_context's thread.
class Bulk : public std::enable_shared_from_this<Bulk>, private transport::Listener {
 public:
  struct Sockets {
    transport::Descriptor up, down;
    transport::control::Bytes name;
  };

  Bulk(boost::asio::io_context& context, const transport::SocketOptions& options, Sockets sockets,
       bool is_server);
  ~Bulk() override;
  Bulk(const Bulk&) = delete;
  Bulk& operator=(const Bulk&) = delete;

  /// `on_news`: a receive is done. `on_failure`: nothing more will move. Neither is called from
  /// inside send() or receive().
  void start(std::function<void()> on_news, std::function<void(const Status&)> on_failure);

  /// Loads meet receives in their order.
  void send(transport::control::Body load);
  /// Into `room`, which stays until `done` is true or close() was called.
  void receive(std::span<std::byte> room, bool& done);

  /// No more calls to the owner.
  void close() noexcept;

 private:
  struct Transfer;

  Verdict on_arrival(int, const transport::Envelope&, std::size_t) override {
    return Verdict::Keep;
  }
  void on_peer_failure(int /*peer*/, const Status& status) override { fail(status); }
  void fail(const Status& why);
  void move_soon();
  void move();

  boost::asio::io_context& context_;
  std::list<Transfer> transfers_;
  std::unique_ptr<transport::Transport> transport_;
  boost::asio::posix::stream_descriptor wakeup_;
  std::function<void()> on_news_;
  std::function<void(const Status&)> on_failure_;
  Status failure_;
  std::uint64_t sent_ = 0, received_ = 0;
  bool has_news_ = false, is_posted_ = false, is_waiting_ = false, is_closed_ = false;
};

}  // namespace tersum::parameters
