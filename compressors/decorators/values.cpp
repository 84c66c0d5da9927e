// topk|qint and the like: the elements that one method chooses, their values as another codes them.
//
// Operator   C(x) = what the sparse method decodes, with each value v replaced by Q(v); Q sees the
//            values as one row.
// Source     Basu et al., "Qsparse-local-SGD", NeurIPS 2019 (arXiv 1906.02367), section 2.
// Wire       byte 0     PayloadHeader (16 bytes), flags 0
//            byte 16    uint64 k, the number of values
//            byte 24    a whole payload of the quantiser, for k elements
//            then       the body of the sparse method without its k fp32 values
// Size       24 + that of both, less 4 k
// Bias       contractive if both are, unbiased if both are, else neither
// Exchange   sparse merge
#include <algorithm>
#include <vector>

#include "compressors/decorators.hpp"
#include "compressors/recipe.hpp"
#include "compressors/sparse_method.hpp"
#include "compressors/wire/wire_ids.hpp"

namespace tersum::compressors {
namespace {

Bias joined(Bias a, Bias b) {
  return a == b ? a : Bias::Neither;
}

class WithValues final : public Compressor, public SparseCoder, public HasRecipe {
 public:
  WithValues(std::shared_ptr<const Compressor> sparse, const ValueSource& source,
             std::shared_ptr<const Compressor> quantiser)
      : sparse_(std::move(sparse)),
        source_(source),
        first_(dynamic_cast<const SparseCoder&>(*sparse_)),
        quantiser_(std::move(quantiser)),
        traits_(sparse_->traits()),
        spec_(sparse_->spec() + "|" + quantiser_->spec()) {
    const CompressorTraits& values = quantiser_->traits();
    traits_.wire_id = wire_id::kValues;
    traits_.wire_version = 1;
    traits_.bias = joined(traits_.bias, values.bias);
    traits_.aggregation = Aggregation::SparseMerge;
    // Values are coded in blocks that a cut would move.
    traits_.block_count = 0;
    traits_.fixed_size = traits_.fixed_size && values.fixed_size;
    traits_.randomised = traits_.randomised || values.randomised;
    traits_.feeds_back = traits_.feeds_back && values.feeds_back;
  }

  const CompressorTraits& traits() const noexcept override { return traits_; }
  std::string spec() const override { return spec_; }
  std::size_t max_payload_bytes(std::size_t count) const override {
    const std::size_t most = source_.most_values(count);
    return sizeof(std::uint64_t) + quantiser_->max_payload_bytes(most) +
           sparse_->max_payload_bytes(count) - most * sizeof(float);
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context, CompressorState*,
                       std::span<std::byte> payload) const override {
    return encode_on_host(input, input.data(), context, payload);
  }

  Rounds encode(Encoding& call) const override {
    const std::size_t count = call.x.size(), most = max_payload_bytes(count) - kHeaderBytes;
    const auto body = begin_payload(traits_, 0, count, most, call.payload);
    std::vector<std::byte> room(sparse_->max_payload_bytes(count));
    Encoding first = call;
    first.payload = room;
    for (Rounds rounds = first_.encode(first); rounds.next();) co_yield rounds.round();
    const std::span<const std::byte> plain = first.payload.subspan(kHeaderBytes);
    const std::size_t kept = source_.value_count(plain, count);
    std::vector<float> values(kept);
    const std::size_t start = source_.value_offset();
    if (kept > 0) std::memcpy(values.data(), plain.data() + start, kept * sizeof(float));

    store(body.data(), 0, std::uint64_t{kept});
    std::size_t bytes = sizeof(std::uint64_t);
    bytes += quantiser_->compress(values, row(call.context), nullptr, body.subspan(bytes));
    const auto copy = [&](std::span<const std::byte> part) {
      std::copy(part.begin(), part.end(), body.data() + bytes);
      bytes += part.size();
    };
    copy(plain.first(std::min(start, plain.size())));
    copy(plain.subspan(std::min(start + kept * sizeof(float), plain.size())));
    begin_payload(traits_, 0, count, bytes, call.payload);
    call.payload = call.payload.first(kHeaderBytes + bytes);
  }
  Entries entries_in(std::span<const std::byte> payload, const SliceContext& context,
                     std::size_t count) const override {
    return first_.entries_in(plain(payload, context, count), context, count);
  }
  PassLimits limits(std::size_t count) const override { return first_.limits(count); }
  // What became 0 on the way has not been sent.
  bool zeros_are_sent() const override { return false; }

