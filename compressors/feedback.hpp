// Error feedback and momentum correction around any compressor.
//
// Error feedback ("+ef"): Seide et al., Interspeech 2014; Karimireddy et al., ICML 2019 (arXiv
// 1901.09847). With residual e:
//
//   p = g + e;   send C(p);   e' = p - C(p)
//
// so that gradient + residual_in = decoded + residual_out as exactly as fp32 allows.
//
// What is old counts less ("+decay=b" with "+ef"): Sarfi et al. (arXiv 2508.15706), section 3. The sum
// is p = g + b e.
//
// Momentum correction ("+momentum=m" with "+ef"): Lin et al., "Deep gradient compression", ICLR
// 2018 (arXiv 1712.01887), section 3. With velocity u and residual v:
//
//   u' = m u + g;   p = v + u';   send C(p);   v' = p - C(p);   u' = 0 where C(p) carries an
//   element
//
// The last step (factor masking) is for sparse methods only. The optimizer must not apply momentum
// of its own. Infinities and NaN are sent as they are, and leave 0 in residual and velocity.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <type_traits>

#include "compressors/recipe.hpp"
#include "compressors/state/carried_residual.hpp"
#include "tersum/rounds.hpp"

namespace tersum::compressors {

struct FeedbackOptions {
  double decay = 1;
  std::optional<double> momentum;
  /// "+ef=int8": residuals are kept in 8 bits (see SmallResidual).
  bool small = false;

  /// "+ef+decay=0.9+momentum=0.9"
  std::string text() const;
  FeedbackFactors factors() const;
};

/// Returns the recipe of `base` with feedback. Memory is CarriedInFull or CarriedInSmall.
template <class Memory>
Recipe recipe_with_feedback(const Compressor& base, const FeedbackFactors& factors) {
  Recipe recipe = recipe_of(base);
  recipe.residual =
      std::is_same_v<Memory, CarriedInFull> ? Recipe::Residual::Full : Recipe::Residual::Small;
  recipe.sent = factors.sent;
  recipe.kept = factors.kept;
  recipe.momentum = factors.momentum;
  return recipe;
}

/// `base` with error feedback. Error InvalidArgument if feedback makes no sense for `base`: it loses
/// nothing, or its error is not contractive.
std::shared_ptr<const Compressor> with_feedback(std::shared_ptr<const Compressor> base,
                                                const FeedbackOptions& options);

/// The momentum that a method applies to gradients, so that an optimizer must not: its parameter, or
/// the decorator, of that name.
double momentum_of(const Compressor& method);

/// `method` for gradients whose optimizer has this momentum: error feedback takes it over if fewer
/// than 2 bits of an element are sent. Other methods stay as they are. Error InvalidArgument if
/// `method` applies another momentum.
std::shared_ptr<const Compressor> with_momentum_of_optimizer(
    std::shared_ptr<const Compressor> method, double momentum);

/// The same for a method with rounds. It says what has arrived when it knows: after the exchange.
std::shared_ptr<const Compressor> with_feedback_in_rounds(
    std::shared_ptr<const RoundsCompressor> base, const FeedbackOptions& options);

/// A method `spec` that is `base` with feedback.
std::shared_ptr<const Compressor> with_own_feedback(std::shared_ptr<const Compressor> base,
                                                    std::string spec,
                                                    const FeedbackFactors& factors);

}  // namespace tersum::compressors
