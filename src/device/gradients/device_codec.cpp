// Slices in device memory: the compressors' device compressors, on a stream of the exchange's own.
#include <cuda_runtime_api.h>

#include <algorithm>
#include <cstring>
#include <string>
#include <utility>

#include "compressors/methods/coded.hpp"
#include "cuda/compressors/elementwise.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "src/device/gradients/device_slice.hpp"
#include "src/device/gradients/sparse_codec.hpp"
#include "src/device/streams/stream_event.hpp"

namespace tersum::runtime {
namespace {

constexpr std::size_t kHeader = sizeof(PayloadHeader);

class DeviceCodec final : public SliceCodec {
 public:
  DeviceCodec(ExchangeDevice& device, Operation& op, const SliceJob& job);
  ~DeviceCodec() override;

  std::span<std::byte> message(std::size_t bytes) override;
  Task<std::span<const std::byte>> gather() override;
  std::span<std::byte> sums() override;
  Task<> scatter() override;
  Task<std::span<const std::byte>> encode_bodies() override;
  Task<> decode_bodies(std::span<const std::byte> bodies) override;
  Task<> encode(std::span<const Pieces> shares, std::span<std::span<std::byte>> messages) override;
  void free_values() override {}  // No DeviceSlice::Step leaves any.
  Task<std::size_t> encode_sum(std::span<const Piece> pieces,
                               std::span<const PayloadMessage> payloads,
                               std::span<std::byte> out) override;
  Task<> store_sum(std::span<const PayloadMessage> payloads) override;
  Task<> store(std::span<const Pieces> shares, std::span<const PayloadMessage> payloads) override;
  Task<> store_values(std::span<const std::byte> values) override;

 private:
  std::size_t element() const noexcept { return slice_.element(); }
  std::size_t count() const noexcept { return slice_.count(); }
  const std::vector<Piece>& parts() const noexcept { return slice_.parts(); }
  void copy(void* to, const void* from, std::size_t bytes);
  void encode_with(const Compressor& compressor, std::span<const Piece> pieces, bool reducing,
                   std::span<std::byte> out);
  /// Checks the messages, and copies them to the device, one after the other.
  gpu::BufferLease upload(const Compressor& compressor, std::span<const Piece> pieces,
                          std::span<const PayloadMessage> messages);
  void decode(const Compressor& compressor, std::span<const Piece> pieces,
              const PayloadMessage& message, bool add);
  void decode_mean(std::span<const PayloadMessage> payloads);
  // A lossless second stage of payloads is the host's work.
  bool is_coded() const { return !job_.compressor->traits().fixed_size; }
  Task<> pack(std::span<const Piece> pieces, std::span<std::byte>& message);
  Task<> unpack(std::span<const Piece> pieces, const PayloadMessage& message);
  /// Where unpack() puts a message: as far behind it as all messages are long.
  std::byte* unpacked(const PayloadMessage& message) const {
    return const_cast<std::byte*>(message.bytes.data()) + plan_.bytes();
  }
  /// Waits until the stream's work is over, and throws what it has found.
  Task<> deliver();
  /// Throws what the stream has found wrong with payloads, once that has been fetched.
  void require_decoded() const {
    if (const Status status = slice_.status().status(); !status.is_ok()) throw Error(status);
  }
  void check_payloads(std::span<const Piece> pieces, const PayloadMessage& message) const;

