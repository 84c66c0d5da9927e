#include "transport/emulated/emulated_transport.hpp"

#include <sys/epoll.h>
#include <sys/timerfd.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <cstring>

#include "transport/emulated/emulated_transport_impl.hpp"

namespace tersum::transport {

namespace {

std::size_t bytes_in(const EmulatedLink& link, std::chrono::nanoseconds time) {
  const double bytes = link.bytes_per_second * static_cast<double>(time.count()) / 1e9;
  return bytes < 1e18 ? static_cast<std::size_t>(bytes) : std::size_t{1} << 60;
}

bool watch(int epoll, int descriptor) {
  epoll_event event{};
  event.events = EPOLLIN;
  return ::epoll_ctl(epoll, EPOLL_CTL_ADD, descriptor, &event) == 0;
}

}  // namespace

std::unique_ptr<Transport> make_emulated_transport(std::unique_ptr<Transport> carrier,
                                                   const EmulatedLink& link) {
  return std::make_unique<EmulatedTransport>(std::move(carrier), link);
}

EmulatedTransport::EmulatedTransport(std::unique_ptr<Transport> carrier, const EmulatedLink& link)
    : link_(link),
      window_(4 * kPiece + bytes_in(link, 2 * link.delay + kQueue)),
      epoll_(::epoll_create1(EPOLL_CLOEXEC)),
      timer_(::timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC)),
      carrier_(std::move(carrier)) {
  if (!epoll_ || !timer_ || !watch(epoll_.get(), timer_.get())) {
    throw Error(Code::System, std::string("cannot make a timer: ") + std::strerror(errno));
  }
}

BasicTransport::Peers EmulatedTransport::meet(
    int rank, const std::vector<std::vector<std::byte>>& addresses) {
  Peers peers;
  std::vector<std::vector<std::byte>> carriers;
  for (const auto& address : addresses) {
    const auto magic = control::view_of(kMagic);
    const auto [known, rest] = std::ranges::mismatch(magic, address);
    if (known != magic.end() && !address.empty())
      refuse_address(static_cast<int>(peers.size()), address);
    carriers.emplace_back(rest, address.end());
    peers.push_back(std::make_unique<Peer>());
  }
  carrier_->connect(rank, carriers, *this);
  if (!watch(epoll_.get(), carrier_->descriptor())) {
    throw Error(Code::System, std::string("cannot watch the transport '") +
                                  std::string(carrier_->name()) + "': " + std::strerror(errno));
  }
  return peers;
}

LinkSpeed EmulatedTransport::speed(int /*peer*/) {
  return {2 * std::chrono::duration<double>(link_.delay).count(),
          std::isinf(link_.bytes_per_second) ? 0 : link_.bytes_per_second};
}

std::string EmulatedTransport::route(int peer) {
  const std::string route = carrier_->route(peer);
  return route.empty() ? route : route + ", emulated";
}

bool EmulatedTransport::move_on() {
  bool any = carrier_->progress();
  any |= hear();
  any |= progress_self();
  any |= speak();
  return bury_broken() || any;
}

bool EmulatedTransport::arm() {
  if (!settled() || !carrier_->arm()) return false;
  Time next = Time::max();
  if (!turns_.empty()) next = std::max(out_free_, turns_.front().since) - kAhead / 2;
  if (const Peer* first = first_in_line()) next = std::min(next, first->line.front()->due);
  if (next <= Clock::now()) return false;
  if (next == timer_at_) return true;
  timer_at_ = next;
  itimerspec when{};
  if (next != Time::max()) {
    const auto since = next.time_since_epoch();
    const auto seconds = std::chrono::floor<std::chrono::seconds>(since);
    when.it_value.tv_sec = seconds.count();
    when.it_value.tv_nsec = std::chrono::nanoseconds(since - seconds).count();
  }
  return ::timerfd_settime(timer_.get(), TFD_TIMER_ABSTIME, &when, nullptr) == 0;
}

/// The message is over. Its request completes when the carrier is done with the buffer.
void EmulatedTransport::end(Transfer& transfer, const Status& status) {
  if (transfer.waits) {
    std::erase_if(turns_, [&](const Turn& turn) { return turn.transfer == &transfer; });
  }
  transfer.end = status;
  settle(transfer);
}

void EmulatedTransport::settle(Transfer& transfer) {
  if (!transfer.end || transfer.touched > 0) return;
  completions_.push(*transfer.request, *transfer.end, transfer.end->is_ok() ? transfer.bytes : 0);
  transfers_.give(transfer);
}

void EmulatedTransport::withdraw(Operation& operation, const Status& cause) {
  auto& transfer = static_cast<Transfer&>(operation);
  if (transfer.end) return;  // soon
  Peer& other = peer(transfer.peer);
  const bool sent = transfer.kind == Operation::Kind::Send;
  (sent ? other.going : other.coming).erase(transfer.number);
  if (!sent) say(transfer.peer, Kind::Release, transfer.number);
  if (sent && transfer.offered) say(transfer.peer, Kind::Withdraw, transfer.number);
  end(transfer, cause);
}

/// Whoever waits for a peer has to hear of its death, even if it never sends.
void EmulatedTransport::expect(int rank) {
  Peer& from = peer(rank);
  if (std::exchange(from.watched, true)) return;
  carrier_->post_receive(rank, kNever, {}, from.watch);
}

void EmulatedTransport::part(int rank, const Status& cause, bool /*tell*/) {
  Peer& from = peer(rank);
  for (auto* transfers : {&from.going, &from.coming}) {
    for (const auto& [number, transfer] : std::exchange(*transfers, {})) end(*transfer, cause);
  }
  if (!closing()) carrier_->disconnect(rank, cause);
}

bool EmulatedTransport::busy() const {
  return std::ranges::any_of(all<Peer>(), [](const Peer& peer) {
    return peer.alive && !(peer.going.empty() && peer.coming.empty());
  });
}

/// The carrier says it.
void EmulatedTransport::say_goodbye(Time until) {
  for (const Peer& peer : all<Peer>()) {
    if (peer.alive && peer.rank != rank()) {
      part(peer.rank, {Code::Aborted, "the transport was closed"}, false);
    }
  }
  const auto left = std::chrono::ceil<std::chrono::milliseconds>(until - Clock::now());
  carrier_->close(std::max(left, std::chrono::milliseconds(0)));
}

}  // namespace tersum::transport
