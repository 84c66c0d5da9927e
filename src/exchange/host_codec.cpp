// Slices in host memory: the CPU's compressors, on the engine's pool.
#include <algorithm>
#include <bit>
#include <cstring>
#include <limits>
#include <optional>

#include "compressors/kernels/convert.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/run_decoder.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {
namespace {

/// Errors in a payload name its sender.
template <class Decode>
auto naming(int sender, const Decode& decode) {
  try {
    return decode();
  } catch (const Error& error) {
    throw Error(Status(
        error.code(), "payload of rank " + std::to_string(sender) + ": " + error.status().message(),
        {}, sender));
  }
}

class HostCodec final : public SliceCodec {
 public:
  HostCodec(Operation& op, const SliceJob& job)
      : op_(op),
        job_(job),
        count_(job.count()),
        parts_(whole_parts(job)),
        results_are_values_(job.dtype == DType::Float32),
        plan_(job, op.size(), op.rank()) {
    if (!job.dense && !results_are_values_) values_ = floats(count_);
  }

  std::span<std::byte> message(std::size_t bytes) override {
    plan_.place(bytes);  // for the sake of codecs whose memory it is
    return op_.scratch(bytes);
  }
  Task<std::span<const std::byte>> gather() override;
  std::span<std::byte> sums() override;
  Task<> scatter() override;
  Task<std::span<const std::byte>> encode_bodies() override;
  Task<> decode_bodies(std::span<const std::byte> bodies) override;
  Task<> encode(std::span<const Pieces> shares, std::span<std::span<std::byte>> messages) override;
  Task<std::size_t> encode_sum(std::span<const Piece> pieces,
                               std::span<const PayloadMessage> payloads,
                               std::span<std::byte> out) override;
  Task<> store_sum(std::span<const PayloadMessage> payloads) override;
  Task<> store(std::span<const Pieces> shares, std::span<const PayloadMessage> payloads) override;
  Task<> store(std::span<const std::byte> values) override;
  std::optional<bool> finite() const noexcept override { return finite_; }

 private:
  std::span<float> floats(std::size_t count) {
    auto bytes = op_.scratch(count * sizeof(float));
    return {reinterpret_cast<float*>(bytes.data()), count};
  }
  std::span<float> values_of(const Piece& piece) const {
    if (!results_are_values_) return values_.subspan(piece.at, piece.count);
    return {reinterpret_cast<float*>(piece.part->result) + piece.begin, piece.count};
  }
  std::span<const float> input_of(const Piece& piece) const;
  void average(std::span<float> values) const noexcept;
  /// Values that all ranks have in common become the piece's result, and are looked at while they are
  /// in the cache.
  void deliver(const Piece& piece);
  std::size_t encode_pieces(std::span<const Piece> pieces, bool sums,
                            std::span<std::byte> out) const;
  /// Decodes payloads of `compressor` to values, or adds them there.
  void decode(const Compressor& compressor, std::span<const Piece> pieces,
              const PayloadMessage& message, bool add) const;
  /// store_sum() run by run, if all payloads can be decoded so. Else false, and nothing has happened.
  bool store_in_runs(std::span<const PayloadMessage> payloads);
  std::size_t element() const noexcept { return element_bytes(job_.dtype); }
  /// The parts follow each other in memory, as in a framework's bucket: they need no copy.
  template <class Pointer>
  bool in_one_run(Pointer SlicePart::*place) const noexcept {
    const auto address = [&](const Piece& piece) {
      return reinterpret_cast<std::uintptr_t>(piece.part->*place);
    };
    return !parts_.empty() && std::ranges::all_of(parts_, [&](const Piece& piece) {
      return address(piece) == address(parts_.front()) + piece.at * element();
    });
  }
  std::uint32_t me() const { return static_cast<std::uint32_t>(op_.group().world()); }

