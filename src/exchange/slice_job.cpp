#include "src/exchange/slice_job.hpp"

#include <algorithm>
#include <map>

#include "src/exchange/by_host.hpp"
#include "src/exchange/device_gradients.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {

void SliceJob::leave_out(const std::function<bool(std::size_t)>& is_skipped) {
  if (std::ranges::none_of(parts, is_skipped, &SlicePart::gradient)) return;
  if (compressor->traits().aggregation == Aggregation::Recompress) {
    const std::size_t block = std::max<std::size_t>(1, compressor->traits().block_count);
    std::map<std::size_t, std::size_t> blocks;  // by share
    for (SlicePart& part : parts) {
      part.blocks_before = blocks[part.share];
      blocks[part.share] += (part.count + block - 1) / block;
    }
    for (SlicePart& part : parts) part.planned_blocks = blocks[part.share];
  }
  std::erase_if(parts, [&](const SlicePart& part) { return is_skipped(part.gradient); });
  lacks_parts = true;
  if (parts.empty()) is_relayed = false;  // fewer messages compare what was skipped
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
  switch (job.compressor->traits().aggregation) {
    case Aggregation::Linear:
      return linear_exchange(op, job, codec);
    case Aggregation::Recompress:
      return swaps_payloads(job, op.size()) ? exchange_payloads(op, job, codec)
                                            : recompress_exchange(op, job, codec);
    case Aggregation::SparseMerge:
      return sparse_merge_exchange(op, job, codec);
    case Aggregation::Rounds:
      break;
  }
  throw Error(Code::Internal, "unknown aggregation class");
}

}  // namespace tersum::runtime
