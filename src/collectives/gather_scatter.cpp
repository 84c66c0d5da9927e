// All-gather, reduce-scatter and all-to-all.
#include <algorithm>
#include <cstring>
#include <numeric>

#include "src/collectives/flow.hpp"
#include "src/collectives/reduce.hpp"

namespace tersum::runtime {
namespace {

std::vector<std::size_t> offsets_of(const std::vector<std::size_t>& counts) {
  std::vector<std::size_t> offsets(counts.size() + 1, 0);
  std::partial_sum(counts.begin(), counts.end(), offsets.begin() + 1);
  return offsets;
}

/// One message between each pair. Peers come in rotated order, so that no rank is everybody's first.
Task<> gather_at_once(Operation& op, const void* input, void* output,
                      std::vector<std::size_t> counts, DType dtype) {
  const int ranks = op.size(), rank = op.rank();
  const std::size_t element = element_bytes(dtype);
  const auto offsets = offsets_of(counts);
  const auto at = [&](int r) { return offsets[static_cast<std::size_t>(r)] * element; };
  const auto bytes = [&](int r) { return counts[static_cast<std::size_t>(r)] * element; };
  auto gathered = op.scratch(offsets.back() * element);
  std::vector<Transfer> receives, sends;
  for (int d = 1; d < ranks; ++d) {
    const int from = (rank + ranks - d) % ranks;
    receives.push_back(op.receive(from, 0, write_view(gathered.data(), at(from), bytes(from))));
  }
  for (int d = 1; d < ranks; ++d)
    sends.push_back(op.send((rank + d) % ranks, 0, read_view(input, 0, bytes(rank))));
  for (auto& transfer : receives) co_await transfer;
  for (auto& transfer : sends) co_await transfer;
  auto copy = op.compute(gathered.size(), [&] {
    if (bytes(rank) > 0) std::memcpy(gathered.data() + at(rank), input, bytes(rank));
    if (!gathered.empty()) std::memcpy(output, gathered.data(), gathered.size());
  });
  co_await copy;
}

}  // namespace

Task<> all_gather(Operation& op, const void* input, void* output, std::vector<std::size_t> counts,
                  DType dtype, bool may_spoil) {
  const std::size_t element = element_bytes(dtype), own = static_cast<std::size_t>(op.rank());
  if (op.size() == 1 || std::ranges::max(counts) * element <= kFlowBytes)
    return gather_at_once(op, input, output, std::move(counts), dtype);
  const auto offsets = offsets_of(counts);
  const Hosts hosts = hosts_of(op);
  std::vector<Route> routes;
  for (int owner = 0; owner < op.size(); ++owner) {
    const auto r = static_cast<std::size_t>(owner);
    routes.push_back(
        {counts[r], nullptr, static_cast<std::byte*>(output) + offsets[r] * element, owner});
    hosts.spread_from(owner, routes.back());
  }
  routes[own].input = input == routes[own].output ? routes[own].output
                                                  : apart_from(op, input, counts[own] * element,
                                                               output, offsets.back() * element);
  const Flow flow{.call = {.dtype = dtype, .may_spoil = may_spoil},
                  .relays = hosts.nested() ? 1 : 0};
  return run_flow(op, flow, std::move(routes));
}

Task<> reduce_scatter(Operation& op, Reduction call, std::vector<std::size_t> counts) {
  const std::size_t element = element_bytes(call.dtype), own = static_cast<std::size_t>(op.rank());
  const auto offsets = offsets_of(counts);
  const auto* input = static_cast<const std::byte*>(call.input);
  if (call.output != input + offsets[own] * element)
    input = apart_from(op, input, offsets.back() * element, call.output, counts[own] * element);
  const Hosts hosts = hosts_of(op);
  std::vector<Route> routes;
  for (int owner = 0; owner < op.size(); ++owner) {
    const auto r = static_cast<std::size_t>(owner);
    routes.push_back({counts[r], input + offsets[r] * element, nullptr, owner});
    hosts.sum_at(owner, Arithmetic(call.dtype, call.op).widening(), routes.back());
  }
  routes[own].output = static_cast<std::byte*>(call.output);
  return run_flow(op, {.call = call, .adds = true, .greets = false}, std::move(routes));
}

/// No two ranks get the same bytes, so deputies would save none.
Task<> all_to_all(Operation& op, const void* input, void* output, std::size_t count, DType dtype,
                  bool may_spoil) {
  const std::size_t ranks = static_cast<std::size_t>(op.size()),
                    part = count * element_bytes(dtype);
  if (ranks == 1 || part <= kFlowBytes) {
    const std::vector<std::size_t> counts(ranks, count);
    return all_to_all_v(op, input, counts, output, counts, dtype, may_spoil);
  }
  const std::byte* const in = apart_from(op, input, part * ranks, output, part * ranks);
  std::vector<Route> routes;
  for (int d = 0; d < op.size(); ++d) {
    const int peer = (op.rank() + d) % op.size();
    const std::size_t first = part * static_cast<std::size_t>(peer);
    std::byte* const out = static_cast<std::byte*>(output) + first;
    if (d == 0) {
      routes.push_back({count, in + first, out});
      continue;
    }
    routes.push_back({.count = count, .input = in + first, .result_to = {peer}});
    routes.push_back({.count = count, .output = out, .result_from = peer});
  }
  return run_flow(op, {.call = {.dtype = dtype, .may_spoil = may_spoil}}, std::move(routes));
}

Task<> all_to_all_v(Operation& op, const void* input, std::vector<std::size_t> send_counts,
                    void* output, std::vector<std::size_t> receive_counts, DType dtype,
                    bool may_spoil) {
  const int ranks = op.size(), rank = op.rank();
  const std::size_t element = element_bytes(dtype);
  const auto send_at = offsets_of(send_counts), receive_at = offsets_of(receive_counts);
  const auto bytes = [&](const std::vector<std::size_t>& counts, int r) {
    return counts[static_cast<std::size_t>(r)] * element;
  };
  const auto at = [&](const std::vector<std::size_t>& offsets, int r) {
    return offsets[static_cast<std::size_t>(r)] * element;
  };
  const std::size_t total = receive_at.back() * element;
  if (may_spoil) input = apart_from(op, input, send_at.back() * element, output, total);
  const auto received =
      may_spoil ? std::span(static_cast<std::byte*>(output), total) : op.scratch(total);
  std::vector<Transfer> receives, sends;
  for (int d = 1; d < ranks; ++d) {
    const int from = (rank + ranks - d) % ranks;
    receives.push_back(op.receive(
        from, 0, write_view(received.data(), at(receive_at, from), bytes(receive_counts, from))));
  }
  for (int d = 1; d < ranks; ++d) {
    const int to = (rank + d) % ranks;
    sends.push_back(op.send(to, 0, read_view(input, at(send_at, to), bytes(send_counts, to))));
  }
  auto keep = op.compute(bytes(send_counts, rank), [&] {
    std::copy_n(static_cast<const std::byte*>(input) + at(send_at, rank), bytes(send_counts, rank),
                received.data() + at(receive_at, rank));
  });
  co_await keep;
  for (int d = 1; d < ranks; ++d) {
    const int from = (rank + ranks - d) % ranks;
    Transfer& arriving = receives[static_cast<std::size_t>(d - 1)];
    const std::size_t got = co_await arriving;
    if (got != bytes(receive_counts, from))
      throw Error(Code::Mismatch, "rank " + std::to_string(from) + " sent " + std::to_string(got) +
                                      " bytes to rank " + std::to_string(rank) +
                                      ", which expected " +
                                      std::to_string(bytes(receive_counts, from)));
  }
  for (auto& transfer : sends) co_await transfer;
  Task<> agreed =
      dissemination(op, 1);  // counts differ by pair: a pair's difference fails everybody
  co_await agreed;
  if (may_spoil || total == 0) co_return;
  auto copy = op.compute(total, [&] { std::memcpy(output, received.data(), total); });
  co_await copy;
}

}  // namespace tersum::runtime
