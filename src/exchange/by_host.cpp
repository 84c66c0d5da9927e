#include "src/exchange/by_host.hpp"

#include <algorithm>
#include <iterator>
#include <string>
#include <utility>

#include "src/collectives/collectives.hpp"

namespace tersum::runtime {
namespace {

constexpr std::uint64_t kNoticeHop = (std::uint64_t{1} << 33) - 1;

std::vector<int> own_holders(const SliceJob& job, const SliceShares& shares) {
  return job.hosts->holders(job, static_cast<std::size_t>(shares.own - shares.all.data()));
}

/// Empty messages to the ranks that this one waits for without sending them anything first. They
/// start the slice there even beyond the credit, and they compare its signature.
std::vector<Transfer> give_notice(Operation& op, const SliceJob& job, const SliceShares& shares) {
  std::vector<Transfer> notices;
  const auto tell = [&](int rank) {
    notices.push_back(op.send(rank, kNoticeHop, read_view(nullptr, 0, 0)));
  };
  const auto hear = [&](int rank) {
    notices.push_back(op.receive(rank, kNoticeHop, write_view(nullptr, 0, 0)));
  };
  if (shares.own == nullptr) {
    for (const SliceShare& share : shares.all) hear(share.holder);
    return notices;
  }
  for (const int peer : shares.peers)
    if (!std::ranges::contains(shares.all, peer, &SliceShare::holder)) tell(peer);
  if (shares.own->count > 0) return notices;
  for (const int holder : own_holders(job, shares)) {
    if (holder == op.rank()) continue;
    tell(holder);
    hear(holder);
  }
  return notices;
}

/// Awaits SliceJob::before_decoding, and gives `between` the results that this has moved. A slice
/// with an owner is one share, so both jobs have the same parts.
Task<> follow_results(Operation& op, const SliceJob& job, SliceJob& between) {
  co_await job.before_decoding(op);
  for (std::size_t i = 0; i < job.parts.size(); ++i) between.parts[i].result = job.parts[i].result;
}

}  // namespace

void InsideHost::require_whole(std::size_t got, std::size_t expected, int rank) {
  if (got == expected) return;
  throw Error(Status(Code::Protocol,
                     "rank " + std::to_string(rank) + " has sent " + std::to_string(got) +
                         " bytes inside its host, in place of " + std::to_string(expected),
                     {}, rank));
}

SliceShares::SliceShares(const SliceJob& job) : all(job.hosts->shares(job)) {
  const HostLayout& hosts = *job.hosts;
  auto part = job.parts.begin();
  std::size_t at = 0;
  for (std::size_t number = 0; number < all.size(); ++number) {
    SliceShare& share = all[number];
    const auto first = part;
    for (; part != job.parts.end() && part->share == number; ++part) share.count += part->count;
    share.parts = {first, part};
    share.at = std::exchange(at, at + share.count);
    share.holder = hosts.local_holder(job, number);
    if (share.holder == hosts.rank()) own = &share;
  }
  std::ranges::remove_copy(hosts.local(), std::back_inserter(peers), hosts.rank());
  if (job.op == ReduceOp::Average)
    divisor = static_cast<float>(hosts.ranks()) / static_cast<float>(hosts.hosts());
}

SliceJob job_between_hosts(const SliceJob& job, const SliceShares& shares, const float* sums) {
  SliceJob between = job;
  between.parts.assign(shares.own->parts.begin(), shares.own->parts.end());
  between.hosts = nullptr;
  between.of_hosts = true;
  between.partial = job.dtype != DType::Float32;
  if (job.owner != SliceJob::kAll) {
    const std::vector<int> holders = own_holders(job, shares);
    between.owner = static_cast<int>(std::ranges::find(holders, job.owner) - holders.begin());
  }
  for (SlicePart& part : between.parts) {
    part.data = reinterpret_cast<const std::byte*>(sums);
    if (sums != nullptr) sums += part.count;
  }
  return between;
}

Task<> exchange_by_host(Operation& op, const SliceJob& job, const SliceShares& shares,
                        InsideHost& inside) {
  std::vector<Transfer> notices = give_notice(op, job, shares);
  op.set_stage(Stage::Granted, "adding inside the host");
  Task<const float*> reducing = inside.reduce();
  const float* const sums = co_await reducing;

  bool lacks_halfway = job.halfway && job.owner == SliceJob::kAll;
  if (shares.own != nullptr && shares.own->count > 0 && job.hosts->hosts() > 1) {
    SliceJob between = job_between_hosts(job, shares, sums);
    if (job.owner != SliceJob::kAll) {
      between.on_encoded = [&] {
        inside.free_sums();
        if (job.on_encoded) job.on_encoded();
      };
    }
    if (job.before_decoding)
      between.before_decoding = [&](Operation& same) { return follow_results(same, job, between); };
    if (lacks_halfway) {
      between.halfway = [&](Operation& same) {
        lacks_halfway = false;
        return job.halfway(same);
      };
    }
    op.narrow(own_holders(job, shares));
    const std::uint64_t phase = op.phase();
    Task<> messages = inside.exchange(between);
    co_await messages;
    op.narrow({});
    if (job.has_rounds()) op.return_to_phase(phase);  // The other ranks have seen no round.
  }
  if (lacks_halfway) {  // second halves wait for all first ones
    co_await job.halfway(op);
    if (job.compressor->traits().aggregation == Aggregation::Linear)
      op.begin_phase();  // as the holders have between their halves
  }

  if (job.owner == SliceJob::kAll) {
    op.set_stage(Stage::Decompressed, "copying inside the host");
    Task<> spreading = inside.spread();
    co_await spreading;
  }
  for (Transfer& notice : notices) co_await notice;
}

}  // namespace tersum::runtime
