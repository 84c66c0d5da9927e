#include "src/device/gradients/device_slice.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <utility>

#include "cuda/compressors/elementwise.hpp"
#include "cuda/compressors/gather.hpp"
#include "cuda/core/error.hpp"
#include "cuda/twins/feedback.hpp"

namespace tersum::runtime {

DeviceSlice::DeviceSlice(ExchangeDevice& device, Operation& op, const SliceJob& job)
    : device_(device), op_(op), job_(job), count_(job.count()), parts_(whole_parts(job)) {
  const gpu::DeviceGuard guard(device_.device());
  stream_ = device_.shared()->stream(job.slice);
  if (!job.dense) status_ = device_.shared()->take_status(stream_);
}

DeviceSlice::~DeviceSlice() {
  if (status_) device_.shared()->give_status(std::move(status_));
}

DeviceSlice::Step::~Step() {
  slice_.values_lease_ = {};
  slice_.elements_ = {};
  slice_.workspace_ = {};
  slice_.share_ = {};
  slice_.values_ = nullptr;
  slice_.inputs_read_ = false;
}

gpu::BufferLease DeviceSlice::acquire(std::size_t bytes) {
  SharedDevice& shared = *device_.shared();
  return device_.acquire(job_.has_rounds() ? shared.held() : shared.scratch(job_.slice), bytes,
                         stream_);
}

std::uint32_t own_encoder(const Operation& op, const SliceJob& job) {
  // Payloads that are added up name no sender, so there a host's holder keeps its own number.
  const bool are_added = job.compressor->traits().aggregation == Aggregation::Linear &&
                         job.owner == SliceJob::kAll && !job.parts.empty();
  return are_added ? job.parts.front().context.rank : encoder_of(op, job, op.rank());
}

/// Returns the floats from a piece of a share to the next, which keep both aligned to 16 bytes.
static std::size_t share_stride(const Piece& piece) {
  return (piece.count + 3) / 4 * 4;
}

std::size_t share_bytes(std::span<const Piece> pieces) {
  std::size_t count = 0;
  for (const Piece& piece : pieces) count += share_stride(piece);
  return count * sizeof(float);
}

std::size_t values_bytes(const SliceJob& job) {
  const bool may_keep_gradient = job.has_rounds() && job.owner != SliceJob::kAll;
  if (job.dtype == DType::Float32 && job.parts.size() == 1 && !may_keep_gradient) return 0;
  return gpu::BufferPool::lease_bytes(job.count() * sizeof(float));
}

std::size_t coder_workspace_bytes(const ExchangeDevice& device, const SliceJob& job) {
  const bool encodes_sums =
      job.is_relayed || (job.owner == SliceJob::kAll &&
                         job.compressor->traits().aggregation == Aggregation::Recompress);
  const gpu::DeviceCompressor& coder = device.coder(*job.compressor);
  const gpu::DeviceCompressor& reducer = encodes_sums ? device.coder(*job.reducer) : coder;
  std::size_t most = 0;
  for (const SlicePart& part : job.parts)
    most = std::max({most, coder.workspace_bytes(part.count), reducer.workspace_bytes(part.count)});
  return most;
}

/// True if its results are fp32 and lie one after the other.
static bool results_are_values(const SliceJob& job) {
  if (job.dtype != DType::Float32) return false;
  const std::byte* next = job.parts[0].result;
  for (const SlicePart& part : job.parts) {
    if (part.count > 0 && part.result != next) return false;
    next += part.count * sizeof(float);
  }
  return true;
}

float* DeviceSlice::values() {
  if (values_ != nullptr) return values_;
  // A method with rounds writes its sums on all ranks, but only the owner's gradient may change.
  const bool keeps_gradient = job_.has_rounds() && !job_.gives_result_to(op_.rank());
  if (results_are_values(job_) && !keeps_gradient)
    return values_ = reinterpret_cast<float*>(job_.parts[0].result);
  values_lease_ = acquire(count_ * sizeof(float));
  return values_ = values_lease_.as<float>();
}

void DeviceSlice::begin_share(std::span<const Piece> pieces) {
  if (pieces.empty()) return;
  share_at_ = pieces.front().at;
  share_ = acquire(share_bytes(pieces));
}

void DeviceSlice::load_own(std::span<const Piece> pieces) {
  const DType dtype = job_.input_dtype();
  for (const Piece& piece : pieces) {
    gpu::convert(stream_, piece.part->data + piece.begin * element_bytes(dtype), dtype,
                 values_of(piece), DType::Float32, piece.count);
    average(piece);
  }
}

void DeviceSlice::store(std::span<const Piece> pieces) {
  for (const Piece& piece : pieces) {
    const void* const values = values_of(piece);
    gpu::gather(stream_, {&values, 1}, DType::Float32, 1,
                piece.part->result + piece.begin * element(), job_.dtype, piece.count,
                saturation_limit(job_, op_.size()));
  }
  has_results_ = true;
}

std::span<std::byte> DeviceSlice::workspace(std::size_t bytes) {
  if (workspace_.bytes() < bytes) workspace_ = acquire(bytes);
  return {workspace_.data(), workspace_.bytes()};
}

/// It is taken once for all pieces, because one that grew would leave holes in the pool.
std::span<std::byte> DeviceSlice::coder_workspace(std::size_t bytes) {
  if (workspace_.bytes() < bytes) bytes = std::max(bytes, coder_workspace_bytes(device_, job_));
  return workspace(bytes);
}

const float* DeviceSlice::input_of(const Piece& piece) {
  if (job_.input_dtype() == DType::Float32)
    return reinterpret_cast<const float*>(piece.part->data) + piece.begin;
  if (!std::exchange(inputs_read_, true))
    for (const Piece& whole : parts_)
      gpu::convert(stream_, whole.part->data, job_.dtype, values_of(whole), DType::Float32,
                   whole.count);
  return values_of(piece);
}

std::byte* DeviceSlice::elements() {
  if (elements_.data() == nullptr) elements_ = acquire(count_ * element());
  return elements_.data();
}

void DeviceSlice::gather() {
  move_elements(true);
}

void DeviceSlice::scatter() {
  move_elements(false);
}

void DeviceSlice::move_elements(bool gathering) {
  for (const Piece& piece : parts_) {
    if (piece.count == 0) continue;
    std::byte* const place = elements() + piece.at * element();
    gpu::check(cudaMemcpyAsync(gathering ? place : piece.part->result,
                               gathering ? piece.part->data : place, piece.count * element(),
                               cudaMemcpyDeviceToDevice, stream_.get()),
               "cudaMemcpyAsync");
  }
}

float DeviceSlice::divisor() const {
  return job_.op == ReduceOp::Average ? static_cast<float>(op_.size()) : 1;
}

void DeviceSlice::average(const Piece& piece) {
  if (job_.op == ReduceOp::Average)
    gpu::divide(stream_, values_of(piece), piece.count, static_cast<float>(op_.size()));
}

void DeviceSlice::encode(const Compressor& compressor, std::span<const Piece> pieces, bool reducing,
                         std::byte* out) {
  if (is_fused(compressor)) return encode_fused(compressor, pieces, reducing, out);
  const gpu::DeviceCompressor& coder = device_.coder(compressor);
  const auto me = own_encoder(op_, job_);
  for (const Piece& piece : pieces) {
    CompressorState* state = reducing ? piece.part->reducer_state : piece.part->state;
    if (reducing) average(piece);
    const SliceContext context = context_of(piece, reducing ? kReducerRank : me);
    coder.compress(stream_, reducing ? values_of(piece) : input_of(piece), piece.count, context,
                   device_state_of(state), out,
                   coder_workspace(coder.workspace_bytes(piece.count)));
    out += payload_stride(coder.payload_room(piece.count, piece.columns()));
  }
}

void DeviceSlice::decode(const Compressor& compressor, std::span<const Piece> pieces,
                         std::span<const std::byte> payloads, std::uint32_t encoder, bool add) {
  const gpu::DeviceCompressor& coder = device_.coder(compressor);
  std::size_t at = 0;
  for (const Piece& piece : pieces) {
    const auto payload = payloads.subspan(at, coder.payload_room(piece.count, piece.columns()));
    const SliceContext context = context_of(piece, encoder);
    const auto space = coder_workspace(coder.workspace_bytes(piece.count));
    coder.decompress(stream_, payload, context, values_of(piece), piece.count, space, *status_,
                     add);
    at += payload_stride(payload.size());
  }
}

bool DeviceSlice::is_fused(const Compressor& compressor) const {
  return job_.dtype != DType::Float64 && device_.coder(compressor).is_fused();
}

void DeviceSlice::encode_fused(const Compressor& compressor, std::span<const Piece> pieces,
                               bool reducing, std::byte* out) {
  const gpu::DeviceCompressor& coder = device_.coder(compressor);
  const DType dtype = reducing ? DType::Float32 : job_.input_dtype();
  const std::uint32_t encoder = reducing ? kReducerRank : own_encoder(op_, job_);
  std::vector<gpu::DeviceCompressor::FusedInput> parts;
  std::size_t in_share = 0;
  for (const Piece& piece : pieces) {
    const void* input = nullptr;
    if (reducing)
      input = share_.as<float>() + std::exchange(in_share, in_share + share_stride(piece));
    else
      input = piece.part->data + piece.begin * element_bytes(dtype);
    parts.push_back(
        {input, piece.count, context_of(piece, encoder), out, reducing ? 0 : piece.row_gap()});
    out += payload_stride(coder.payload_room(piece.count, piece.columns()));
  }
  coder.compress_parts(stream_, parts, dtype);
}

void DeviceSlice::add_to_share(std::span<const Piece> pieces, const std::byte* payloads,
                               bool is_first, bool is_last) {
  const gpu::DeviceCompressor& coder = device_.coder(*job_.compressor);
  std::vector<gpu::DeviceCompressor::FusedOutput> parts;
  auto* values = share_.as<float>();
  for (const Piece& piece : pieces) {
    parts.push_back({payloads, values, is_first ? nullptr : values, piece.count, piece.columns()});
    payloads += payload_stride(coder.payload_room(piece.count, piece.columns()));
    values += share_stride(piece);
  }
  coder.decompress_parts(stream_, parts, {.divisor = is_last ? divisor() : 1}, *status_);
}

void DeviceSlice::decode_results(const Compressor& compressor, std::span<const Piece> pieces,
                                 const std::byte* payloads, std::size_t senders, Result result) {
  const gpu::DeviceCompressor& coder = device_.coder(compressor);
  const gpu::DeviceCompressor::Sum sum{.dtype = job_.dtype,
                                       .payloads = senders,
                                       .stride = room_for(compressor, pieces),
                                       .divisor = result == Result::kAverage ? divisor() : 1,
                                       .limit = saturation_limit(job_, op_.size()),
                                       .addend_dtype = job_.input_dtype(),
                                       .addend_divisor = divisor()};
  std::vector<gpu::DeviceCompressor::FusedOutput> parts;
  for (const Piece& piece : pieces) {
    const std::byte* const own = result == Result::kAddedToOwn
                                     ? piece.part->data + piece.begin * element_bytes(sum.addend_dtype)
                                     : nullptr;
    parts.push_back({payloads, piece.part->result + piece.begin * element(), own, piece.count,
                     piece.columns(), piece.row_gap()});
    payloads += payload_stride(coder.payload_room(piece.count, piece.columns()));
  }
  coder.decompress_parts(stream_, parts, sum, *status_);
  has_results_ = true;
}

void DeviceSlice::store() {
  if (job_.compressor->traits().sends_changes) {
    for (const Piece& piece : parts_)
      gpu::twins::receive_changes(
          stream_, values_of(piece), piece.count,
          device_state_of(piece.part->state)->arrays_from(piece.part->context.offset));
  }
  if (has_results_ || !values_lease_.data()) return;  // they are there
  store(parts_);
}

}  // namespace tersum::runtime
