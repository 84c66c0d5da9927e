#include "src/collectives/flow.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {
namespace {

Task<> sum_in_halves(Operation& op, const SliceJob& job, Reduction call) {
  const Partition shares{call.count, op.size()};
  std::vector<std::size_t> counts;
  for (int r = 0; r < op.size(); ++r) counts.push_back(shares.size(r));
  auto* const all = static_cast<std::byte*>(call.output);
  call.output = all + shares.offset(op.rank()) * element_bytes(call.dtype);
  Task<> scatter = reduce_scatter(op, call, counts);
  co_await scatter;
  co_await job.halfway(op);
  op.begin_phase();
  Task<> gather = all_gather(op, call.output, all, counts, call.dtype, true);
  co_await gather;
}

/// The order of additions is the same for slices of all sizes, and for all policies.
Task<> sum_slice(Operation& op, const SliceJob& job, const Reduction& call, Algorithm direct) {
  if (job.halfway) return sum_in_halves(op, job, call);
  return all_reduce(op, call, hosts_of(op).nested() ? Algorithm::ByHost : direct);
}

}  // namespace

Task<> dense_exchange(Operation& op, const SliceJob& job, SliceCodec& codec) {
  Task<std::span<const std::byte>> gathering = codec.gather();
  const std::span<const std::byte> elements = co_await gathering;
  op.set_stage(Stage::Exchanging);
  const Reduction call{.input = elements.data(),
                       .output = codec.sums().data(),
                       .count = job.count(),
                       .dtype = job.dtype,
                       .op = job.op,
                       .may_spoil = job.backup == nullptr,
                       .backup = job.backup};
  Task<> sum = job.partial ? all_reduce_partial(op, call, op.size())
                           : sum_slice(op, job, call, Algorithm::Direct);
  co_await sum;
  op.set_stage(Stage::Decompressed, "copying");
  Task<> scatter = codec.scatter();
  co_await scatter;
}

Task<> linear_exchange(Operation& op, const SliceJob& job, PayloadCodec& codec) {
  // Headers stay at home: each rank has its own, and the operation's signature has compared what
  // they say.
  Task<std::span<const std::byte>> encoding = codec.encode_bodies();
  const std::span<const std::byte> bodies = co_await encoding;
  op.set_stage(Stage::Compressed);
  op.set_stage(Stage::Exchanging);
  const auto summed = codec.message(bodies.size());
  const DType dtype = job.compressor->traits().payload_dtype;
  const Reduction call{.input = bodies.data(),
                       .output = summed.data(),
                       .count = bodies.size() / element_bytes(dtype),
                       .dtype = dtype,
                       .op = job.op,
                       .may_spoil = true};
  // Small bodies go to everybody at once, unless elements that are not compressed were fewer bytes.
  const bool saves =
      bodies.size() * static_cast<std::size_t>(op.size()) <= 2 * job.count() * sizeof(float);
  Task<> sum = sum_slice(op, job, call, saves ? Algorithm::Direct : Algorithm::TwoShot);
  co_await sum;
  op.set_stage(Stage::Decompressed);
  Task<> decode = codec.decode_bodies(summed);
  co_await decode;
}

}  // namespace tersum::runtime
