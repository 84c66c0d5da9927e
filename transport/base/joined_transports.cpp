#include "transport/base/joined_transports.hpp"

#include <sys/epoll.h>

#include <algorithm>
#include <cerrno>
#include <cstring>

namespace tersum::transport {

JoinedTransports::JoinedTransports(std::vector<std::unique_ptr<Transport>> parts)
    : parts_(std::move(parts)), epoll_(::epoll_create1(EPOLL_CLOEXEC)) {
  for (const auto& part : parts_) {
    epoll_event event{};
    event.events = EPOLLIN;
    if (!epoll_ || ::epoll_ctl(epoll_.get(), EPOLL_CTL_ADD, part->descriptor(), &event) != 0)
      throw Error(Code::System, "cannot watch the transport '" + std::string(part->name()) +
                                    "': " + std::strerror(errno));
  }
}

// A part that is made of others notes its own choice after ours, so cancel() goes straight there.

void JoinedTransports::post_send(int peer, const Envelope& envelope, ConstBuffer buffer,
                                 Request& request) {
  Transport& to = carrier(peer, envelope.key);
  RequestAccess::carrier(request) = &to;
  to.post_send(peer, envelope, buffer, request);
}

void JoinedTransports::post_receive(int peer, const Key& key, Buffer buffer, Request& request) {
  Transport& from = carrier(peer, key);
  RequestAccess::carrier(request) = &from;
  from.post_receive(peer, key, buffer, request);
}

void JoinedTransports::cancel(Request& request) {
  if (Transport* part = RequestAccess::carrier(request)) part->cancel(request);
}

void JoinedTransports::drop(std::uint32_t communicator, std::uint64_t operation) {
  for (const auto& part : parts_) part->drop(communicator, operation);
}

bool JoinedTransports::progress() {
  bool any = false;
  for (const auto& part : parts_) any |= part->progress();
  return any;
}

int JoinedTransports::descriptor() const {
  return parts_.size() == 1 ? parts_.front()->descriptor() : epoll_.get();
}

bool JoinedTransports::arm() {
  return std::all_of(parts_.rbegin(), parts_.rend(), [](const auto& part) { return part->arm(); });
}

void JoinedTransports::close(std::chrono::milliseconds deadline) noexcept {
  using Clock = std::chrono::steady_clock;
  const auto began = Clock::now();
  for (const auto& part : parts_) {
    const auto spent = std::chrono::floor<std::chrono::milliseconds>(Clock::now() - began);
    part->close(std::max(deadline - spent, std::chrono::milliseconds(0)));
  }
}

}  // namespace tersum::transport
