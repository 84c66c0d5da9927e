// Broadcast, reduce, barrier and point to point.
#include <algorithm>
#include <bit>
#include <cstring>

#include "src/collectives/flow.hpp"
#include "src/collectives/reduce.hpp"

namespace tersum::runtime {
namespace {

/// Binomial tree over ranks relative to the root.
Task<> tree_broadcast(Operation& op, std::span<std::byte> values, int root) {
  const int ranks = op.size();
  const int relative = (op.rank() - root + ranks) % ranks;
  int distance = static_cast<int>(std::bit_ceil(static_cast<unsigned>(ranks)));
  if (relative != 0) {
    distance = relative & -relative;  // lowest set bit: the parent lacks it
    Transfer receiving = op.receive((relative - distance + root) % ranks, 0,
                                    write_view(values.data(), 0, values.size()));
    co_await receiving;
  }
  std::vector<Transfer> sends;
  for (distance /= 2; distance > 0; distance /= 2)
    if (relative + distance < ranks)
      sends.push_back(op.send((relative + distance + root) % ranks, 0,
                              read_view(values.data(), 0, values.size())));
  for (auto& transfer : sends) co_await transfer;
}

Task<> small_broadcast(Operation& op, void* data, std::size_t bytes, int root) {
  const int ranks = op.size(), rank = op.rank();
  if (ranks == 1) co_return;
  const bool is_root = rank == root;
  // The first round of the agreement goes ahead: where all believe that another is the root, nobody
  // sends anything else, and the neighbours' disagreement would not be noticed.
  Transfer greeted = op.receive((rank + ranks - 1) % ranks, kBarrierHops + 1, {});
  Transfer greeting = op.send((rank + 1) % ranks, kBarrierHops + 1, {});
  std::span<std::byte> values(static_cast<std::byte*>(data), is_root ? bytes : 0);
  if (!is_root) values = op.scratch(bytes);
  Task<> moving = tree_broadcast(op, values, root);
  co_await moving;
  co_await greeted;
  co_await greeting;
  Task<> agreed = dissemination(op, 2);  // nobody succeeds in a call that others see differently
  co_await agreed;
  if (!is_root && bytes > 0) std::memcpy(data, values.data(), bytes);
}

/// Who owns the shares of a large tensor, so that no link carries more than all of it once each way.
/// Between three hosts or more these are the ranks on other hosts than the root's.
std::vector<int> owners_for(const Operation& op, const Hosts& hosts, int root) {
  if (hosts.count() <= 2) return {root};
  std::vector<int> owners;
  for (int r = 0; r < op.size(); ++r)
    if (!hosts.together(r, root)) owners.push_back(r);
  return owners;
}

}  // namespace

Task<> dissemination(Operation& op, int distance) {
  const int ranks = op.size(), rank = op.rank();
  for (; distance < ranks; distance *= 2) {
    const std::uint64_t hop = kBarrierHops + static_cast<std::uint64_t>(distance);
    Transfer receiving = op.receive((rank + ranks - distance) % ranks, hop, {});
    Transfer sending = op.send((rank + distance) % ranks, hop, {});
    co_await receiving;
    co_await sending;
  }
}

Task<> barrier(Operation& op) {
  return dissemination(op, 1);
}

/// A long tensor goes from host to host. A shorter one would be over before it has reached the last
/// host: the root sends each share of it to an owner, who passes it on (van de Geijn).
Task<> broadcast(Operation& op, void* data, std::size_t bytes, int root, bool may_spoil) {
  if (op.size() == 1 || bytes <= kFlowBytes) return small_broadcast(op, data, bytes, root);
  const Hosts hosts = hosts_of(op);
  Flow flow{.call = {.dtype = DType::UInt8, .may_spoil = may_spoil}, .relays = hosts.count() - 1};
  auto* const all = static_cast<std::byte*>(data);
  if (static_cast<std::size_t>(std::max(0, hosts.count() - 2)) * 8 * kFlowPieceBytes <= bytes) {
    Route route{bytes, all, all};
    hosts.chain_from(root, route);
    return run_flow(op, flow, {route});
  }
  flow.relays = 2;  // owners, and their deputies
  const std::vector<int> owners = owners_for(op, hosts, root);
  const Partition shares{bytes, static_cast<int>(owners.size())};
  std::vector<Route> routes;
  for (int share = 0; share < shares.parts; ++share) {
    const int owner = owners[static_cast<std::size_t>(share)];
    std::byte* const values = all + shares.offset(share);
    Route route{shares.size(share), values, values, owner};
    if (op.rank() == root) {
      for (int r = 0; r < op.size(); ++r)
        if (r == owner || (r != root && hosts.together(r, root))) route.result_to.push_back(r);
    } else {
      route.result_from = root;
      route.depth = 1;
      if (!hosts.together(op.rank(), root)) hosts.spread_from(owner, route, root);
    }
    routes.push_back(std::move(route));
  }
  return run_flow(op, flow, std::move(routes));
}

/// Owners add their shares, and send the results to the root.
Task<> reduce(Operation& op, Reduction call, int root) {
  const std::size_t element = element_bytes(call.dtype), bytes = call.count * element;
  const bool is_root = op.rank() == root;
  const auto* input = static_cast<const std::byte*>(call.input);
  if (is_root && call.output != input) input = apart_from(op, input, bytes, call.output, bytes);
  const Hosts hosts = hosts_of(op);
  std::vector<int> owners{root};
  if (bytes > kFlowBytes) owners = owners_for(op, hosts, root);
  // Inside a host adding takes the time, so all do a part of it.
  for (int d = 1; d < op.size() && bytes > kFlowBytes && hosts.count() == 1 && op.size() > 2; ++d)
    owners.push_back((root + d) % op.size());
  const Partition shares{call.count, static_cast<int>(owners.size())};
  std::vector<Route> routes;
  for (int share = 0; share < shares.parts; ++share) {
    const int owner = owners[static_cast<std::size_t>(share)];
    const std::size_t first = shares.offset(share) * element;
    Route route{shares.size(share), input + first, nullptr, owner};
    hosts.sum_at(owner, Arithmetic(call.dtype, call.op).widening(), route);
    if (is_root) route.output = static_cast<std::byte*>(call.output) + first;
    if (is_root && owner != root) route.result_from = owner;
    if (!is_root && owner == op.rank()) route.result_to = {root};
    routes.push_back(std::move(route));
  }
  return run_flow(op, {.call = call, .adds = true}, std::move(routes));
}

Task<> send(Operation& op, const void* data, std::size_t bytes, int peer) {
  Transfer matched =
      op.receive(peer, 1, {});  // the receiver has met it, and agrees about what it is
  Transfer sending = op.send(peer, 0, read_view(data, 0, bytes));
  co_await sending;
  co_await matched;
}

Task<> receive(Operation& op, void* data, std::size_t bytes, int peer, bool may_spoil) {
  const auto staging =
      may_spoil ? std::span(static_cast<std::byte*>(data), bytes) : op.scratch(bytes);
  Transfer receiving = op.receive(peer, 0, write_view(staging.data(), 0, bytes));
  co_await receiving;
  Transfer matched = op.send(peer, 1, {});
  co_await matched;
  if (bytes > 0 && !may_spoil) std::memcpy(data, staging.data(), bytes);
}

}  // namespace tersum::runtime
