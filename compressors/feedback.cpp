#include "compressors/feedback.hpp"

#include <cstdlib>
#include <numeric>

#include "compressors/around_method.hpp"
#include "compressors/methods.hpp"
#include "compressors/spec.hpp"
#include "compressors/state/carried_residual.hpp"
#include "compressors/text.hpp"

namespace tersum::compressors {
namespace {

/// Memory: CarriedInFull or CarriedInSmall.
template <class Memory>
class Feedback final : public AroundMethod {
 public:
  Feedback(std::shared_ptr<const Compressor> base, std::string spec, CompressorTraits traits,
           const FeedbackFactors& factors, std::shared_ptr<const Compressor> reducer = nullptr)
      : AroundMethod(std::move(base), std::move(spec), traits),
        factors_(factors),
        reducer_(std::move(reducer)),
        // In pieces, a sparse method keeps what it has added up.
        pieces_(factors.sent == factors.kept || !traits.sparse
                    ? dynamic_cast<const PiecewiseMethod*>(&this->base())
                    : nullptr) {}

  std::unique_ptr<CompressorState> make_state(std::size_t count) const override {
    return Memory::make_state(count, factors_, base().make_state(count));
  }
  std::shared_ptr<const Compressor> reducer() const override { return reducer_; }

  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const override {
    Memory carried(state, spec(), input, context, factors_);
    std::size_t bytes = 0;
    if (pieces_ != nullptr) {
      bytes = pieces_->compress_carried(input.size(), context, payload, carried);
    } else {
      const std::span<float> sum = carried.room();
      carried.add(0, sum);
      bytes = base().compress(sum, context, carried.inner(), payload);
      if (factors_.sent != factors_.kept) carried.add(0, factors_.kept, sum);
      base().decompress_add(payload.first(bytes), context, -1.0f, sum);
      carried.keep(0, sum, nullptr);
    }
    if (factors_.momentum) base().clear_sent(payload.first(bytes), context, carried.velocity());
    carried.finish();
    return bytes;
  }

  void describe(Recipe& recipe) const override {
    recipe = recipe_with_feedback<Memory>(base(), factors_);
  }

 private:
  FeedbackFactors factors_;
  std::shared_ptr<const Compressor> reducer_;
  const PiecewiseMethod* pieces_;  // the base, if it is one
};

CompressorTraits with_residual(CompressorTraits traits) {
  traits.keeps_gradients = true;
  // Sums of 16-bit bodies are rounded: only who owns them can feed back what that loses.
  if (traits.aggregation == Aggregation::Linear && element_bytes(traits.payload_dtype) < 4)
    traits.aggregation = Aggregation::Recompress;
  return traits;
}

void require_error_to_feed_back(const Compressor& base) {
  const CompressorTraits& traits = base.traits();
  if (traits.wire_id == wire_id::kNone) {
    throw Error(Code::InvalidArgument,
                "none loses nothing, so there is no error to feed back; remove '+ef'");
  }
  // Methods with rounds may remember other things, too.
  const bool has_rounds = traits.aggregation == Aggregation::Rounds;
  if (has_rounds ? traits.keeps_gradients && traits.feeds_back : base.make_state(0) != nullptr) {
    throw Error(Code::InvalidArgument,
                base.spec() + ": it has error feedback of its own; remove '+ef'");
  }
  if (!traits.feeds_back) {
    throw Error(
        Code::InvalidArgument,
        base.spec() +
            ": its errors can be as large as the gradient, so error feedback would pile up. "
            "Use it without '+ef', or take randomk with scale=none, qint with rounding=nearest or "
            "3 bits and more, or more levels or smaller blocks");
  }
}

}  // namespace

std::string FeedbackOptions::text() const {
  std::string text = small ? "+ef=int8" : "+ef";
  if (decay != 1) text += "+decay=" + number_text(decay);
  if (momentum) text += "+momentum=" + number_text(*momentum);
  return text;
}

FeedbackFactors FeedbackOptions::factors() const {
  FeedbackFactors factors;
  factors.sent = factors.kept = static_cast<float>(decay);
  if (momentum) factors.momentum = static_cast<float>(*momentum);
  return factors;
}

std::shared_ptr<const Compressor> with_feedback(std::shared_ptr<const Compressor> base,
                                                const FeedbackOptions& options) {
  require_error_to_feed_back(*base);
  if (auto in_rounds = std::dynamic_pointer_cast<const RoundsCompressor>(base))
    return with_feedback_in_rounds(std::move(in_rounds), options);
  std::string spec = base->spec() + options.text();
  CompressorTraits traits = with_residual(base->traits());
  if (options.small) {
    traits.block_count = std::lcm(traits.block_count, SmallResidual::kBlock);
    traits.state_block = SmallResidual::kBlock;
    return std::make_shared<Feedback<CarriedInSmall>>(std::move(base), std::move(spec), traits,
                                                      options.factors());
  }
  // Momentum belongs to the ranks' gradients only.
  std::shared_ptr<const Compressor> reducer;
  if (options.momentum) reducer = with_feedback(base, {options.decay, std::nullopt, false});
  return std::make_shared<Feedback<CarriedInFull>>(std::move(base), std::move(spec), traits,
                                                   options.factors(), std::move(reducer));
}

std::shared_ptr<const Compressor> with_own_feedback(std::shared_ptr<const Compressor> base,
                                                    std::string spec,
                                                    const FeedbackFactors& factors) {
  CompressorTraits traits = with_residual(base->traits());
  traits.bias = Bias::Neither;
  traits.feeds_back = false;
  return std::make_shared<Feedback<CarriedInFull>>(std::move(base), std::move(spec), traits,
                                                   factors);
}

double momentum_of(const Compressor& method) {
  const ParsedSpec spec = parse_spec(method.spec());
  std::string text = "0";
  if (const auto found = spec.values.find("momentum"); found != spec.values.end())
    text = found->second;
  for (const auto& [name, value] : spec.decorators)
    if (name == "momentum") text = value.value_or(text);
  return std::strtod(text.c_str(), nullptr);
}

std::shared_ptr<const Compressor> with_momentum_of_optimizer(
    std::shared_ptr<const Compressor> method, double momentum) {
  const double own = momentum_of(*method);
  if (momentum == 0 || own == momentum) return method;
  if (own != 0) {
    throw Error(Code::InvalidArgument,
                "compressor '" + method->spec() + "' applies a momentum of " + number_text(own) +
                    ", and the optimizer one of " + number_text(momentum) +
                    ": make them equal, and the compressor takes the optimizer's over");
  }
  // What waits long would meet a momentum that has moved on. Short waits do no harm.
  constexpr std::size_t kElements = 1 << 20;
  const bool waits_long = 8 * method->max_payload_bytes(kElements) < 2 * kElements;
  const std::string spec = method->spec();
  if (!waits_long || spec.find("+momentum=") != spec.npos) return method;
  if (spec.find("+ef+warmup=") != spec.npos)
    throw Error(
        Code::InvalidArgument,
        "compressor '" + spec +
            "' would take the optimizer's momentum over, which '+warmup' "
            "does not know: take dgc, whose warm-up has it, or write '+ef+momentum=0+warmup=...'");
  return spec.ends_with("+ef") ? make_compressor(spec + "+momentum=" + number_text(momentum))
                               : method;
}

}  // namespace tersum::compressors
