#include "transport/paths/rdma_probe.hpp"

#include <algorithm>

namespace tersum::transport {

RdmaProbe::~RdmaProbe() {
  transport_->close(std::chrono::milliseconds(100));
}

void RdmaProbe::start(std::size_t own, const std::vector<control::Bytes>& addresses) {
  heard_.assign(addresses.size(), false);
  awaited_ = heard_;
  try {
    transport_->connect(static_cast<int>(own), addresses, *this);
  } catch (const Error& error) {
    if (error.code() != Code::Mismatch) throw;
    return;  // the hosts' cards have no transport in common, as all of them see
  }
  for (std::size_t host = 0; host < addresses.size(); ++host) {
    if (host == own || addresses[host].empty()) continue;
    awaited_[host] = true;
    transport_->post_send(static_cast<int>(host), {}, {}, pings_.emplace_back());
  }
  until_ = std::chrono::steady_clock::now() + std::chrono::seconds(5);
  keep_going();
}

void RdmaProbe::keep_going() {
  while (transport_->progress()) {
  }
  timer_.expires_after(std::chrono::milliseconds(1));
  timer_.async_wait([weak = weak_from_this()](const boost::system::error_code& error) {
    if (const auto self = weak.lock(); self && !error) self->keep_going();
  });
}

std::vector<bool> RdmaProbe::wait() {
  while (std::ranges::count(awaited_, true) > 0 && std::chrono::steady_clock::now() < until_) {
    if (context_.stopped()) context_.restart();
    context_.run_one_until(until_);
  }
  return heard_;
}

Listener::Verdict RdmaProbe::on_arrival(int peer, const Envelope& /*envelope*/,
                                        std::size_t /*bytes*/) {
  heard_[static_cast<std::size_t>(peer)] = true;
  awaited_[static_cast<std::size_t>(peer)] = false;
  return Verdict::Drop;
}

void RdmaProbe::on_peer_failure(int peer, const Status& /*status*/) {
  heard_[static_cast<std::size_t>(peer)] = awaited_[static_cast<std::size_t>(peer)] = false;
}

}  // namespace tersum::transport
