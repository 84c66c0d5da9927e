// Slices in host memory: the CPU's compressors, on the engine's pool.
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <optional>
#include <utility>

#include "compressors/kernels/convert.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/run_decoder.hpp"
#include "compressors/wire/lean_math.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {
namespace {

constexpr std::size_t kCachedCount = 1 << 19;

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

/// The payloads of some messages, piece after piece.
class Payloads {
 public:
  Payloads(const Compressor& compressor, std::span<const PayloadMessage> messages)
      : compressor_(compressor),
        messages_(messages),
        at_(messages.size()),
        payloads_(messages.size()) {}

  void go_to(const Piece& next) {
    piece_ = &next;
    for (std::size_t m = 0; m < messages_.size(); ++m) {
      payloads_[m] = payload_at(messages_[m].bytes, at_[m], messages_[m].sender);
      at_[m] += payload_stride(payloads_[m].size());
    }
  }
  /// Adds them up: to `values`, or with `add` onto them.
  void decode(std::span<float> values, bool add) const {
    for (std::size_t m = 0; m < messages_.size(); ++m)
      naming(messages_[m].sender, [&] {
        if (add || m > 0)
          compressor_.decompress_add(payloads_[m], context(m), 1.0f, values);
        else
          compressor_.decompress(payloads_[m], context(m), values);
      });
  }
  /// `values` become the mean of those that are not 0.
  void decode_mean(std::span<float> values) const {
    std::vector<float> term(values.size());
    std::vector<std::uint32_t> senders(values.size());
    std::ranges::fill(values, 0.0f);
    for (std::size_t m = 0; m < messages_.size(); ++m) {
      naming(messages_[m].sender, [&] { compressor_.decompress(payloads_[m], context(m), term); });
      for (std::size_t i = 0; i < values.size(); ++i) {
        values[i] += term[i];
        senders[i] += term[i] != 0;
      }
    }
    for (std::size_t i = 0; i < values.size(); ++i)
      values[i] /= static_cast<float>(std::max(senders[i], 1u));
  }
  /// Empty unless all of them can be decoded run by run.
  std::vector<std::unique_ptr<compressors::RunDecoder>> open_runs() const {
    std::vector<std::unique_ptr<compressors::RunDecoder>> decoders;
    for (std::size_t m = 0; m < messages_.size(); ++m) {
      decoders.push_back(naming(messages_[m].sender, [&] {
        return compressors::open_runs(compressor_, payloads_[m], context(m), piece_->count);
      }));
      if (!decoders.back()) return {};
    }
    return decoders;
  }

 private:
  SliceContext context(std::size_t m) const { return context_of(*piece_, messages_[m].encoder); }

  const Compressor& compressor_;
  std::span<const PayloadMessage> messages_;
  std::vector<std::size_t> at_;
  std::vector<std::span<const std::byte>> payloads_;
  const Piece* piece_ = nullptr;
};

/// Appends the payload of `values` to the `at` bytes in `out`. Returns how many there are then.
std::size_t append_payload(const Compressor& compressor, std::span<const float> values,
                           const SliceContext& context, CompressorState* state,
                           std::span<std::byte> out, std::size_t at) {
  const auto room = out.subspan(at, compressor.payload_room(values.size(), context.columns));
  const std::size_t bytes = compressor.compress(values, context, state, room);
  const std::size_t stride = payload_stride(bytes);
  if (at + stride <= out.size())
    std::memset(out.data() + at + bytes, 0, stride - bytes);  // no stray bytes on the wire
  return at + stride;
}

/// Calls use(row, first) for each row of a panel. `first` counts the panel's elements before it.
template <class Use>
void for_each_row(const Piece& panel, const Use& use) {
  for (std::size_t first = 0, skip = 0; first < panel.count;
       first += panel.panel_width, skip += panel.row_gap()) {
    const std::size_t count = std::min<std::size_t>(panel.panel_width, panel.count - first);
    use(Piece{panel.part, panel.begin + first + skip, count, panel.at + first + skip}, first);
  }
}

class HostCodec final : public SliceCodec {
 public:
  HostCodec(Operation& op, const SliceJob& job)
      : op_(op),
        job_(job),
        count_(job.count()),
        parts_(whole_parts(job)),
        results_are_values_(job.dtype == DType::Float32 && job.gives_result_to(op.rank())),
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
  void free_values() override {
    if (!values_.empty()) op_.give_back(std::as_writable_bytes(std::exchange(values_, {})));
  }
  Task<std::size_t> encode_sum(std::span<const Piece> pieces,
                               std::span<const PayloadMessage> payloads,
                               std::span<std::byte> out) override;
  Task<> store_sum(std::span<const PayloadMessage> payloads) override;
  Task<> store(std::span<const Pieces> shares, std::span<const PayloadMessage> payloads) override;
  Task<> store_values(std::span<const std::byte> values) override;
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
  void deliver(const Piece& piece, std::span<float> values);
  void deliver(const Piece& piece) { deliver(piece, values_of(piece)); }
  /// Delivers what `payloads` hold: the ranks' terms, or else one result.
  void deliver(std::span<const Piece> pieces, Payloads payloads, bool are_terms);
  /// Delivers this rank's own elements plus the other ranks' `sum`.
  void add_to_own(std::span<const Piece> pieces, Payloads sum);
  /// Sets the values of `piece` to this rank's term of the sum or average.
  void load_own(const Piece& piece);
  /// Delivers the result that `payloads` hold of a panel, or adds it to this rank's own elements.
  void deliver_panel(const Piece& panel, const Payloads& payloads, bool adds);
  std::unique_ptr<float[]> packed_input_of(const Piece& panel) const;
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
  std::uint32_t me() const { return encoder_of(op_, job_, op_.rank()); }

