#include "transport/paths/relay.hpp"

#include <list>
#include <map>
#include <memory>
#include <optional>
#include <utility>

#include <boost/asio/read.hpp>
#include <boost/asio/steady_timer.hpp>
#include <boost/asio/write.hpp>

#include "transport/base/fork.hpp"
#include "transport/sockets/wire.hpp"

namespace tersum::transport {
namespace relay {
namespace {

using boost::asio::ip::tcp;
using boost::system::error_code;
using namespace std::chrono_literals;

constexpr auto kGreetingTime = 5s;
constexpr auto kAcceptPause = 10ms;  // when the process is out of descriptors
constexpr std::size_t kMostStrangers = 256;
constexpr std::size_t kSpeakerBytes = 256 << 10, kListenerBytes = 4 << 10;

/// A rank's connection to the relay.
struct End {
  explicit End(tcp::socket accepted)
      : socket(std::move(accepted)),
        not_for_children(std::in_place, socket.native_handle()),
        timer(socket.get_executor()) {}

  void close() {
    not_for_children.reset();
    error_code ignored;
    (void)socket.close(ignored);
  }

  tcp::socket socket;
  std::optional<NotForChildren> not_for_children;
  boost::asio::steady_timer timer;
  Challenge challenge;
  Hello hello;
  std::vector<std::byte> buffer;  ///< what it has said
};
using EndPtr = std::shared_ptr<End>;

/// Until `from` ends. The other side gets all bytes first, for the last ones are a good-bye.
void copy(const EndPtr& from, const EndPtr& to) {
  from->socket.async_read_some(
      boost::asio::buffer(from->buffer), [from, to](const error_code& ended, std::size_t bytes) {
        error_code ignored;
        if (ended)
          return static_cast<void>(to->socket.shutdown(tcp::socket::shutdown_send, ignored));
        boost::asio::async_write(to->socket, boost::asio::buffer(from->buffer, bytes),
                                 [from, to](const error_code& failed, std::size_t) {
                                   failed ? from->close() : copy(from, to);
                                 });
      });
}

class Relay : public std::enable_shared_from_this<Relay> {
 public:
  Relay(boost::asio::io_context& context, Descriptor listener, control::Bytes key,
        const TcpSettings& settings)
      : acceptor_(context),
        not_for_children_(listener.get()),
        pause_(context),
        key_(std::move(key)),
        settings_(settings) {
    const tcp protocol = local_endpoint(listener.get()).protocol();
    acceptor_.assign(protocol, listener.release());
  }

  void accept() {
    acceptor_.async_accept(
        [self = shared_from_this()](const error_code& error, tcp::socket socket) {
          if (!error) {
            self->greet(std::make_shared<End>(std::move(socket)));
            return self->accept();
          }
          self->pause_.expires_after(kAcceptPause);
          self->pause_.async_wait([self](const error_code&) { self->accept(); });
        });
  }

 private:
  void greet(const EndPtr& end) {
    error_code ignored;
    (void)end->socket.set_option(tcp::no_delay(true), ignored);
    settings_.apply(end->socket.native_handle());
    end->challenge.nonce = control::random_nonce();
    if (!write_small(end->socket.native_handle(), &end->challenge, sizeof(end->challenge))) return;
    if (strangers_.size() >= kMostStrangers) {
      strangers_.front()->close();
      strangers_.pop_front();
    }
    strangers_.push_back(end);
    end->timer.expires_after(kGreetingTime);
    end->timer.async_wait([end](const error_code& cancelled) {
      if (!cancelled) end->close();
    });
    boost::asio::async_read(end->socket, boost::asio::buffer(&end->hello, sizeof(end->hello)),
                            [self = shared_from_this(), end](const error_code& error, std::size_t) {
                              end->timer.cancel();
                              self->strangers_.remove(end);
                              if (!error) self->admit(end);
                            });
  }

  void admit(const EndPtr& end) {
    const Hello& hello = end->hello;
    if (!control::equal_in_constant_time(prove_to_relay(key_, end->challenge, hello),
                                         hello.proof)) {
      return;
    }
    auto& [speaker, listener] = waiting_[hello.nonce];
    (hello.magic == Hello::kMagic ? speaker : listener) = end;
    if (!speaker || !listener) return;
    speaker->buffer.resize(kSpeakerBytes);
    listener->buffer.resize(kListenerBytes);  // it only greets
    const Welcome joined;
    for (const EndPtr& one : {speaker, listener}) {
      (void)write_small(one->socket.native_handle(), &joined, sizeof(joined));
    }
    copy(speaker, listener);
    copy(listener, speaker);
    waiting_.erase(hello.nonce);
  }

  tcp::acceptor acceptor_;
  NotForChildren not_for_children_;
  boost::asio::steady_timer pause_;
  const control::Bytes key_;
  const TcpSettings settings_;
  std::list<EndPtr> strangers_;                                  // oldest first
  std::map<control::Nonce, std::pair<EndPtr, EndPtr>> waiting_;  // by relay_token()
};

}  // namespace
}  // namespace relay

void start_relay(boost::asio::io_context& context, Descriptor listener, control::Bytes key,
                 const TcpSettings& settings) {
  std::make_shared<relay::Relay>(context, std::move(listener), std::move(key), settings)->accept();
}

}  // namespace tersum::transport
