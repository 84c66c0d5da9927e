#include "transport/control/door.hpp"

#include <algorithm>
#include <functional>
#include <utility>

#include <boost/asio/ip/v6_only.hpp>

#include "transport/base/network_interfaces.hpp"
#include "transport/control/text.hpp"
#include "transport/control/ticket.hpp"
#include "transport/host/processes.hpp"

namespace tersum::transport::control {
namespace {

using boost::asio::ip::address;
using boost::asio::ip::tcp;
using boost::system::error_code;
using namespace std::chrono_literals;

constexpr auto kStrangerTimeout = 2s;
constexpr auto kExpiryInterval = 250ms;
constexpr std::size_t kStrangersBeyondSize = 256;
constexpr auto kAcceptPause = 10ms;  // when the process is out of descriptors

}  // namespace

Door::Door(boost::asio::io_context& context, const JoinRequest& request, Owner owner)
    : context_(context),
      request_(request),
      owner_(std::move(owner)),
      key_(join_key(request.secret, request.job)),
      acceptor_(context),
      accept_pause_(context),
      expiry_(context) {}

/// Where to listen: the first of these that works.
std::vector<address> Door::own_addresses() const {
  std::vector<address> found;
  try {
    found = shared_addresses(request_.root_host);
  } catch (const Error&) {
    if (!request_.root_may_be_forwarded) throw;
  }
  if (request_.interface.empty()) {
    if (found.empty() || request_.root_may_be_forwarded)
      found.insert(found.end(),
                   {boost::asio::ip::address_v6::any(), boost::asio::ip::address_v4::any()});
    return found;
  }
  // The interface decides among the host's addresses. A loopback address means a job on one host,
  // whatever carries its data. If the host's name stands for something in front of this machine,
  // only the interface tells where to listen.
  const auto own = interface_addresses(request_.interface);
  std::erase_if(found, [&](const address& a) {
    return !a.is_loopback() && std::ranges::find(own, a) == own.end();
  });
  return found.empty() ? own : found;
}

void Door::open() {
  port_ = request_.root_ports.front();
  if (Descriptor opened = take_listener(port_)) {
    const tcp protocol = local_endpoint(opened.get()).protocol();
    acceptor_.assign(protocol, opened.release());
    return begin_accepting();
  }
  const auto addresses = own_addresses();
  error_code error;
  for (const std::uint16_t port : request_.root_ports) {
    port_ = port;
    for (const address& own : addresses) {
      if (try_listen({own, port}, error)) return begin_accepting();
      if (error == boost::asio::error::address_in_use) break;
    }
    if (error != boost::asio::error::address_in_use) break;
  }
  const std::string root = root_text(request_);
  is_taken_ = error == boost::asio::error::address_in_use;
  if (is_taken_) {
    throw Error(Code::System, root + " is taken by another program: choose another port with " +
                                  request_.root_setting + " (" + error.message() + ")");
  }
  throw Error(Code::System, request_.root_name + " cannot listen at " + root + ": " +
                                error.message() + " (does " + request_.root_setting +
                                " name its host? is TERSUM_INTERFACE right? if a gateway forwards "
                                "that address, set TERSUM_ADVERTISE_ADDRESS to it)");
}

bool Door::try_listen(const tcp::endpoint& endpoint, error_code& error) {
  error_code ignored;
  acceptor_.close(ignored);
  acceptor_.open(endpoint.protocol(), error);
  if (!error) acceptor_.set_option(tcp::acceptor::reuse_address(true), error);
  if (!error && endpoint.address() == boost::asio::ip::address_v6::any()) {
    acceptor_.set_option(boost::asio::ip::v6_only(false), error);
  }
  if (!error) acceptor_.bind(endpoint, error);
  if (!error) acceptor_.listen(tcp::acceptor::max_listen_connections, error);
  if (!error) port_ = acceptor_.local_endpoint(error).port();
  return !error;
}

void Door::begin_accepting() {
  not_for_children_.emplace(acceptor_.native_handle());
  accept();
}

void Door::accept() {
  acceptor_.async_accept(while_open([](Door& self, const error_code& error, tcp::socket socket) {
    if (error == boost::asio::error::operation_aborted) return;
    if (!error) {
      self.on_accept(std::move(socket));
      return self.accept();
    }
    // Out of descriptors, most likely: the oldest stranger makes room.
    self.accept_error_ = error.message();
    if (!self.guests_.empty() && self.guests_.front()->rank < 0) {
      self.forget(self.guests_.front());
    }
    self.accept_pause_.expires_after(kAcceptPause);
    self.accept_pause_.async_wait(
        self.while_open([](Door& waiting, const error_code&) { waiting.accept(); }));
  }));
}

void Door::on_accept(tcp::socket socket) {
  if (guests_.size() >= static_cast<std::size_t>(request_.size) + kStrangersBeyondSize) {
    // A rank answers within a round trip, so whoever has been silent longest is none.
    const auto oldest =
        std::ranges::find_if(guests_, [](const auto& guest) { return guest->rank < 0; });
    if (oldest != guests_.end()) forget(*oldest);
  }
  auto guest = std::make_shared<Guest>();
  guest->is_other_user = request_.secret.empty() && leads_to_another_user(socket.native_handle());
  guest->link = std::make_shared<Link>(std::move(socket), kHelloCap);
  guest->nonce = random_nonce();
  guests_.push_back(guest);
  expire_later();
  const auto heard = [&](auto then) {
    return while_alive(shared_from_this(),
                       [then, of = std::weak_ptr(guest)](Door& self, const auto&... news) {
                         if (const auto from = of.lock()) std::invoke(then, self, from, news...);
                       });
  };
  guest->link->read(heard(&Door::on_frame), heard(&Door::on_end));
  Greeting greeting;
  greeting.nonce = guest->nonce;
  greeting.run = request_.run;
  greeting.run_name = request_.run_name;
  guest->link->send(FrameType::Greeting, encode(greeting));
}

void Door::on_frame(const GuestPtr& guest, FrameType type, ByteView body) {
  if (guest->rank >= 0 || type != FrameType::Hello) {
    throw Error(Code::Protocol, "an unexpected control message before the join was complete");
  }
  Hello hello;
  try {
    hello = decode_hello(body);
  } catch (const Error&) {
    return refuse(guest, Refusal::Malformed);
  }
  if (hello.version != kProtocolVersion) return refuse(guest, Refusal::Version);
  if (hello.job != request_.job) return refuse(guest, Refusal::Job, hello.rank);
  if (!is_authentic(body, key_, guest->nonce)) return refuse(guest, Refusal::Secret, hello.rank);
  if (guest->is_other_user) return refuse(guest, Refusal::User, hello.rank);
  guest->link->seal(session_key(key_, guest->nonce, hello.nonce), true);
  if (!closed_) owner_.on_hello(guest, std::move(hello));
}

void Door::refuse(const GuestPtr& guest, Refusal refusal, int rank) {
  if (owner_.on_refusal && !closed_) owner_.on_refusal(rank, refusal);
  guest->link->send(FrameType::Refused, encode(refusal));
  guest->link->close_after_flush();
}

void Door::turn_away(const GuestPtr& guest, const Status& verdict) {
  guest->link->send(FrameType::Verdict, encode(verdict));
  guest->link->close_after_flush();
}

void Door::on_end(const GuestPtr& guest, const Status& why) {
  if (guest->rank >= 0 && !closed_) owner_.on_end(guest, why);
  forget(guest);
}

void Door::forget(const GuestPtr& guest) {
  const GuestPtr keep = guest;  // may be the list's own
  keep->link->close();
  guests_.remove(keep);
}

/// Whoever has been silent for too long goes.
void Door::expire_later() {
  if (std::exchange(expires_, true)) return;
  expiry_.expires_after(kExpiryInterval);
  expiry_.async_wait(while_open([](Door& self, const error_code&) {
    self.expires_ = false;
    const auto now = Clock::now();
    for (auto it = self.guests_.begin(); it != self.guests_.end();) {
      const GuestPtr guest = *it++;
      if (guest->rank >= 0) continue;
      now - guest->since > kStrangerTimeout ? self.forget(guest) : self.expire_later();
    }
  }));
}

void Door::close() noexcept {
  closed_ = true;
  error_code ignored;
  not_for_children_.reset();
  acceptor_.close(ignored);
  accept_pause_.cancel();
  expiry_.cancel();
}

}  // namespace tersum::transport::control