  Operation& op_;
  const SliceJob& job_;
  const std::size_t count_;
  const Pieces parts_;
  const bool results_are_values_;  // they are fp32, too
  MessagePlan plan_;
  std::span<float> values_;        // else
  std::span<std::byte> sums_;      // dense, several parts
  std::span<std::byte> payloads_;  // linear: of all parts, one after the other
  std::vector<std::size_t> sizes_;
  std::optional<bool> finite_;
};

/// The piece's elements as fp32: the user's own memory if it is fp32, else converted to its values.
std::span<const float> HostCodec::input_of(const Piece& piece) const {
  const std::byte* data = piece.part->data + piece.begin * element();
  const CompressorTraits& traits = job_.compressor->traits();
  // A method that looks at some elements only would keep an infinity to itself.
  if (traits.sparse && traits.randomised &&
      !compressors::all_finite(job_.dtype, data, piece.count)) {
    std::ranges::fill(values_of(piece), std::numeric_limits<float>::quiet_NaN());
    return values_of(piece);
  }
  if (job_.dtype == DType::Float32) return {reinterpret_cast<const float*>(data), piece.count};
  compressors::to_float(job_.dtype, data, values_of(piece).data(), piece.count);
  return values_of(piece);
}

void HostCodec::average(std::span<float> values) const noexcept {
  if (job_.op != ReduceOp::Average) return;
  const float divisor = static_cast<float>(op_.size());
  if (std::has_single_bit(static_cast<unsigned>(op_.size())))  // the same bits, and quicker
    return compressors::kernels::multiply(values.data(), 1 / divisor, values.data(), values.size());
  for (float& value : values) value /= divisor;
}

void HostCodec::deliver(const Piece& piece) {
  SliceContext context = piece.part->context;
  context.offset += piece.begin;
  const std::span<float> values = values_of(piece);
  job_.compressor->receive(values, context, piece.part->state);
  std::byte* const result = piece.part->result + piece.begin * element();
  if (piece.count > 0 && !results_are_values_)
    compressors::from_float(values.data(), job_.dtype, result, piece.count);
  // As it is in its own type, which may hold less than fp32.
  finite_ = finite_.value_or(true) && compressors::all_finite(job_.dtype, result, piece.count);
}

Task<std::span<const std::byte>> HostCodec::gather() {
  if (in_one_run(&SlicePart::data)) co_return std::span(job_.parts[0].data, count_ * element());
  auto gathered = message(count_ * element());
  auto copy = op_.compute(gathered.size(), [&] {
    for (const Piece& piece : parts_)
      if (piece.count > 0)
        std::memcpy(gathered.data() + piece.at * element(), piece.part->data,
                    piece.count * element());
  });
  co_await copy;
  co_return gathered;
}

std::span<std::byte> HostCodec::sums() {
  if (in_one_run(&SlicePart::result)) return {job_.parts[0].result, count_ * element()};
  if (sums_.empty()) sums_ = message(count_ * element());
  return sums_;
}

Task<> HostCodec::scatter() {
  if (in_one_run(&SlicePart::result)) co_return;
  auto copy = op_.compute(sums_.size(), [&] {
    for (const Piece& piece : parts_)
      if (piece.count > 0)
        std::memcpy(piece.part->result, sums_.data() + piece.at * element(),
                    piece.count * element());
  });
  co_await copy;
}

Task<std::span<const std::byte>> HostCodec::encode_bodies() {
  constexpr std::size_t kHeader = sizeof(PayloadHeader);
  const Compressor& compressor = *job_.compressor;
  payloads_ = op_.scratch(room_for(compressor, parts_));
  auto bodies = message(bodies_of(compressor, parts_));
  sizes_.resize(parts_.size());
  std::size_t body = 0;
  auto run = op_.compute(count_ * 4, [&] {
    std::size_t at = 0;
    for (std::size_t i = 0; i < parts_.size(); ++i) {
      const Piece& piece = parts_[i];
      auto payload = payloads_.subspan(at, compressor.max_payload_bytes(piece.count));
      sizes_[i] =
          compressor.compress(input_of(piece), piece.part->context, piece.part->state, payload);
      if (sizes_[i] > kHeader)
        std::memcpy(bodies.data() + body, payload.data() + kHeader, sizes_[i] - kHeader);
      body += sizes_[i] - kHeader;
      at += payload_stride(sizes_[i]);
    }
  });
  co_await run;
  co_return bodies.first(body);
}

Task<> HostCodec::decode_bodies(std::span<const std::byte> bodies) {
  constexpr std::size_t kHeader = sizeof(PayloadHeader);
  auto run = op_.compute(count_ * 4, [&] {
    std::size_t at = 0, body = 0;
    for (std::size_t i = 0; i < parts_.size(); ++i) {
      const Piece& piece = parts_[i];
      if (sizes_[i] > kHeader)
        std::memcpy(payloads_.data() + at + kHeader, bodies.data() + body, sizes_[i] - kHeader);
      job_.compressor->decompress(payloads_.subspan(at, sizes_[i]), piece.part->context,
                                  values_of(piece));
      deliver(piece);
      body += sizes_[i] - kHeader;
      at += payload_stride(sizes_[i]);
    }
  });
  co_await run;
}

/// One payload after the other: of gradients, or of their sums. Returns the bytes written.
std::size_t HostCodec::encode_pieces(std::span<const Piece> pieces, bool sums,
                                     std::span<std::byte> out) const {
  const Compressor& compressor = sums ? *job_.reducer : *job_.compressor;
  std::size_t at = 0;
  for (const Piece& piece : pieces) {
    if (sums) average(values_of(piece));
    const auto values = sums ? std::span<const float>(values_of(piece)) : input_of(piece);
    const std::size_t bytes =
        compressor.compress(values, context_of(piece, sums ? kReducerRank : me()),
                            sums ? piece.part->reducer_state : piece.part->state,
                            out.subspan(at, compressor.max_payload_bytes(piece.count)));
    const std::size_t stride = payload_stride(bytes);
    if (at + stride <= out.size())
      std::memset(out.data() + at + bytes, 0, stride - bytes);  // no stray bytes on the wire
    at += stride;
  }
  return at;
}

void HostCodec::decode(const Compressor& compressor, std::span<const Piece> pieces,
                       const PayloadMessage& message, bool add) const {
  std::size_t at = 0;
  for (const Piece& piece : pieces) {
    const auto payload = payload_at(message.bytes, at, message.sender);
    const SliceContext context = context_of(piece, message.encoder);
    naming(message.sender, [&] {
      if (add)
        compressor.decompress_add(payload, context, 1.0f, values_of(piece));
      else
        compressor.decompress(payload, context, values_of(piece));
    });
    at += payload_stride(payload.size());
  }
}

bool HostCodec::store_in_runs(std::span<const PayloadMessage> payloads) {
  constexpr std::size_t kRun = 8192;
  std::vector<std::size_t> at(payloads.size());
  std::vector<std::vector<std::unique_ptr<compressors::RunDecoder>>> decoders(parts_.size());
  for (std::size_t i = 0; i < parts_.size(); ++i)
    for (std::size_t p = 0; p < payloads.size(); ++p) {
      const auto payload = payload_at(payloads[p].bytes, at[p], payloads[p].sender);
      at[p] += payload_stride(payload.size());
      auto decoder = naming(payloads[p].sender, [&] {
        return compressors::open_runs(*job_.compressor, payload,
                                      context_of(parts_[i], payloads[p].encoder), parts_[i].count);
      });
      if (!decoder) return false;
      decoders[i].push_back(std::move(decoder));
    }
  for (std::size_t i = 0; i < parts_.size(); ++i) {
    const Piece& part = parts_[i];
    for (std::size_t first = 0; first < part.count; first += kRun) {
      const Piece run{part.part, first, std::min(kRun, part.count - first), part.at + first};
      const std::span<float> values = values_of(run);
      std::ranges::fill(values, 0.0f);
      for (const auto& decoder : decoders[i]) decoder->add_next(values);
      average(values);
      deliver(run);
    }
  }
  return true;
}

Task<> HostCodec::encode(std::span<const Pieces> shares, std::span<std::span<std::byte>> messages) {
  auto run = op_.compute(count_ * 4, [&] {
    for (std::size_t i = 0; i < shares.size(); ++i)
      messages[i] = messages[i].first(encode_pieces(shares[i], false, messages[i]));
  });
  co_await run;
}

Task<std::size_t> HostCodec::encode_sum(std::span<const Piece> pieces,
                                        std::span<const PayloadMessage> payloads,
                                        std::span<std::byte> out) {
  std::size_t bytes = 0;
  auto run = op_.compute(count_ * 4, [&] {
    for (const PayloadMessage& payload : payloads)
      decode(*job_.compressor, pieces, payload, &payload != payloads.data());
    bytes = encode_pieces(pieces, true, out);
  });
  co_await run;
  co_return bytes;
}

Task<> HostCodec::store_sum(std::span<const PayloadMessage> payloads) {
  auto run = op_.compute(count_ * 4, [&] {
    if (store_in_runs(payloads)) return;
    for (const Piece& piece : parts_) std::ranges::fill(values_of(piece), 0.0f);
    for (const PayloadMessage& payload : payloads) decode(*job_.compressor, parts_, payload, true);
    for (const Piece& piece : parts_) {
      average(values_of(piece));
      deliver(piece);
    }
  });
  co_await run;
}

Task<> HostCodec::store(std::span<const Pieces> shares, std::span<const PayloadMessage> payloads) {
  auto run = op_.compute(count_ * 4, [&] {
    for (std::size_t i = 0; i < shares.size(); ++i) {
      decode(*job_.reducer, shares[i], payloads[i], false);
      for (const Piece& piece : shares[i]) deliver(piece);
    }
  });
  co_await run;
}

Task<> HostCodec::store(std::span<const std::byte> values) {
  auto run = op_.compute(values.size(), [&] {
    for (const Piece& piece : parts_) {
      if (piece.count > 0)
        std::memcpy(values_of(piece).data(), values.data() + piece.at * sizeof(float),
                    piece.count * sizeof(float));
      deliver(piece);
    }
  });
  co_await run;
}

}  // namespace

std::unique_ptr<SliceCodec> make_host_codec(Operation& op, const SliceJob& job) {
  return std::make_unique<HostCodec>(op, job);
}

}  // namespace tersum::runtime
