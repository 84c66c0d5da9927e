#include "transport/sockets/stripes.hpp"

#include <algorithm>
#include <map>
#include <utility>

#include "transport/base/joined_transports.hpp"
#include "transport/base/matcher.hpp"

namespace tersum::transport {
namespace {

/// Its listener hears once of a peer's end, from the stripe that notices first.
class Stripes final : public JoinedTransports, private Listener {
 public:
  Stripes(std::vector<std::unique_ptr<Transport>> stripes, const std::vector<Path>& paths)
      : JoinedTransports(std::move(stripes)) {
    for (const Path& path : paths) counts_.push_back(static_cast<std::size_t>(path.connections));
  }
  ~Stripes() override { close(std::chrono::milliseconds(0)); }

  std::string_view name() const noexcept override { return parts_.front()->name(); }

  std::vector<std::byte> address() const override {
    std::vector<std::byte> all;
    for (const auto& stripe : parts_) std::ranges::copy(stripe->address(), std::back_inserter(all));
    return all;
  }

  void connect(int rank, const std::vector<std::vector<std::byte>>& addresses,
               Listener& listener) override {
    const std::size_t own = parts_.front()->address().size();
    for (std::size_t s = 0; s < parts_.size(); ++s) {
      std::vector<std::vector<std::byte>> its;
      for (const auto& all : addresses) {
        const std::size_t each = all.empty() ? 0 : own;
        if (all.size() != each * parts_.size()) refuse_address(static_cast<int>(its.size()), all);
        const int peer = static_cast<int>(its.size());
        its.emplace_back();
        if (s < count_for(peer) || peer == rank)
          its.back().assign(all.data() + s * each, all.data() + (s + 1) * each);
      }
      parts_[s]->connect(rank, its, *this);
    }
    listener_ = &listener;
  }

  std::string route(int peer) override {
    for (const auto& stripe : parts_)
      if (std::string lane = stripe->route(peer); !lane.empty()) return lane;
    return {};
  }

  LinkSpeed speed(int peer) override {
    LinkSpeed all;
    for (const auto& stripe : parts_) {
      const LinkSpeed one = stripe->speed(peer);
      all.bytes_per_second += one.bytes_per_second;
      all.round_trip_seconds = std::max(all.round_trip_seconds, one.round_trip_seconds);
    }
    return all;
  }

  bool progress() override {
    bool any = false;
    for (const auto& stripe : parts_) {
      moving_ = stripe.get();
      any |= stripe->progress();
    }
    for (const auto& [peer, cause] : std::exchange(lost_, {})) disconnect(peer, cause);
    return any;
  }

  void disconnect(int peer, const Status& cause) override {
    for (const auto& stripe : parts_) stripe->disconnect(peer, cause);
  }

 private:
  std::size_t count_for(int peer) const {
    const auto index = static_cast<std::size_t>(peer);
    return index < counts_.size() ? std::min(counts_[index], parts_.size()) : parts_.size();
  }

  Transport& carrier(int peer, const Key& key) const override {
    // The highest hops tell of failures. They take the stripe that is flushed before any good-bye.
    if (key.hop >> 63 != 0) return *parts_.front();
    const std::uint64_t mixed = std::hash<Key>{}(key)*0x9e3779b97f4a7c15u;
    return *parts_[(mixed >> 32) % count_for(peer)];
  }

  Verdict on_arrival(int peer, const Envelope& envelope, std::size_t bytes) override {
    return listener_->on_arrival(peer, envelope, bytes);
  }
  void on_peer_failure(int peer, const Status& status) override {
    // A stripe that was not connected has heard no good-bye.
    const auto [end, is_news] = gone_.emplace(peer, status);
    if (!is_news) return moving_->disconnect(peer, end->second);
    lost_.emplace_back(peer, status);
    listener_->on_peer_failure(peer, status);
  }
  /// What it has sent on other stripes still arrives.
  void on_peer_left(int peer) override {
    if (gone_.emplace(peer, peer_lost(peer, "it has left the job")).second)
      listener_->on_peer_left(peer);
  }

  std::vector<std::size_t> counts_;  // by peer; empty: all stripes for all
  Listener* listener_ = nullptr;
  Transport* moving_ = nullptr;
  std::map<int, Status> gone_;
  std::vector<std::pair<int, Status>> lost_;  // not all stripes know it yet
};

}  // namespace

std::unique_ptr<Transport> make_stripes(SocketOptions options, int count) {
  if (count == 1) return make_socket_transport(options);
  options.is_stripe = true;
  std::vector<std::unique_ptr<Transport>> stripes;
  for (int i = 0; i < count; ++i) stripes.push_back(make_socket_transport(options));
  return std::make_unique<Stripes>(std::move(stripes), options.paths);
}

}  // namespace tersum::transport
