#include "src/device/gradients/sparse_codec.hpp"

#include <algorithm>
#include <bit>
#include <cstring>
#include <functional>
#include <list>
#include <string>
#include <utility>

#include "compressors/wire/payload.hpp"
#include "cuda/compressors/elementwise.hpp"
#include "cuda/compressors/gather.hpp"
#include "cuda/twins/feedback.hpp"
#include "cuda/twins/room.hpp"
#include "cuda/twins/sparse/kernels.hpp"
#include "src/device/gradients/device_slice.hpp"

namespace tersum::runtime {
namespace {

using compressors::Destination;
using compressors::Element;
using compressors::Entries;
using gpu::twins::DeviceContribution;
using gpu::twins::RoomSize;
using gpu::twins::SparseTwin;

/// A method that looks at some elements only would keep an infinity to itself.
bool spreads_nonfinite(const SliceJob& job) {
  return job.compressor->traits().randomised;
}

/// Of one part: the twin's, then a flag and the values, unless the gradient itself can serve.
RoomSize room_of_part(const SparseTwin& twin, const SliceJob& job, std::size_t count, int ranks) {
  RoomSize room = twin.room(count, ranks);
  if (job.dtype != DType::Float32 || spreads_nonfinite(job))
    room.device += gpu::twins::aligned(1) + gpu::twins::aligned(count * sizeof(float));
  return room;
}

/// The mean of the terms that are not 0, at each position.
Entries mean_over_senders(const std::vector<Entries>& terms) {
  Entries all, means;
  for (const Entries& term : terms) all.insert(all.end(), term.begin(), term.end());
  std::ranges::stable_sort(all, {}, &Element::position);
  for (auto one = all.begin(); one != all.end();) {
    Element mean{one->position, 0};
    unsigned senders = 0;
    for (; one != all.end() && one->position == mean.position; ++one) {
      mean.value += one->value;
      senders += one->value != 0 ? 1 : 0;
    }
    mean.value /= static_cast<float>(std::max(senders, 1u));
    means.push_back(mean);
  }
  return means;
}

class SparseCodec final : public PayloadCodec {
 public:
  SparseCodec(const SparseTwin& twin, ExchangeDevice& device, Operation& op, const SliceJob& job);
  ~SparseCodec() override {
    if (pending_) device_.shared()->keep(std::move(pinned_));  // after a failure
  }

  std::span<std::byte> message(std::size_t bytes) override { return op_.scratch(bytes); }
  Task<std::span<const std::byte>> encode_bodies() override;
  Task<> decode_bodies(std::span<const std::byte> bodies) override;
  Task<> encode(std::span<const Pieces> shares, std::span<std::span<std::byte>> messages) override;
  void free_values() override {}  // No run() leaves any.
  Task<> store_sum(std::span<const PayloadMessage> payloads) override;
  Task<> store_values(std::span<const std::byte> values) override;

 private:
  /// The work on part `index`, which is given its stream, its context and its room.
  using Lane = std::function<Rounds(std::size_t index, DeviceContribution part)>;

  /// Runs the lanes of all parts side by side, so that they share their waits for the stream.
  Task<> run(Lane lane);
  /// Writes the parts' payloads one after the other, and leaves them in payloads_.
  Task<> encode_parts(std::span<std::byte> out);
  Rounds encode_part(std::size_t index, DeviceContribution part);
  Rounds store_part(std::size_t index, DeviceContribution part, std::vector<Entries> terms,
                    bool are_terms);
  Entries read(const Piece& piece, std::span<const std::byte> payload,
               const PayloadMessage& message) const;

