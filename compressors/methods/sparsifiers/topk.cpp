// topk: the k elements of largest magnitude, exactly.
//
// Operator   C(x)_i = x_i for the k largest |x_i|, else 0; k = max(1, round_half_up(ratio * count))
//            or the given k, at most count. Of equal magnitudes the lowest index is kept.
//            Magnitudes are compared as the bits of |x|, so that NaN is larger than infinity and
//            non-finite elements are sent before all others.
// Source     Aji and Heafield, EMNLP 2017 (arXiv 1704.05021); Stich et al., NeurIPS 2018 (arXiv
//            1809.07599). Indices: see elias_fano.hpp.
// Wire       byte 0         PayloadHeader (16 bytes), flags 0
//            byte 16        k values, fp32, in the order of their indices
//            byte 16 + 4k   their indices, Elias-Fano: k * l low bits, then k + ((count - 1) >> l)
//                           bits, each part padded to a byte; l = floor(log2(count / k))
// Size       16 + 4 k + ceil(k l / 8) + ceil((k + ((count - 1) >> l)) / 8); fixed by count and k;
//            about 5.1 bytes per kept element at ratio 0.01
// Bias       contractive, delta >= k / count; idempotent
// Exchange   sparse merge
#include <algorithm>
#include <limits>

#include "compressors/methods.hpp"
#include "compressors/recipe.hpp"
#include "compressors/selection/largest.hpp"
#include "compressors/run_decoder.hpp"
#include "compressors/sparse_method.hpp"
#include "compressors/state/carried.hpp"
#include "compressors/wire/elias_fano.hpp"

namespace tersum::compressors {
namespace {

/// Elements that are carried over while they are looked at; those that are sent must be dropped.
class CarriedElements final : public Elements {
 public:
  explicit CarriedElements(Carried& carried) : carried_(carried), plain_(carried.plain_sum(0)) {}
  float at(std::size_t position) override {
    if (plain_) return plain_->gradient[position] + plain_->factor * plain_->residual[position];
    float sum = 0;
    carried_.add(position, {&sum, 1});
    return sum;
  }
  Piece select(std::size_t first, std::span<float> room, std::uint32_t threshold,
               std::uint32_t* out) override {
    if (plain_) {
      const PlainSum sum = plain_->from(first);
      return {room.data(),
              kernels::add_and_select(sum.gradient, sum.factor, sum.residual, room.data(),
                                      threshold, out, room.size(), sum.rest(512))};
    }
    carried_.add(first, room);
    carried_.keep(first, room, nullptr);
    return {room.data(), kernels::select_at_least(room.data(), threshold, out, room.size())};
  }
  void drop(std::span<const Element> sent) {
    for (const Element& one : sent) {
      if (plain_)
        plain_->next[one.position] = 0;
      else
        carried_.drop(one.position);
    }
  }

