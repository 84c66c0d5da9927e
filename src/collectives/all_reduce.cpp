#include <boost/container/small_vector.hpp>
#include <vector>

#include "src/collectives/flow.hpp"
#include "src/collectives/reduce.hpp"

namespace tersum::runtime {
namespace {

Task<> one_shot(Operation& op, Reduction call) {
  const Arithmetic arithmetic(call.dtype, call.op);
  const int ranks = op.size(), rank = op.rank();
  const std::size_t bytes = call.count * element_bytes(call.dtype);
  const std::size_t wide = call.count * arithmetic.accumulator_bytes();
  const auto sums = op.scratch(wide + (ranks > 1 ? bytes * static_cast<std::size_t>(ranks) : 0));
  const auto inbox = sums.subspan(wide);
  boost::container::small_vector<Transfer, 7> receives, sends;
  for (int d = 1; d < ranks; ++d)  // first, for the others wait
    sends.push_back(op.send((rank + d) % ranks, 0, read_view(call.input, 0, bytes)));
  for (int d = 1; d < ranks; ++d) {
    const int from = (rank + ranks - d) % ranks;
    receives.push_back(op.receive(
        from, 0, write_view(inbox.data(), bytes * static_cast<std::size_t>(from), bytes)));
  }
  for (int r = 0; r < ranks; ++r) {  // rank order, whoever comes first
    const std::byte* part = static_cast<const std::byte*>(call.input);
    if (r != rank) {
      Transfer& arriving = receives[static_cast<std::size_t>((rank - r + ranks) % ranks - 1)];
      co_await arriving;
      part = inbox.data() + bytes * static_cast<std::size_t>(r);
    }
    if (r == 0)
      arithmetic.load(sums.data(), part, call.count, call.pre_scale);
    else
      arithmetic.combine(sums.data(), part, call.count, call.pre_scale);
  }
  for (auto& transfer : sends) co_await transfer;  // in place, the output is what is being sent
  arithmetic.store(sums.data(), call.output, call.count, ranks, call.post_scale);
}

/// Each rank owns a share: a reduce-scatter and an all-gather at once.
Task<> two_shot(Operation& op, const Reduction& call, const Hosts& hosts) {
  const std::size_t element = element_bytes(call.dtype), bytes = call.count * element;
  auto* const output = static_cast<std::byte*>(call.output);
  const std::byte* const input =
      call.input == output ? output : apart_from(op, call.input, bytes, output, bytes);
  const Partition shares{call.count, op.size()};
  std::vector<Route> routes;
  for (int owner = 0; owner < op.size(); ++owner) {
    const std::size_t first = shares.offset(owner) * element;
    routes.push_back({shares.size(owner), input + first, output + first, owner});
    hosts.sum_at(owner, Arithmetic(call.dtype, call.op).widening(), routes.back());
    hosts.spread_from(owner, routes.back());
  }
  return run_flow(op, {call, true, hosts.nested() ? 1 : 0, false}, std::move(routes));
}

}  // namespace

Task<> all_reduce(Operation& op, Reduction call, Algorithm algorithm) {
  const std::size_t bytes = call.count * element_bytes(call.dtype);
  const bool nested = algorithm == Algorithm::Auto && bytes > kByHostBytes && hosts_of(op).nested();
  algorithm = choose_algorithm(algorithm, op.size(), bytes, nested);
  const bool passes_sums = algorithm == Algorithm::Ring || algorithm == Algorithm::Halving ||
                           algorithm == Algorithm::Doubling;
  if (passes_sums && !Arithmetic(call.dtype, call.op).accumulates_in_place())
    algorithm = choose_algorithm(Algorithm::Direct, op.size(), bytes);
  if (op.size() == 1) algorithm = Algorithm::OneShot;
  const bool flows = algorithm == Algorithm::TwoShot || algorithm == Algorithm::ByHost;
  if (call.backup != nullptr && !flows) {  // a flow makes it piece by piece
    auto* const output = static_cast<std::byte*>(call.output);
    copy_to_backup(output, call.backup, bytes);
    op.restore_on_failure(output, {call.backup, bytes});
  }
  switch (algorithm) {
    case Algorithm::Ring:
      return ring_all_reduce(op, call);
    case Algorithm::Halving:
      return halving_all_reduce(op, call);
    case Algorithm::Doubling:
      return doubling_all_reduce(op, call);
    case Algorithm::OneShot:
      return one_shot(op, call);
    case Algorithm::ByHost:
      return two_shot(op, call, hosts_of(op));
    default:  // as if all shared a host
      return two_shot(op, call, {std::vector<int>(static_cast<std::size_t>(op.size())), op.rank()});
  }
}

}  // namespace tersum::runtime
