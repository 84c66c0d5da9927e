#include "src/device/gradients/host_peers.hpp"

#include <utility>

#include "src/session/session.hpp"

namespace tersum::runtime {

HostPeers::HostPeers(Session& session, std::shared_ptr<Group> group)
    : session_(session), group_(std::move(group)), device_(gpu::current_device()) {}

void HostPeers::connect() {
  const gpu::DeviceGuard guard(device_);
  std::shared_ptr<PeerLinks> former;
  session_.run_on_engine([&] {
    turns_.abort();
    ended_meanwhile_ = false;
    former = std::exchange(links_, nullptr);
  });
  former.reset();  // given back first: it may be what comes again
  auto links = take_peer_links(session_, group_, LinkUse::Slices);
  links->open_compressed(session_, group_);
  session_.run_on_engine([&] {
    links_ = std::move(links);
    if (ended_meanwhile_)
      links_->peers.abort();
    else
      turns_.reset();
  });
}

void HostPeers::abort() noexcept {
  turns_.abort();
  ended_meanwhile_ = true;
  if (links_) links_->peers.abort();
}

void HostPeers::follow_timeout() noexcept {
  links_->peers.set_timeout(session_.timeout_of(*group_));
}

Task<> HostPeers::end_turn(DeviceSlice& slice) {
  ExchangeDevice& device = slice.device();
  StreamEvent done(device.engine(), device_, slice.stream());
  turns_.pass();
  co_await done.in(slice.operation());
  if (const Status status = peers().status(); !status.is_ok()) throw Error(status);
}

}  // namespace tersum::runtime