  void decompress(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> output) const override {
    sparse_->decompress(plain(payload, context, output.size()), context, output);
  }
  void decompress_add(std::span<const std::byte> payload, const SliceContext& context, float scale,
                      std::span<float> accumulator) const override {
    sparse_->decompress_add(plain(payload, context, accumulator.size()), context, scale,
                            accumulator);
  }
  void clear_sent(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> values) const override {
    for (const Element& one : entries_in(payload, context, values.size()))
      if (one.value != 0) values[one.position] = 0;
  }

  void describe(Recipe& recipe) const override {
    recipe = recipe_of(*sparse_);
    recipe.quantises_values = true;
  }

 private:
  static SliceContext row(SliceContext context) {
    context.offset = 0;
    return context;
  }

  // The payload that the sparse method would have made of the decoded values.
  std::vector<std::byte> plain(std::span<const std::byte> payload, const SliceContext& context,
                               std::size_t count) const {
    const std::size_t bytes = payload.size() < kHeaderBytes ? 0 : payload.size() - kHeaderBytes;
    auto body = checked_body(traits_, 0, count, bytes, payload);
    const auto take = [&](std::size_t size) {
      if (size > body.size()) refuse_payload(traits_, "it is cut off");
      const auto part = body.first(size);
      body = body.subspan(size);
      return part;
    };
    const auto kept = load<std::uint64_t>(take(sizeof(std::uint64_t)).data());
    if (kept > source_.most_values(count)) refuse_payload(traits_, "it has too many values");
    if (body.size() < kHeaderBytes) refuse_payload(traits_, "it is cut off");
    std::vector<float> values(kept);
    quantiser_->decompress(take(kHeaderBytes + load<PayloadHeader>(body.data()).body_bytes),
                           row(context), values);

    const std::size_t start = std::min(source_.value_offset(), body.size());
    const CompressorTraits& traits = sparse_->traits();
    const PayloadHeader header{traits.wire_id, traits.wire_version, 0,
                               static_cast<std::uint32_t>(body.size() + kept * sizeof(float)),
                               count};
    std::vector<std::byte> result(kHeaderBytes + header.body_bytes);
    store(result.data(), 0, header);
    std::byte* out = std::copy_n(body.data(), start, result.data() + kHeaderBytes);
    if (kept > 0) std::memcpy(out, values.data(), kept * sizeof(float));
    std::copy(body.begin() + static_cast<std::ptrdiff_t>(start), body.end(),
              out + kept * sizeof(float));
    return result;
  }

  std::shared_ptr<const Compressor> sparse_;
  const ValueSource& source_;  // is *sparse_
  const SparseCoder& first_;   // and so is this
  std::shared_ptr<const Compressor> quantiser_;
  CompressorTraits traits_;
  std::string spec_;
};

}  // namespace

std::shared_ptr<const Compressor> with_values(std::shared_ptr<const Compressor> sparse,
                                              std::shared_ptr<const Compressor> quantiser) {
  const auto* source = dynamic_cast<const ValueSource*>(sparse.get());
  if (source == nullptr || source->most_values(1) == 0 || sparse->make_state(0) != nullptr) {
    throw Error(Code::InvalidArgument,
                sparse->spec() +
                    " sends no values that '|' could code; it works behind topk, "
                    "randomk, randomblock, sidco and gaussiank");
  }
  if (quantiser->traits().sparse || quantiser->make_state(0) != nullptr) {
    throw Error(Code::InvalidArgument,
                quantiser->spec() + " cannot code the values of " + sparse->spec() +
                    "; take a quantiser without error feedback, as in 'topk|qint:bits=4+ef'");
  }
  return std::make_shared<WithValues>(std::move(sparse), *source, std::move(quantiser));
}

}  // namespace tersum::compressors
