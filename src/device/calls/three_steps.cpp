#include "src/device/calls/three_steps.hpp"

#include <algorithm>
#include <map>

#include "src/collectives/reduce.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {
namespace {

bool each_is_whole(ThreeSteps::Shares shares) {
  return shares[0].count > 0 && shares[0] == shares[1];
}

/// True if one collective does for all shares.
bool go_at_once(ThreeSteps::Shares shares) {
  const std::size_t count = shares[0].count;
  for (std::size_t r = 0; r < shares.size(); ++r)
    if (shares[r] != ThreeSteps::Share{r * count, count}) return false;
  return true;
}

}  // namespace

bool ThreeSteps::open(const Session& session, const std::shared_ptr<Group>& group,
                      const std::function<void(ThreeSteps)>& connect) {
  std::map<int, std::vector<int>> hosts;
  for (int rank = 0; rank < group->size(); ++rank)
    hosts[session.host_of(group->world(rank))].push_back(rank);
  ThreeSteps steps;
  const auto& here = steps.host_ranks_ = hosts[session.host_of(group->world())];
  if (hosts.size() < 2 || here.size() < 2) return false;
  const auto position = std::ranges::find(here, group->rank()) - here.begin();
  for (const auto& [host, ranks] : hosts) {
    if (ranks.size() != here.size()) return false;
    steps.counterpart_ranks_.push_back(ranks.begin()[position]);
  }
  std::ranges::sort(steps.counterpart_ranks_);

  const auto open_part = [&](const std::vector<int>& members) {
    auto part = split_group(session, group, members.front(), group->rank());
    session.run_on_engine([&] { session.engine().add_group(part); });
    return part;
  };
  steps.host_ = open_part(steps.host_ranks_);
  steps.counterparts_ = open_part(steps.counterpart_ranks_);
  steps.counterparts_->count_for(group);
  const bool connected = is_supported(session.engine().logger(), [&] { connect(steps); });
  if (agree(session, group, connected)) return true;
  steps.close(session.engine());
  return false;
}

bool ThreeSteps::suits(DType dtype, ReduceOp op) noexcept {
  return is_floating(dtype) || op != ReduceOp::Average;
}

void ThreeSteps::reduce(gpu::PeerCommunicator& peers, Shares shares, const void* input, void* own,
                        DType dtype, ReduceOp op, gpu::StreamView stream, gpu::Scales scales) {
  if (each_is_whole(shares))
    return peers.all_reduce(input, own, shares[0].count, dtype, op, stream, scales);
  if (go_at_once(shares))
    return peers.reduce_scatter(input, own, shares[0].count, dtype, op, stream, scales);
  for (int owner = 0; const Share& share : shares) {
    const auto* from = static_cast<const std::byte*>(input) + share.begin * element_bytes(dtype);
    peers.reduce(from, own, share.count, dtype, op, owner++, stream, scales);
  }
}

void ThreeSteps::gather(gpu::PeerCommunicator& peers, Shares shares, void* elements, DType dtype,
                        gpu::StreamView stream) {
  if (each_is_whole(shares)) return;
  const auto place_of = [&](const Share& share) {
    return static_cast<std::byte*>(elements) + share.begin * element_bytes(dtype);
  };
  if (go_at_once(shares)) {
    const Share& own = shares[static_cast<std::size_t>(peers.rank())];
    return peers.all_gather(place_of(own), elements, own.count, dtype, stream);
  }
  for (int owner = 0; const Share& share : shares)
    peers.broadcast(place_of(share), place_of(share), share.count, dtype, owner++, stream);
}

void ThreeSteps::fail(Engine& engine, const Status& status) const {
  engine.fail_group(*host_, status, false);
  engine.fail_group(*counterparts_, status, false);
}

void ThreeSteps::close(Engine& engine) const {
  engine.submit(make_command([&engine, host = host_->id(), counterparts = counterparts_->id()] {
    engine.remove_group(host);
    engine.remove_group(counterparts);
  }));
}

}  // namespace tersum::runtime
