#include "src/exchange/slice_job.hpp"

#include <algorithm>
#include <map>

#include "compressors/kernels/convert.hpp"
#include "src/collectives/collectives.hpp"
#include "src/exchange/by_host.hpp"
#include "src/exchange/device_gradients.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {

void SliceJob::pin_blocks() {
  if (compressor->traits().aggregation != Aggregation::Recompress) return;
  if (std::ranges::any_of(parts, [](const SlicePart& part) { return part.planned_blocks > 0; }))
    return;
  const std::size_t block = std::max<std::size_t>(1, compressor->traits().block_count);
  std::map<std::size_t, std::size_t> blocks;  // by share
  for (SlicePart& part : parts) {
    part.blocks_before = blocks[part.share];
    blocks[part.share] += (part.count + block - 1) / block;
  }
  for (SlicePart& part : parts) part.planned_blocks = blocks[part.share];
}

void SliceJob::leave_out(const std::function<bool(std::size_t)>& is_skipped) {
  if (std::ranges::none_of(parts, is_skipped, &SlicePart::gradient)) return;
  pin_blocks();
  std::erase_if(parts, [&](const SlicePart& part) { return is_skipped(part.gradient); });
  lacks_parts = true;
  if (parts.empty()) is_relayed = false;  // fewer messages compare what was skipped
}

Task<bool> all_finite(Operation& op, const SliceJob& job, std::optional<bool> seen) {
  constexpr std::uint64_t kVerdict = std::uint64_t{1} << 32;  // a hop that no exchange has
  bool finite = seen.value_or(true);
  if (!seen && job.gives_result_to(op.rank())) {
    auto look = op.compute(job.count() * element_bytes(job.dtype), [&] {
      for (const SlicePart& part : job.parts)
        finite = finite && compressors::all_finite(job.dtype, part.result, part.count);
    });
    co_await look;
  }
  if (job.owner == SliceJob::kAll) co_return finite;
  // Only the owner has seen the result.
  const auto verdict = op.scratch(1);
  if (job.owner != op.rank()) {
    Transfer arriving = op.receive(job.owner, kVerdict, write_view(verdict.data(), 0, 1));
    co_await arriving;
    co_return verdict[0] != std::byte{0};
  }
  verdict[0] = std::byte{finite};
  std::vector<Transfer> sends;
  for (int r = 0; r < op.size(); ++r)
    if (r != job.owner) sends.push_back(op.send(r, kVerdict, read_view(verdict.data(), 0, 1)));
  for (Transfer& sending : sends) co_await sending;
  co_return finite;
}

/// A slice on a device whose compressor has no GPU form.
static Task<> exchange_on_host(Operation& op, const SliceJob& job) {
  const std::unique_ptr<SliceCodec> codec = job.device->codec(op, job);
  Task<std::span<const std::byte>> gathering = codec->gather();
  const std::span<const std::byte> elements = co_await gathering;
  SliceJob packed = packed_job(job, job.dtype, elements, codec->sums());
  packed.dense =
      job.has_rounds() || (job.compressor->traits().name == "none" && job.owner == SliceJob::kAll);
  Task<std::optional<bool>> exchange = exchange_slice(op, packed);
  co_await exchange;
  if (!job.gives_result_to(op.rank())) co_return;
  Task<> scatter = codec->scatter();
  co_await scatter;
}

Task<std::optional<bool>> exchange_slice(Operation& op, const SliceJob& job) {
  if (job.device != nullptr) {
    Task<> task = job.on_host ? exchange_on_host(op, job) : job.device->exchange(op, job);
    co_await task;
    co_return std::nullopt;
  }
  if (job.hosts != nullptr && !job.parts.empty()) {
    const SliceShares shares(job);
    const std::unique_ptr<InsideHost> inside = inside_host(op, job, shares);
    Task<> task = exchange_by_host(op, job, shares, *inside);
    co_await task;
    co_return std::nullopt;
  }
  const std::unique_ptr<SliceCodec> codec = make_host_codec(op, job);
  Task<> task = exchange_messages(op, job, *codec);
  co_await task;
  co_return codec->finite();
}

Task<> exchange_messages(Operation& op, const SliceJob& job, SliceCodec& codec) {
  const bool rounds = job.has_rounds();
  op.set_stage(Stage::Granted, job.dense && !rounds ? "copying" : "compressing");
  if (rounds) return rounds_exchange(op, job, codec);
  if (job.is_relayed) return recompress_exchange(op, job, codec);
  if (job.owner != SliceJob::kAll) return exchange_payloads(op, job, codec);
  if (job.dense) return dense_exchange(op, job, codec);
  const bool recompresses = job.compressor->traits().aggregation == Aggregation::Recompress;
  if (recompresses && !swaps_payloads(job, op.size())) return recompress_exchange(op, job, codec);
  return exchange_encoded_once(op, job, codec);
}

Task<> exchange_encoded_once(Operation& op, const SliceJob& job, PayloadCodec& codec) {
  const Aggregation aggregation = job.compressor->traits().aggregation;
  if (job.owner != SliceJob::kAll || aggregation == Aggregation::Recompress)
    return exchange_payloads(op, job, codec);
  return aggregation == Aggregation::Linear ? linear_exchange(op, job, codec)
                                            : sparse_merge_exchange(op, job, codec);
}

}  // namespace tersum::runtime
