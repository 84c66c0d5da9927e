#include "src/collectives/collectives.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {

using Arrivals = std::vector<std::optional<Transfer>>;  // by sender

/// Waits for the other ranks' messages of this rank's shard, which `arrivals` bring to `inbox`.
/// Returns them with `own`, in rank order.
static Task<std::vector<PayloadMessage>> terms_of(Operation& op, const SliceJob& job,
                                                  std::span<const std::byte> own,
                                                  std::span<const std::byte> inbox,
                                                  Arrivals& arrivals) {
  const std::size_t room = inbox.size() / arrivals.size();
  std::vector<PayloadMessage> payloads;
  for (int r = 0; r < op.size(); ++r) {
    if (r == job.owner) continue;
    payloads.push_back({own, op.group_rank(r), encoder_of(op, job, r)});
    if (r == op.rank()) continue;
    Transfer& arriving = *arrivals[static_cast<std::size_t>(r)];
    const std::size_t got = co_await arriving;
    payloads.back().bytes = inbox.subspan(room * static_cast<std::size_t>(r), got);
  }
  co_return payloads;
}

/// Waits for the other ranks' encoded sums, which `gathers` bring to `sums`, and decodes all.
static Task<> store_sums(Operation& op, SliceCodec& codec, std::span<const Pieces> owned,
                         std::span<const std::span<std::byte>> sums, Arrivals& gathers) {
  std::vector<PayloadMessage> payloads;
  for (int r = 0; r < op.size(); ++r) {
    const auto place = static_cast<std::size_t>(r);
    payloads.push_back({sums[place], op.group_rank(r), kReducerRank});
    if (r == op.rank()) continue;
    Transfer& arriving = *gathers[place];
    const std::size_t got = co_await arriving;
    payloads.back().bytes = sums[place].first(got);
  }
  op.set_stage(Stage::Decompressed);
  Task<> store = codec.store(owned, payloads);
  co_await store;
}

// The owner of a relayed slice has no shard and no payload. The messages of the scatter to it and
// from it are empty: they start the slice on the other rank even beyond its credit.
Task<> recompress_exchange(Operation& op, const SliceJob& job, SliceCodec& codec) {
  const int ranks = op.size(), rank = op.rank();
  const auto me = static_cast<std::size_t>(rank);
  const bool encodes = job.owner != rank, gets_result = job.gives_result_to(rank);
  const auto owned = share_out(job, ranks);

  // Encode: a message for each owner, this rank included.
  std::vector<std::span<std::byte>> outbox, results;
  for (const auto& pieces : owned) {
    const bool has_sum = gets_result || &pieces == &owned[me];
    outbox.push_back(codec.message(encodes ? room_for(*job.compressor, pieces) : 0));
    results.push_back(codec.message(has_sum ? room_for(*job.reducer, pieces) : 0));
  }
  if (encodes) {
    Task<> encode = codec.encode(owned, outbox);
    co_await encode;
  }
  op.set_stage(Stage::Compressed);
  op.set_stage(Stage::Exchanging);

  // Scatter: payloads go to their owners.
  const std::size_t room = room_for(*job.compressor, owned[me]);
  auto inbox = codec.message(room * static_cast<std::size_t>(ranks));
  Arrivals arrivals(owned.size()), gathers(owned.size());
  std::vector<Transfer> rest;  // nothing but the end waits for these
  for (int d = 1; d < ranks; ++d) {
    const int from = (rank + ranks - d) % ranks;
    const auto place = static_cast<std::size_t>(from);
    arrivals[place] = op.receive(from, 0, write_view(inbox.data(), room * place, room));
    if (!encodes || from == job.owner) rest.push_back(std::move(*arrivals[place]));
  }
  for (int d = 1; d < ranks; ++d) {
    const int to = (rank + d) % ranks;
    const auto place = static_cast<std::size_t>(to);
    rest.push_back(op.send(to, 0, read_view(outbox[place].data(), 0, outbox[place].size())));
    const std::span<std::byte> sum = results[place];
    if (gets_result) gathers[place] = op.receive(to, 1, write_view(sum.data(), 0, sum.size()));
  }

  // Reduce: decode and add in rank order, encode the sum again.
  if (encodes) {
    Task<std::vector<PayloadMessage>> arriving = terms_of(op, job, outbox[me], inbox, arrivals);
    const std::vector<PayloadMessage> payloads = co_await arriving;
    Task<std::size_t> reduce = codec.encode_sum(owned[me], payloads, results[me]);
    const std::size_t result_bytes = co_await reduce;
    results[me] = results[me].first(result_bytes);
  }
  if (job.halfway && !job.is_relayed) co_await job.halfway(op);

  // Gather: encoded sums go to all who get the result. They decode all of them, their own too.
  for (int d = 1; d < ranks; ++d)
    if (const int to = (rank + d) % ranks; job.gives_result_to(to))
      rest.push_back(op.send(to, 1, read_view(results[me].data(), 0, results[me].size())));
  if (gets_result) {
    Task<> store = store_sums(op, codec, owned, results, gathers);
    co_await store;
  }
  for (auto& transfer : rest) co_await transfer;
}

}  // namespace tersum::runtime
