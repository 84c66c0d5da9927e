#include "cuda/twins/recipe.hpp"

#include "compressors/wire/wire_ids.hpp"

namespace tersum::gpu::twins {

namespace wire_id = compressors::wire_id;

Feedback Feedback::of(const Recipe& recipe) {
  if (recipe.residual == Recipe::Residual::None) return {};
  if (recipe.residual == Recipe::Residual::Changes) return {.arrays = 2, .kind = kChanges};
  return {.arrays = recipe.momentum ? 2U : 1U,
          .sent = recipe.sent,
          .kept = recipe.kept,
          .momentum = recipe.momentum.value_or(0),
          .kind = recipe.residual == Recipe::Residual::Small ? kSmall : kFull,
          .drops = recipe.method->traits().wire_id == wire_id::kTopK && !recipe.quantises_values};
}

std::optional<Recipe> recipe_for_gpu(const Compressor& compressor) {
  const Recipe recipe = compressors::recipe_of(compressor);
  const CompressorTraits& traits = recipe.method->traits();
  const bool knows_layout = traits.wire_version == 1 || traits.wire_id == wire_id::kLean;
  if (traits.wire_id >= wire_id::kFirstOutOfTree || !knows_layout) return std::nullopt;
  return recipe;
}

}  // namespace tersum::gpu::twins
