#include "src/parameters/bulk.hpp"

#include <fcntl.h>

#include <utility>

#include <boost/asio/post.hpp>

namespace tersum::parameters {

struct Bulk::Transfer final : transport::Request {
  void on_complete(const Status& status, std::size_t bytes) override {
    is_over = true;
    if (owner->is_closed_) return;
    if (!status.is_ok()) return owner->fail(status);
    if (done == nullptr) return;
    if (bytes != expected) return owner->fail({Code::Protocol, "a load of the wrong size"});
    *done = owner->has_news_ = true;
  }

  Bulk* owner = nullptr;
  transport::control::Body load;  ///< of a send
  bool* done = nullptr;           ///< of a receive
  std::size_t expected = 0;
  bool is_over = false;
};

Bulk::Bulk(boost::asio::io_context& context, const transport::SocketOptions& options,
           Sockets sockets, bool is_server)
    : context_(context), wakeup_(context) {
  namespace control = transport::control;
  const auto key_of = [&](const char* direction) {
    return control::hmac_sha256(control::join_key(options.secret, options.job),
                                {control::as_bytes(direction), sockets.name});
  };
  transport::SocketPair pair{std::move(sockets.up), std::move(sockets.down), key_of(kBulkUp),
                             key_of(kBulkDown)};
  if (!is_server) {
    std::swap(pair.in, pair.out);
    std::swap(pair.in_key, pair.out_key);
  }
  options.settings.tcp.apply(pair.in.get());
  options.settings.tcp.apply(pair.out.get());
  transport_ = transport::make_socket_transport(options, std::move(pair), *this);
  wakeup_.assign(::fcntl(transport_->descriptor(), F_DUPFD_CLOEXEC, 0));
}

Bulk::~Bulk() {
  close();
}

void Bulk::start(std::function<void()> on_news, std::function<void(const Status&)> on_failure) {
  on_news_ = std::move(on_news);
  on_failure_ = std::move(on_failure);
  move_soon();
}

void Bulk::send(transport::control::Body load) {
  if (is_closed_) return;
  Transfer& transfer = transfers_.emplace_back();
  transfer.owner = this;
  transfer.load = std::move(load);
  transport_->post_send(1, {{.operation = sent_++}},
                        {transfer.load.bytes.data(), transfer.load.bytes.size()}, transfer);
  move_soon();
}

void Bulk::receive(std::span<std::byte> room, bool& done) {
  if (is_closed_) return;
  Transfer& transfer = transfers_.emplace_back();
  transfer.owner = this;
  transfer.done = &done;
  transfer.expected = room.size();
  transport_->post_receive(1, {.operation = received_++}, {room.data(), room.size()}, transfer);
  move_soon();
}

void Bulk::fail(const Status& why) {
  if (!failure_.is_ok()) return;
  failure_ = why.code() == Code::PeerLost ? Status(Code::PeerLost, "connection closed") : why;
}

void Bulk::move_soon() {
  if (std::exchange(is_posted_, true)) return;
  boost::asio::post(context_, transport::control::while_alive(shared_from_this(), [](Bulk& self) {
                      self.is_posted_ = false;
                      self.move();
                    }));
}

void Bulk::move() {
  if (is_closed_) return;
  const bool has_moved = transport_->progress();
  while (!transfers_.empty() && transfers_.front().is_over) transfers_.pop_front();
  if (std::exchange(has_news_, false)) on_news_();
  if (is_closed_) return;
  if (!failure_.is_ok()) return on_failure_(failure_);
  if (has_moved || !transport_->arm()) return move_soon();
  if (std::exchange(is_waiting_, true)) return;
  wakeup_.async_wait(
      boost::asio::posix::stream_descriptor::wait_read,
      transport::control::while_alive(shared_from_this(), [](Bulk& self, const auto& /*error*/) {
        self.is_waiting_ = false;
        self.move();
      }));
}

void Bulk::close() noexcept {
  if (std::exchange(is_closed_, true)) return;
  boost::system::error_code ignored;
  (void)wakeup_.close(ignored);
  transport_->close(std::chrono::milliseconds(0));
}

}  // namespace tersum::parameters