  Operation& op_;
  const SliceJob& job_;
  const std::size_t count_;
  const Pieces parts_;
  const bool results_are_values_;  // they are fp32, too, and this rank gets them
  MessagePlan plan_;
  std::span<float> values_;        // else
  std::span<std::byte> sums_;      // dense, several parts
  std::span<std::byte> payloads_;  // linear: of all parts, one after the other
  std::vector<std::size_t> sizes_;
  std::optional<bool> finite_;
};

/// The piece's elements as fp32: the user's own memory if it is fp32, else converted to its values.
std::span<const float> HostCodec::input_of(const Piece& piece) const {
  const DType dtype = job_.input_dtype();
  const std::byte* data = piece.part->data + piece.begin * element_bytes(dtype);
  const CompressorTraits& traits = job_.compressor->traits();
  // A method that looks at some elements only would keep an infinity to itself.
  if (traits.sparse && traits.randomised && !compressors::all_finite(dtype, data, piece.count)) {
    std::ranges::fill(values_of(piece), std::numeric_limits<float>::quiet_NaN());
    return values_of(piece);
  }
  if (dtype == DType::Float32) return {reinterpret_cast<const float*>(data), piece.count};
  compressors::to_float(dtype, data, values_of(piece).data(), piece.count);
  return values_of(piece);
}

/// Returns the elements of a panel as fp32, without the gaps between its rows.
std::unique_ptr<float[]> HostCodec::packed_input_of(const Piece& panel) const {
  auto packed = std::make_unique_for_overwrite<float[]>(panel.count);
  for_each_row(panel, [&](const Piece& row, std::size_t first) {
    std::ranges::copy(input_of(row), &packed[first]);
  });
  return packed;
}

void HostCodec::average(std::span<float> values) const noexcept {
  if (job_.op != ReduceOp::Average) return;
  const float divisor = static_cast<float>(op_.size());
  if (std::has_single_bit(static_cast<unsigned>(op_.size())))  // the same bits, and quicker
    return compressors::kernels::multiply(values.data(), 1 / divisor, values.data(), values.size());
  for (float& value : values) value /= divisor;
}

void HostCodec::deliver(const Piece& piece, std::span<float> values) {
  SliceContext context = piece.part->context;
  context.offset += piece.begin;
  job_.compressor->receive(values, context, piece.part->state);
  std::byte* const result = piece.part->result + piece.begin * element();
  if (piece.count > 0 && !results_are_values_)
    compressors::from_float(values.data(), job_.dtype, result, piece.count);
  // As it is in its own type, which may hold less than fp32.
  bool is_finite = compressors::all_finite(job_.dtype, result, piece.count);
  if (const float limit = saturation_limit(job_, op_.size()); !is_finite && std::isfinite(limit)) {
    for (float& value : values) value = compressors::lean::saturated(value, limit);
    compressors::from_float(values.data(), job_.dtype, result, piece.count);
    is_finite = compressors::all_finite(job_.dtype, result, piece.count);
  }
  finite_ = finite_.value_or(true) && is_finite;
}

void HostCodec::deliver_panel(const Piece& panel, const Payloads& payloads, bool adds) {
  const auto packed = std::make_unique_for_overwrite<float[]>(panel.count);
  payloads.decode({packed.get(), panel.count}, false);
  for_each_row(panel, [&](const Piece& row, std::size_t first) {
    float* const values = values_of(row).data();
    if (adds) {
      load_own(row);
      compressors::kernels::add_scaled(values, 1, &packed[first], row.count);
    } else {
      std::copy_n(&packed[first], row.count, values);
    }
    deliver(row);
  });
}

void HostCodec::deliver(std::span<const Piece> pieces, Payloads payloads, bool are_terms) {
  constexpr std::size_t kRun = compressors::RunDecoder::kRun;
  alignas(64) std::array<float, kRun> room;
  for (const Piece& piece : pieces) {
    payloads.go_to(piece);
    if (piece.is_panel()) {
      deliver_panel(piece, payloads, false);
      continue;
    }
    if (job_.over_senders) {
      payloads.decode_mean(values_of(piece));
      deliver(piece);
      continue;
    }
    const auto decoders = payloads.open_runs();
    const std::size_t step = decoders.empty() ? piece.count : kRun;
    const bool in_room = !decoders.empty() && !results_are_values_;
    std::size_t done = 0;
    do {  // empty payloads are checked, too
      const Piece run{piece.part, piece.begin + done, std::min(step, piece.count - done),
                      piece.at + done};
      const std::span<float> values = in_room ? std::span(room.data(), run.count) : values_of(run);
      if (are_terms) std::ranges::fill(values, 0.0f);
      if (decoders.empty()) payloads.decode(values, are_terms);
      for (const auto& decoder : decoders)
        are_terms ? decoder->add_next(values) : decoder->write_next(values);
      if (are_terms) average(values);
      deliver(run, values);
      done += run.count;
    } while (done < piece.count);
  }
}

void HostCodec::load_own(const Piece& piece) {
  const std::span<const float> own = input_of(piece);
  const std::span<float> values = values_of(piece);
  if (own.data() != values.data()) std::ranges::copy(own, values.begin());
  average(values);
}

void HostCodec::add_to_own(std::span<const Piece> pieces, Payloads sum) {
  for (const Piece& piece : pieces) {
    sum.go_to(piece);
    if (piece.is_panel()) {
      deliver_panel(piece, sum, true);
      continue;
    }
    load_own(piece);
    sum.decode(values_of(piece), true);
    deliver(piece);
  }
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
      auto payload = payloads_.subspan(at, compressor.payload_room(piece.count, piece.columns()));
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

Task<> HostCodec::encode(std::span<const Pieces> shares, std::span<std::span<std::byte>> messages) {
  auto run = op_.compute(count_ * 4, [&] {
    for (std::size_t i = 0; i < shares.size(); ++i) {
      std::size_t bytes = 0;
      for (const Piece& piece : shares[i]) {
        const auto packed = piece.is_panel() ? packed_input_of(piece) : nullptr;
        const auto input = packed ? std::span<const float>(packed.get(), piece.count) : input_of(piece);
        bytes = append_payload(*job_.compressor, input, context_of(piece, me()), piece.part->state,
                               messages[i], bytes);
      }
      messages[i] = messages[i].first(bytes);
    }
  });
  co_await run;
}

Task<std::size_t> HostCodec::encode_sum(std::span<const Piece> pieces,
                                        std::span<const PayloadMessage> payloads,
                                        std::span<std::byte> out) {
  std::size_t bytes = 0;
  auto run = op_.compute(count_ * 4, [&] {
    Payloads terms(*job_.compressor, payloads);
    for (const Piece& piece : pieces) {
      // The heap hands out what the last slice had, which is still in the cache. Large blocks would be new pages.
      const auto room = piece.count <= kCachedCount || piece.is_panel()
                            ? std::make_unique_for_overwrite<float[]>(piece.count)
                            : nullptr;
      const std::span<float> sum = room ? std::span(room.get(), piece.count) : values_of(piece);
      terms.go_to(piece);
      terms.decode(sum, false);
      average(sum);
      bytes = append_payload(*job_.reducer, sum, context_of(piece, kReducerRank),
                             piece.part->reducer_state, out, bytes);
    }
  });
  co_await run;
  co_return bytes;
}

Task<> HostCodec::store_sum(std::span<const PayloadMessage> payloads) {
  if (values_.empty() && !results_are_values_) values_ = floats(count_);  // after free_values()
  auto run = op_.compute(count_ * 4, [&] { deliver(parts_, {*job_.compressor, payloads}, true); });
  co_await run;
}

Task<> HostCodec::store(std::span<const Pieces> shares, std::span<const PayloadMessage> payloads) {
  auto run = op_.compute(count_ * 4, [&] {
    for (std::size_t i = 0; i < shares.size(); ++i) {
      if (job_.is_relayed)
        add_to_own(shares[i], {*job_.reducer, payloads.subspan(i, 1)});
      else
        deliver(shares[i], {*job_.reducer, payloads.subspan(i, 1)}, false);
    }
  });
  co_await run;
}

Task<> HostCodec::store_values(std::span<const std::byte> values) {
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
