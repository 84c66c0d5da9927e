#include "compressors/nonzeros.hpp"
#include "src/collectives/collectives.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {

/// An owner has no payload to send, so it sends empty messages. They start the slice on the other
/// ranks even beyond their credit, which may be held by slices that wait for this owner.
static std::vector<Transfer> announce_owner(Operation& op, const SliceJob& job) {
  std::vector<Transfer> notices;
  if (job.owner == op.rank()) {
    for (int to = 0; to < op.size(); ++to)
      if (to != job.owner) notices.push_back(op.send(to, 0, read_view(nullptr, 0, 0)));
  } else if (job.owner != SliceJob::kAll) {
    notices.push_back(op.receive(job.owner, 0, write_view(nullptr, 0, 0)));
  }
  return notices;
}

Task<> exchange_payloads(Operation& op, const SliceJob& job, PayloadCodec& codec) {
  const int ranks = op.size(), rank = op.rank();
  const auto parts = whole_parts(job);
  const std::size_t room = room_for(*job.compressor, parts);
  const bool receives_all =
      job.gives_result_to(rank);  // else there is room for its own payload alone
  auto inbox = codec.message(room * static_cast<std::size_t>(receives_all ? ranks : 1));
  const auto slot = [&](int r) {
    return inbox.subspan(room * static_cast<std::size_t>(receives_all ? r : 0), room);
  };
  std::vector<Transfer> notices = announce_owner(op, job);
  std::span<std::byte> own = slot(rank);
  Task<> encode = codec.encode({&parts, 1}, {&own, 1});
  co_await encode;
  if (job.before_decoding) codec.free_values();
  if (job.on_encoded) job.on_encoded();
  op.set_stage(Stage::Compressed);
  op.set_stage(Stage::Exchanging);
  std::vector<Transfer> receives, sends;
  for (int d = 1; d < ranks && receives_all; ++d) {
    const int from = (rank + ranks - d) % ranks;
    receives.push_back(op.receive(from, 0, write_view(slot(from).data(), 0, room)));
  }
  for (int d = 1; d < ranks; ++d)
    if (const int to = (rank + d) % ranks; job.gives_result_to(to))
      sends.push_back(op.send(to, 0, read_view(own.data(), 0, own.size())));

  if (receives_all) {
    std::vector<PayloadMessage> payloads;  // in rank order; the own one is decoded like the others
    for (int r = 0; r < ranks; ++r) {
      payloads.push_back({own, op.group_rank(r), encoder_of(op, job, r)});
      if (r == rank) continue;
      Transfer& arriving = receives[static_cast<std::size_t>((rank - r + ranks) % ranks - 1)];
      const std::size_t bytes = co_await arriving;
      payloads.back().bytes = slot(r).first(bytes);
    }
    if (job.before_decoding) co_await job.before_decoding(op);
    op.set_stage(Stage::Decompressed);
    Task<> store = codec.store_sum(payloads);
    co_await store;
  }
  for (auto& transfer : sends) co_await transfer;
  for (auto& transfer : notices) co_await transfer;
}

namespace {

/// What is left of each rank's gradient goes to the owners of shards, who add it up and send the
/// sums to all; on the host, wherever the slice is. The payload is only decoded by the rank that
/// made it. The same bits as above: there, too, elements that were not sent count as 0.
Task<> exchange_sums(Operation& op, const SliceJob& job, PayloadCodec& codec) {
  const auto parts = whole_parts(job);
  std::span<std::byte> payloads = codec.message(room_for(*job.compressor, parts));
  const auto sums = codec.message(job.count() * sizeof(float));
  Task<> encode = codec.encode({&parts, 1}, {&payloads, 1});
  co_await encode;
  const auto elements = op.scratch(sums.size());
  auto decode = op.compute(sums.size(), [&] {
    std::size_t at = 0;
    for (const Piece& piece : parts) {
      const auto payload = payload_at(payloads, at, op.group().rank());
      job.compressor->decompress(
          payload, piece.part->context,
          {reinterpret_cast<float*>(elements.data()) + piece.at, piece.count});
      at += payload_stride(payload.size());
    }
  });
  co_await decode;
  SliceJob packed = packed_job(job, DType::Float32, elements, sums);
  packed.compressor = packed.reducer = compressors::nonzeros();  // exact
  for (SlicePart& part : packed.parts) part.state = part.reducer_state = nullptr;
  const std::unique_ptr<SliceCodec> packer = make_host_codec(op, packed);
  Task<> exchange = recompress_exchange(op, packed, *packer);
  co_await exchange;
  Task<> store = codec.store_values(sums);
  co_await store;
}

}  // namespace

Task<> sparse_merge_exchange(Operation& op, const SliceJob& job, PayloadCodec& codec) {
  return merges_payloads(job, op.size()) ? exchange_payloads(op, job, codec)
                                         : exchange_sums(op, job, codec);
}

}  // namespace tersum::runtime