 private:
  Carried& carried_;
  const std::optional<PlainSum> plain_;
};

class TopK final : public SparseMethod<TopK>,
                   public ValueSource,
                   public SparseCoder,
                   public PiecewiseMethod,
                   public RunwiseMethod,
                   public HasRecipe {
 public:
  explicit TopK(KeepRule rule)
      : SparseMethod({.name = "topk",
                      .wire_id = wire_id::kTopK,
                      .wire_version = 1,
                      .bias = Bias::Contractive,
                      .aggregation = Aggregation::SparseMerge,
                      .block_count = 0,
                      .fixed_size = true,
                      .randomised = false,
                      .sparse = true,
                      .payload_dtype = DType::Float32},
                     "topk:" + to_string(rule), rule) {}

  std::size_t max_payload_bytes(std::size_t count) const override {
    return kHeaderBytes + body_bytes(EliasFanoLayout(count, rule_.kept(count)));
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context, CompressorState*,
                       std::span<std::byte> payload) const override {
    return encode_on_host(input, input.data(), context, payload);
  }

  Rounds encode(Encoding& call) const override {
    Entries chosen;
    call.passes.choose(call.x, ByRank{rule_.kept(call.x.size())}, chosen);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    call.payload = call.payload.first(write(call.x.size(), chosen, call.payload));
  }
  Entries entries_in(std::span<const std::byte> payload, const SliceContext& context,
                     std::size_t count) const override {
    return read_entries(payload, context, count);
  }
  PassLimits limits(std::size_t count) const override { return {rule_.kept(count)}; }

  std::size_t compress_carried(std::size_t count, const SliceContext&, std::span<std::byte> payload,
                               Carried& carried) const override {
    CarriedElements elements(carried);
    const auto chosen = select_largest(elements, count, rule_.kept(count));
    const std::size_t bytes = write(count, chosen, payload);
    elements.drop(chosen);
    return bytes;
  }

  std::size_t value_offset() const noexcept override { return 0; }
  std::size_t value_count(std::span<const std::byte>, std::size_t count) const override {
    return rule_.kept(count);
  }
  std::size_t most_values(std::size_t count) const override { return rule_.kept(count); }

  class Reader {
   public:
    Reader(const EliasFanoLayout& layout, std::span<const std::byte> body)
        : kept_(layout.kept()),
          values_(body.data()),
          indices_(layout, body.subspan(kept_ * sizeof(float))) {}
    std::size_t kept() const { return kept_; }
    float next(std::size_t& index) {
      index = indices_.next();
      return load<float>(values_, read_++);
    }

   private:
    std::size_t kept_;
    std::size_t read_ = 0;
    const std::byte* values_;
    EliasFanoReader indices_;
  };

  Reader open(std::span<const std::byte> payload, const SliceContext&, std::size_t count) const {
    const EliasFanoLayout layout(count, rule_.kept(count));
    const auto body = checked_body(traits(), 0, count, body_bytes(layout), payload);
    if (!valid_elias_fano(layout, body.subspan(layout.kept() * sizeof(float)))) {
      refuse_payload(traits(), "indices are not k increasing numbers below count");
    }
    return Reader(layout, body);
  }

  /// Indices ascend, so each run has the next ones.
  class Runs final : public RunDecoder {
   public:
    explicit Runs(const Reader& reader) : reader_(reader), left_(reader.kept()) { advance(); }
    void write_next(std::span<float> output) override {
      std::ranges::fill(output, 0.0f);
      for (; next_ < first_ + output.size(); advance()) output[next_ - first_] = value_;
      first_ += output.size();
    }
    void add_next(std::span<float> output) override {
      for (; next_ < first_ + output.size(); advance()) output[next_ - first_] += value_;
      first_ += output.size();
    }

   private:
    void advance() {
      if (left_ == 0)
        next_ = std::numeric_limits<std::size_t>::max();
      else
        --left_, value_ = reader_.next(next_);
    }

    Reader reader_;
    std::size_t left_, next_ = 0, first_ = 0;
    float value_ = 0;
  };

  std::unique_ptr<RunDecoder> open_runs(std::span<const std::byte> payload,
                                        const SliceContext& context,
                                        std::size_t count) const override {
    return std::make_unique<Runs>(open(payload, context, count));
  }

  void describe(Recipe& recipe) const override { recipe.keep = rule_; }

 private:
  static std::size_t body_bytes(const EliasFanoLayout& layout) {
    return layout.kept() * sizeof(float) + layout.bytes();
  }

  std::size_t write(std::size_t count, std::span<const Element> chosen,
                    std::span<std::byte> payload) const {
    const EliasFanoLayout layout(count, chosen.size());
    const auto body = begin_payload(traits(), 0, count, body_bytes(layout), payload);
    if (chosen.empty()) return kHeaderBytes;
    EliasFanoWriter indices(layout, body.data() + chosen.size() * sizeof(float));
    for (std::size_t i = 0; i < chosen.size(); ++i) {
      indices.put(chosen[i].position);
      store(body.data(), i, chosen[i].value);
    }
    indices.finish();
    return kHeaderBytes + body.size();
  }
};

}  // namespace

std::shared_ptr<const Compressor> make_topk(SpecParameters& parameters) {
  return std::make_shared<TopK>(get_keep_rule(parameters));
}

}  // namespace tersum::compressors