  const SparseTwin& twin_;
  ExchangeDevice& device_;
  Operation& op_;
  const SliceJob& job_;
  const Pieces parts_;
  const RoomSize room_;
  gpu::StreamView stream_;
  PinnedLease pinned_;
  bool pending_ = false;  // the stream may hold kernels that use pinned_
  std::vector<std::span<std::byte>> payloads_;
};

SparseCodec::SparseCodec(const SparseTwin& twin, ExchangeDevice& device, Operation& op,
                         const SliceJob& job)
    : twin_(twin),
      device_(device),
      op_(op),
      job_(job),
      parts_(whole_parts(job)),
      room_(sparse_codec_room(twin, job, op.size())) {
  const gpu::DeviceGuard guard(device_.device());
  stream_ = device_.shared()->stream(job.slice);
  pinned_ = device_.shared()->pinned().acquire(room_.host, job.lacks_parts);
}

Task<> SparseCodec::run(Lane lane) {
  gpu::BufferLease held;
  {
    const gpu::DeviceGuard guard(device_.device());
    held = device_.acquire(device_.shared()->held(), room_.device, stream_);
  }
  std::list<Rounds> lanes;
  const auto begin = [&] {
    RoomSize used;
    for (std::size_t i = 0; i < parts_.size(); ++i) {
      const RoomSize own = room_of_part(twin_, job_, parts_[i].count, op_.size());
      DeviceContribution part{{},
                              stream_,
                              {},
                              {held.data() + used.device, own.device},
                              {pinned_.data() + used.host, own.host}};
      part.context = context_of(parts_[i], own_encoder(op_, job_));
      part.ranks = op_.size();
      if (const auto* const state = device_state_of(parts_[i].part->state))
        part.arrays = state->arrays_from(part.context.offset);
      lanes.push_back(lane(i, part));
      used = {used.device + own.device, used.host + own.host};
    }
  };
  pending_ = true;
  do {
    auto step = op_.compute(job_.count() * sizeof(float), [&] {
      const gpu::DeviceGuard guard(device_.device());
      if (lanes.empty()) begin();
      for (auto one = lanes.begin(); one != lanes.end();)
        one = one->next() ? std::next(one) : lanes.erase(one);
    });
    co_await step;
    StreamEvent done(device_.engine(), device_.device(), stream_);
    co_await done.in(op_);
  } while (!lanes.empty());
  pending_ = false;
}

// ---- encoding ----

Rounds SparseCodec::encode_part(std::size_t index, DeviceContribution part) {
  const Piece& piece = parts_[index];
  const DType dtype = job_.input_dtype();
  const auto* input = reinterpret_cast<const float*>(piece.part->data);
  if (dtype != DType::Float32 || spreads_nonfinite(job_)) {
    auto* const flag = gpu::twins::take<std::uint32_t>(part.device_room, 1);
    auto* const values = gpu::twins::take<float>(part.device_room, piece.count);
    if (dtype != DType::Float32) {
      gpu::convert(stream_, piece.part->data, dtype, values, DType::Float32, piece.count);
      input = values;
    }
    if (spreads_nonfinite(job_))
      gpu::twins::sparse::spread_nonfinite(stream_, piece.part->data, dtype, input, piece.count,
                                           flag, values);
    input = values;
  }
  part.input = {input, piece.count};
  return twin_.encode(part, payloads_[index]);
}

Task<> SparseCodec::encode_parts(std::span<std::byte> out) {
  for (const Piece& piece : parts_) {
    const std::size_t most = job_.compressor->max_payload_bytes(piece.count);
    payloads_.push_back(out.first(most));
    out = out.subspan(payload_stride(most));
  }
  Task<> encoding = run(std::bind_front(&SparseCodec::encode_part, this));
  co_await encoding;
  if (twin_.feedback().arrays == 0) co_return;
  for (const Piece& piece : parts_)
    device_state_of(piece.part->state)->mark_written(piece.part->context.offset, piece.count);
}

/// Sparse payloads are those of whole parts, so there is one share.
Task<> SparseCodec::encode(std::span<const Pieces>, std::span<std::span<std::byte>> messages) {
  std::span<std::byte>& out = messages.front();
  Task<> encoding = encode_parts(out);
  co_await encoding;
  std::size_t at = 0;
  for (const std::span<std::byte> payload : payloads_) {
    const std::size_t stride = payload_stride(payload.size());
    if (payload.data() != out.data() + at)
      std::memmove(out.data() + at, payload.data(), payload.size());
    std::ranges::fill(out.subspan(at, stride).subspan(payload.size()), std::byte{0});
    at += stride;
  }
  out = out.first(at);
}

Task<std::span<const std::byte>> SparseCodec::encode_bodies() {
  Task<> encoding = encode_parts(op_.scratch(room_for(*job_.compressor, parts_)));
  co_await encoding;
  const std::span<std::byte> bodies = message(bodies_of(*job_.compressor, parts_));
  auto to = bodies.begin();
  for (const std::span<std::byte> payload : payloads_)
    to = std::ranges::copy(payload.subspan(compressors::kHeaderBytes), to).out;
  co_return bodies;
}

// ---- decoding ----

/// `are_terms`: they are added up, and averaged if the job asks for it. Else there is one, the result.
Rounds SparseCodec::store_part(std::size_t index, DeviceContribution part,
                               std::vector<Entries> terms, bool are_terms) {
  const Piece& piece = parts_[index];
  const bool are_floats = job_.dtype == DType::Float32;
  float* const sum = are_floats ? reinterpret_cast<float*>(piece.part->result)
                                : gpu::twins::take<float>(part.device_room, piece.count);
  part.sum = {sum, piece.count};
  const Destination::Mode mode = are_terms ? Destination::kAdd : Destination::kSet;
  for (Rounds rounds = twin_.decode(part, std::move(terms), mode); rounds.next();)
    co_yield rounds.round();
  if (are_terms && job_.op == ReduceOp::Average)
    gpu::divide(stream_, sum, piece.count, static_cast<float>(part.ranks));
  if (job_.compressor->traits().sends_changes)
    gpu::twins::receive_changes(stream_, sum, piece.count, part.arrays);
  if (!are_floats)
    gpu::convert(stream_, sum, DType::Float32, piece.part->result, job_.dtype, piece.count);
}

/// Errors name the sender.
Entries SparseCodec::read(const Piece& piece, std::span<const std::byte> payload,
                          const PayloadMessage& message) const try {
  return twin_.coder().entries_in(payload, context_of(piece, message.encoder), piece.count);
} catch (const Error& error) {
  throw Error(
      Status(error.code(),
             "payload of rank " + std::to_string(message.sender) + ": " + error.status().message(),
             {}, message.sender));
}

Task<> SparseCodec::store_sum(std::span<const PayloadMessage> payloads) {
  // run() begins all lanes, in their order, before any of them writes a result.
  return run([this, payloads, at = std::vector<std::size_t>(payloads.size())](
                 std::size_t index, DeviceContribution part) mutable {
    std::vector<Entries> terms;
    for (std::size_t m = 0; m < payloads.size(); ++m) {
      const auto payload = payload_at(payloads[m].bytes, at[m], payloads[m].sender);
      at[m] += payload_stride(payload.size());
      terms.push_back(read(parts_[index], payload, payloads[m]));
    }
    if (job_.over_senders) terms = {mean_over_senders(terms)};
    return store_part(index, part, std::move(terms), !job_.over_senders);
  });
}

Task<> SparseCodec::decode_bodies(std::span<const std::byte> bodies) {
  return run([this, bodies](std::size_t index, DeviceContribution part) mutable {
    const std::span<std::byte> body = payloads_[index].subspan(compressors::kHeaderBytes);
    std::ranges::copy(bodies.first(body.size()), body.begin());
    bodies = bodies.subspan(body.size());
    Entries sums = twin_.coder().entries_in(payloads_[index], part.context, parts_[index].count);
    return store_part(index, part, {std::move(sums)}, false);
  });
}

Task<> SparseCodec::store_values(std::span<const std::byte> values) {
  return run([this, values](std::size_t index, DeviceContribution part) {
    const Piece& piece = parts_[index];
    Entries sums;
    for (std::uint32_t i = 0; i < piece.count; ++i) {
      const auto value = compressors::load<float>(values.data(), piece.at + i);
      if (std::bit_cast<std::uint32_t>(value) != 0) sums.push_back({i, value});
    }
    return store_part(index, part, {std::move(sums)}, false);
  });
}

}  // namespace

RoomSize sparse_codec_room(const SparseTwin& twin, const SliceJob& job, int ranks) {
  RoomSize all{16, 16};  // never nothing
  for (const SlicePart& part : job.parts) {
    const RoomSize own = room_of_part(twin, job, part.count, ranks);
    all = {all.device + own.device, all.host + own.host};
  }
  return all;
}

Task<> exchange_sparse(const SparseTwin& twin, ExchangeDevice& device, Operation& op,
                       const SliceJob& job) {
  SparseCodec codec(twin, device, op, job);
  op.set_stage(Stage::Granted, "compressing");
  Task<> exchange = exchange_encoded_once(op, job, codec);
  co_await exchange;
}

}  // namespace tersum::runtime
