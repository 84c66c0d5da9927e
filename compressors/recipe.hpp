// The typed values of a built-in compressor, from which its form for GPUs is made.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "compressors/wire/demo_options.hpp"
#include "compressors/wire/keep_rule.hpp"
#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// What "+hadamard" multiplies each decoded block by. The numbers are the flags of its payloads.
enum class RotationScale : std::uint8_t { None, Nearest, Unbiased };

/// What the traits of a compressor do not say. Only the values that its method has are set.
struct Recipe {
  /// The method without its decorators, or the first one of a chain. The compressor owns it.
  const Compressor* method = nullptr;

  unsigned bits = 0;
  unsigned levels = 0;        ///< on either side of zero
  bool euclidean = false;     ///< A block's scale is its norm, and not its largest magnitude.
  bool wide_range = false;    ///< Floats of 8 bits are e5m2, and not e4m3.
  float sparsity = 0;         ///< of 3lc
  double clip = 0;            ///< of terngrad, in standard deviations
  KeepRule keep;              ///< of the whole gradient, or of each chunk
  std::size_t chunk = 0;      ///< 0 if the method chooses from the whole gradient
  std::size_t rank = 0;       ///< of a matrix's factors
  float vote_momentum = 0;    ///< of signsgd
  demo::Options transform{};  ///< of demo

  bool quantises_values = false;  ///< It is a chain, such as "topk|qint".
  std::optional<RotationScale> rotation;

  enum class Residual : std::uint8_t {
    None,
    Full,
    Small,    ///< "+ef=int8"
    Changes,  ///< "+ef21"
  } residual = Residual::None;
  /// How much of the residual goes into what is sent, and how much into the next residual.
  float sent = 1, kept = 1;
  std::optional<float> momentum;  ///< of "+momentum"
};

/// A compressor that has such values, or that wraps another compressor.
class HasRecipe {
 public:
  virtual ~HasRecipe() = default;
  /// Sets its own values. A wrapper begins with the recipe_of() what it wraps.
  virtual void describe(Recipe& recipe) const = 0;
};

/// Returns the values of `compressor`, which must outlive them.
inline Recipe recipe_of(const Compressor& compressor) {
  Recipe recipe;
  recipe.method = &compressor;
  if (const auto* const own = dynamic_cast<const HasRecipe*>(&compressor)) own->describe(recipe);
  return recipe;
}

}  // namespace tersum::compressors
