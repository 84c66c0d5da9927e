// Where others come in: whoever connects is greeted, and heard if it proves to know the job's secret.
#pragma once

#include <chrono>
#include <functional>
#include <list>
#include <memory>
#include <string>
#include <vector>

#include <boost/asio/io_context.hpp>
#include <boost/asio/ip/tcp.hpp>
#include <boost/asio/steady_timer.hpp>

#include "transport/control/control.hpp"
#include "transport/control/link.hpp"

namespace tersum::transport::control {

/// Listens at request.root_host, on the first of its ports that is free. Strangers (wrong secret,
/// garbage, silence) are turned away and change nothing. Without a secret, so are this host's other
/// users. All calls on the io_context's thread.
class Door : public std::enable_shared_from_this<Door> {
 public:
  using Clock = std::chrono::steady_clock;

  /// Who has connected.
  struct Guest {
    std::shared_ptr<Link> link;
    Nonce nonce;
    Clock::time_point since = Clock::now();
    bool is_other_user = false;  ///< only a door without a secret asks
    int rank = -1;  ///< set by the door's owner: this one may stay
  };
  using GuestPtr = std::shared_ptr<Guest>;

  /// What the door's owner hears, until close(). Hold no strong reference to the door.
  struct Owner {
    /// The guest knows the secret, and its link is sealed. Let it in, or turn it away.
    std::function<void(const GuestPtr&, Hello)> on_hello;
    /// A guest that may stay has gone.
    std::function<void(const GuestPtr&, const Status& why)> on_end;
    /// Somebody who claims to be `rank` was refused. May be empty.
    std::function<void(int rank, Refusal)> on_refusal = {};
  };

  /// `request` outlives the door.
  Door(boost::asio::io_context& context, const JoinRequest& request, Owner owner);

  /// Error System if no port is free or the address is not this host's.
  void open();
  /// No more calls to the owner. Those who are in stay.
  void close() noexcept;

  std::uint16_t port() const noexcept { return port_; }
  /// Whether open() has failed because other programs listen at all ports.
  bool is_taken() const noexcept { return is_taken_; }
  /// Why the last connection could not be accepted; empty: all could.
  const std::string& accept_error() const noexcept { return accept_error_; }

  /// Everybody, oldest first.
  const std::list<GuestPtr>& guests() const noexcept { return guests_; }
  /// Tells the guest why it may not stay.
  void turn_away(const GuestPtr& guest, const Status& verdict);
  /// The guest's link belongs to somebody else now.
  void hand_over(const GuestPtr& guest) { guests_.remove(GuestPtr(guest)); }

 private:
  /// A handler for as long as the door is open.
  template <class Action>
  auto while_open(Action action) {
    return while_alive(shared_from_this(), [action](Door& self, auto&&... news) {
      if (!self.closed_) action(self, std::forward<decltype(news)>(news)...);
    });
  }
  std::vector<boost::asio::ip::address> own_addresses() const;
  bool try_listen(const boost::asio::ip::tcp::endpoint& endpoint, boost::system::error_code& error);
  void begin_accepting();
  void accept();
  void on_accept(boost::asio::ip::tcp::socket socket);
  void on_frame(const GuestPtr& guest, FrameType type, ByteView body);
  void on_end(const GuestPtr& guest, const Status& why);
  void refuse(const GuestPtr& guest, Refusal refusal, int rank = -1);
  void forget(const GuestPtr& guest);
  void expire_later();

  boost::asio::io_context& context_;
  const JoinRequest& request_;
  const Owner owner_;
  const Bytes key_;
  boost::asio::ip::tcp::acceptor acceptor_;
  std::optional<NotForChildren> not_for_children_;
  boost::asio::steady_timer accept_pause_, expiry_;
  bool expires_ = false;
  std::uint16_t port_ = 0;
  std::list<GuestPtr> guests_;
  std::string accept_error_;
  bool closed_ = false, is_taken_ = false;
};

}  // namespace tersum::transport::control