  ExchangeDevice& device_;
  Operation& op_;
  const SliceJob& job_;
  DeviceSlice slice_;
  const gpu::StreamView stream_;
  gpu::BufferLease payloads_;  // linear: of all parts, one after the other
  std::span<std::byte> sums_;  // dense
  MessagePlan plan_;
  PinnedLease messages_;  // room for all of them
  bool pending_ = false;  // the stream may hold copies from or to messages
};

DeviceCodec::DeviceCodec(ExchangeDevice& device, Operation& op, const SliceJob& job)
    : device_(device),
      op_(op),
      job_(job),
      slice_(device, op, job),
      stream_(slice_.stream()),
      plan_(job, op.size(), op.rank()) {
  const gpu::DeviceGuard guard(device_.device());
  messages_ = device_.shared()->pinned().acquire(codec_pinned(device, job, op.size(), op.rank()),
                                                 job.lacks_parts);
}

DeviceCodec::~DeviceCodec() {
  if (pending_) device_.shared()->keep(std::move(messages_));  // after a failure
}

std::span<std::byte> DeviceCodec::message(std::size_t bytes) {
  if (bytes == 0) return {};
  return {messages_.data() + plan_.place(bytes), bytes};
}

void DeviceCodec::copy(void* to, const void* from, std::size_t bytes) {
  if (bytes == 0) return;
  pending_ = true;
  gpu::copy_by_kernel(stream_, to, from, bytes);
}

// ---- dense ----

Task<std::span<const std::byte>> DeviceCodec::gather() {
  const std::size_t bytes = element_bytes(job_.input_dtype());
  const auto gathered = message(count() * bytes);
  {
    const gpu::DeviceGuard guard(device_.device());
    for (const Piece& piece : parts())
      copy(gathered.data() + piece.at * bytes, piece.part->data, piece.count * bytes);
  }
  StreamEvent copied(device_.engine(), device_.device(), stream_);
  co_await copied.in(op_);
  pending_ = false;
  co_return gathered;
}

std::span<std::byte> DeviceCodec::sums() {
  if (sums_.empty()) sums_ = message(count() * element());
  return sums_;
}

Task<> DeviceCodec::scatter() {
  {
    const gpu::DeviceGuard guard(device_.device());
    for (const Piece& piece : parts())
      copy(piece.part->result, sums_.data() + piece.at * element(), piece.count * element());
  }
  StreamEvent copied(device_.engine(), device_.device(), stream_);
  co_await copied.in(op_);
  pending_ = false;
}

// ---- linear ----

Task<std::span<const std::byte>> DeviceCodec::encode_bodies() {
  const Compressor& compressor = *job_.compressor;
  const auto bodies = message(bodies_of(compressor, parts()));
  {
    const DeviceSlice::Step step(slice_);
    payloads_ = device_.acquire(device_.shared()->held(), room_for(compressor, parts()), stream_);
    slice_.encode(compressor, parts(), false, payloads_.data());
    std::size_t at = 0, body = 0;
    for (const Piece& piece : parts()) {
      const std::size_t bytes = compressor.max_payload_bytes(piece.count);
      copy(bodies.data() + body, payloads_.data() + at + kHeader, bytes - kHeader);
      body += bytes - kHeader;
      at += payload_stride(bytes);
    }
  }
  StreamEvent encoded(device_.engine(), device_.device(), stream_);
  co_await encoded.in(op_);
  pending_ = false;
  co_return bodies;
}

Task<> DeviceCodec::decode_bodies(std::span<const std::byte> bodies) {
  const Compressor& compressor = *job_.compressor;
  {
    const DeviceSlice::Step step(slice_);
    std::size_t at = 0, body = 0;
    for (const Piece& piece : parts()) {
      const std::size_t bytes = compressor.max_payload_bytes(piece.count);
      copy(payloads_.data() + at + kHeader, bodies.data() + body, bytes - kHeader);
      body += bytes - kHeader;
      at += payload_stride(bytes);
    }
    const auto me = encoder_of(op_, job_, op_.rank());
    slice_.decode(compressor, parts(), {payloads_.data(), at}, me, false);
    slice_.store();
  }
  Task<> storing = deliver();
  co_await storing;
}

// ---- payloads of pieces ----

void DeviceCodec::encode_with(const Compressor& compressor, std::span<const Piece> pieces,
                              bool reducing, std::span<std::byte> out) {
  const auto payloads = slice_.acquire(out.size());
  slice_.encode(compressor, pieces, reducing, payloads.data());
  copy(out.data(), payloads.data(), out.size());
}

Task<> DeviceCodec::pack(std::span<const Piece> pieces, std::span<std::byte>& message) {
  if (!is_coded()) co_return;
  auto packing = op_.compute(message.size(), [&] {
    std::size_t from = 0, to = 0;
    for (const Piece& piece : pieces) {
      const auto payload =
          message.subspan(from, job_.compressor->payload_room(piece.count, piece.columns()));
      const std::size_t bytes = compressors::pack_payload(*job_.compressor, payload, piece.count);
      std::memmove(message.data() + to, payload.data(), bytes);
      from += payload_stride(payload.size());
      to += payload_stride(bytes);
    }
    message = message.first(to);
  });
  co_await packing;
}

Task<> DeviceCodec::unpack(std::span<const Piece> pieces, const PayloadMessage& message) {
  if (!is_coded()) co_return;
  auto unpacking = op_.compute(room_for(*job_.compressor, pieces), [&] {
    std::size_t from = 0, to = 0;
    for (const Piece& piece : pieces) {
      const auto payload = payload_at(message.bytes, from, message.sender);
      const std::span plain(unpacked(message) + to,
                            job_.compressor->payload_room(piece.count, piece.columns()));
      compressors::unpack_payload(*job_.compressor, payload, piece.count, piece.columns(), plain);
      from += payload_stride(payload.size());
      to += payload_stride(plain.size());
    }
  });
  co_await unpacking;
}

Task<> DeviceCodec::encode(std::span<const Pieces> shares,
                           std::span<std::span<std::byte>> messages) {
  {
    const DeviceSlice::Step step(slice_);
    for (std::size_t i = 0; i < shares.size(); ++i)
      encode_with(*job_.compressor, shares[i], false, messages[i]);
  }
  StreamEvent encoded(device_.engine(), device_.device(), stream_);
  co_await encoded.in(op_);
  pending_ = false;
  for (std::size_t i = 0; i < shares.size(); ++i) co_await pack(shares[i], messages[i]);
}

Task<std::size_t> DeviceCodec::encode_sum(std::span<const Piece> pieces,
                                          std::span<const PayloadMessage> payloads,
                                          std::span<std::byte> out) {
  for (const PayloadMessage& payload : payloads) co_await unpack(pieces, payload);
  {
    const DeviceSlice::Step step(slice_);
    const bool is_fused = slice_.is_fused(*job_.compressor);
    if (job_.is_relayed || is_fused) slice_.begin_share(pieces);
    for (const PayloadMessage& payload : payloads) {
      const bool is_first = &payload == payloads.data();
      if (is_fused) {
        const auto message = upload(*job_.compressor, pieces, {&payload, 1});
        slice_.add_to_share(pieces, message.data(), is_first, &payload == &payloads.back());
      } else {
        decode(*job_.compressor, pieces, payload, !is_first);
      }
    }
    encode_with(*job_.reducer, pieces, true, out);
    slice_.end_share();
    if (job_.is_relayed) slice_.status().fetch(stream_);  // this rank never comes to deliver()
  }
  StreamEvent encoded(device_.engine(), device_.device(), stream_);
  co_await encoded.in(op_);
  pending_ = false;
  if (job_.is_relayed) require_decoded();
  co_await pack(pieces, out);
  co_return out.size();
}

/// What the host can see of a message; the device checks the rest.
void DeviceCodec::check_payloads(std::span<const Piece> pieces,
                                 const PayloadMessage& message) const {
  std::size_t at = 0;
  for (const Piece& piece : pieces) {
    const auto payload = payload_at(message.bytes, at, message.sender);
    PayloadHeader header;
    std::memcpy(&header, payload.data(), sizeof(header));
    if (header.count != piece.count)
      throw Error(Status(Code::Protocol,
                         "payload of rank " + std::to_string(message.sender) + ": it holds " +
                             std::to_string(header.count) + " elements, not " +
                             std::to_string(piece.count),
                         {}, message.sender));
    at += payload_stride(payload.size());
  }
}

gpu::BufferLease DeviceCodec::upload(const Compressor& compressor, std::span<const Piece> pieces,
                                     std::span<const PayloadMessage> messages) {
  const std::size_t room = room_for(compressor, pieces);
  auto payloads = slice_.acquire(messages.size() * room);
  std::byte* to = payloads.data();
  std::span<const std::byte> run;  // Adjacent messages take a single copy.
  const auto copy_run = [&] { copy(std::exchange(to, to + run.size()), run.data(), run.size()); };
  for (const PayloadMessage& message : messages) {
    check_payloads(pieces, message);
    if (!is_coded() && message.bytes.size() != room)
      throw Error(Status(Code::Protocol,
                         "payloads of rank " + std::to_string(message.sender) + " have " +
                             std::to_string(message.bytes.size()) + " bytes, not " +
                             std::to_string(room),
                         {}, message.sender));
    if (room == 0) continue;
    const std::byte* const from = is_coded() ? unpacked(message) : message.bytes.data();
    if (from != run.data() + run.size()) {
      copy_run();
      run = {from, 0};
    }
    run = {run.data(), run.size() + room};
  }
  copy_run();
  return payloads;
}

void DeviceCodec::decode(const Compressor& compressor, std::span<const Piece> pieces,
                         const PayloadMessage& message, bool add) {
  const auto payloads = upload(compressor, pieces, {&message, 1});
  slice_.decode(compressor, pieces, {payloads.data(), room_for(compressor, pieces)},
                message.encoder, add);
}

/// Values become the mean of the payloads that are not 0 there.
void DeviceCodec::decode_mean(std::span<const PayloadMessage> payloads) {
  const auto room = slice_.acquire(2 * count() * sizeof(float));
  gpu::check(cudaMemsetAsync(room.data(), 0, 2 * count() * sizeof(float), stream_.get()),
             "cudaMemsetAsync");
  float* const sums = room.as<float>();
  for (const PayloadMessage& payload : payloads) {
    decode(*job_.compressor, parts(), payload, false);
    gpu::add_sender(stream_, slice_.values(), sums, sums + count(), count(),
                    &payload == &payloads.back());
  }
}

Task<> DeviceCodec::store_sum(std::span<const PayloadMessage> payloads) {
  for (const PayloadMessage& payload : payloads) co_await unpack(parts(), payload);
  if (job_.over_senders) {
    const DeviceSlice::Step step(slice_);
    decode_mean(payloads);
    slice_.store();
  } else if (slice_.is_fused(*job_.compressor)) {
    const DeviceSlice::Step step(slice_);
    const auto all = upload(*job_.compressor, parts(), payloads);
    slice_.decode_results(*job_.compressor, parts(), all.data(), payloads.size(),
                          DeviceSlice::Result::kAverage);
  } else {
    const DeviceSlice::Step step(slice_);
    gpu::check(cudaMemsetAsync(slice_.values(), 0, count() * sizeof(float), stream_.get()),
               "cudaMemsetAsync");
    for (const PayloadMessage& payload : payloads) decode(*job_.compressor, parts(), payload, true);
    for (const Piece& piece : parts()) slice_.average(piece);
    slice_.store();
  }
  co_await deliver();
}

Task<> DeviceCodec::store(std::span<const Pieces> shares,
                          std::span<const PayloadMessage> payloads) {
  for (std::size_t i = 0; i < shares.size(); ++i) co_await unpack(shares[i], payloads[i]);
  {
    const DeviceSlice::Step step(slice_);
    for (std::size_t i = 0; i < shares.size(); ++i) {
      if (slice_.is_fused(*job_.reducer)) {
        using enum DeviceSlice::Result;
        const auto one = upload(*job_.reducer, shares[i], payloads.subspan(i, 1));
        slice_.decode_results(*job_.reducer, shares[i], one.data(), 1,
                              job_.is_relayed ? kAddedToOwn : kAsDecoded);
      } else if (job_.is_relayed) {
        slice_.begin_share(shares[i]);
        slice_.load_own(shares[i]);
        decode(*job_.reducer, shares[i], payloads[i], true);
        slice_.store(shares[i]);
        slice_.end_share();
      } else {
        decode(*job_.reducer, shares[i], payloads[i], false);
      }
    }
    slice_.store();
  }
  co_await deliver();
}

Task<> DeviceCodec::store_values(std::span<const std::byte> values) {
  {
    const DeviceSlice::Step step(slice_);
    copy(slice_.values(), values.data(), values.size());
    slice_.store();
  }
  return deliver();
}

Task<> DeviceCodec::deliver() {
  {
    const gpu::DeviceGuard guard(device_.device());
    slice_.status().fetch(stream_);
  }
  StreamEvent stored(device_.engine(), device_.device(), stream_);
  co_await stored.in(op_);
  pending_ = false;
  require_decoded();
}

}  // namespace

std::size_t codec_pinned(const ExchangeDevice& device, const SliceJob& job, int ranks, int rank) {
  if (const auto* const twin = device.sparse_twin(job))
    return sparse_codec_room(*twin, job, ranks).host;
  const std::size_t bytes = message_bytes(job, ranks, rank);
  // Coded payloads are there once more, decoded.
  return job.dense || job.compressor->traits().fixed_size ? bytes : 2 * bytes;
}

SliceMemory codec_memory(const ExchangeDevice& device, const SliceJob& job, int ranks, int rank) {
  if (job.dense) return {};
  using gpu::BufferPool;
  if (const auto* const twin = device.sparse_twin(job))
    return {.held = BufferPool::lease_bytes(sparse_codec_room(*twin, job, ranks).device)};
  const Compressor& compressor = *job.compressor;
  const Aggregation aggregation = compressor.traits().aggregation;
  const bool has_owner = job.owner != SliceJob::kAll;
  const bool is_fused = job.dtype != DType::Float64 && device.coder(compressor).is_fused();
  const std::size_t room = room_for(compressor, whole_parts(job));
  std::size_t values = values_bytes(job), payloads = room, held = 0;
  if (aggregation == Aggregation::Linear && !has_owner) {
    held = BufferPool::lease_bytes(std::exchange(payloads, 0));
  } else if (job.is_relayed || (!has_owner && aggregation == Aggregation::Recompress &&
                                !swaps_payloads(job, ranks))) {
    std::size_t share = 0, payload = 0;
    for (const Pieces& pieces : share_out(job, ranks)) {
      if (pieces.empty()) continue;
      share = std::max(share, share_bytes(pieces));
      payload = std::max({payload, room_for(compressor, pieces), room_for(*job.reducer, pieces)});
    }
    payloads = 2 * BufferPool::lease_bytes(payload);  // A share may not fit the last one's hole.
    if (job.is_relayed || is_fused)
      values = std::max(is_fused ? 0 : values, BufferPool::lease_bytes(share));
  } else if (job.over_senders) {
    values += BufferPool::lease_bytes(2 * job.count() * sizeof(float));
  } else if (is_fused) {
    values = 0;
    if (job.gives_result_to(rank)) payloads *= static_cast<std::size_t>(ranks);
  } else if (!job.gives_result_to(rank) && job.input_dtype() == DType::Float32) {
    values = 0;
  }
  return {
      .scratch = values + BufferPool::lease_bytes(payloads) + coder_workspace_bytes(device, job),
      .held = held};
}

std::unique_ptr<SliceCodec> make_device_codec(ExchangeDevice& device, Operation& op,
                                              const SliceJob& job) {
  return std::make_unique<DeviceCodec>(device, op, job);
}

}  // namespace tersum::runtime
