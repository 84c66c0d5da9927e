#include "cuda/twins/recipe.hpp"

#include <charconv>

#include "compressors/spec.hpp"
#include "compressors/wire/wire_ids.hpp"

namespace tersum::gpu::twins {

static double number_in(const std::string& text) {
  double number = 0;
  std::from_chars(text.data(), text.data() + text.size(), number);
  return number;
}

double Recipe::number(const std::string& key) const {
  return values.contains(key) ? number_in(values.at(key)) : 0;
}

bool Recipe::is(const std::string& key, const std::string& value) const {
  return values.contains(key) && values.at(key) == value;
}

std::optional<Recipe> Recipe::of(const Compressor& compressor) {
  const CompressorTraits& traits = compressor.traits();
  const bool knows_layout = traits.wire_version == 1 || traits.wire_id == compressors::wire_id::kLean;
  if (traits.wire_id >= compressors::wire_id::kFirstOutOfTree || !knows_layout) return std::nullopt;
  const compressors::ParsedSpec spec = compressors::parse_spec(compressor.spec());
  Recipe recipe{spec.method, spec.values, {}, {}};
  Feedback& feedback = recipe.feedback;
  if (recipe.method == "ecq")
    feedback = {1, static_cast<float>(recipe.number("alpha")),
                static_cast<float>(recipe.number("beta"))};
  if (recipe.method == "adacomp") feedback.arrays = 1;
  for (const auto& [name, value] : spec.decorators) {
    const auto number = static_cast<float>(number_in(value.value_or("")));
    if (name == "hadamard") {
      recipe.rotation = value.value_or("none");
    } else if (name == "ef") {
      feedback.arrays = 1;
      if (value) feedback.kind = Feedback::kSmall;
      feedback.drops = recipe.method == "topk" && !spec.quantiser;
    } else if (name == "ef21") {
      feedback.arrays = 2;
      feedback.kind = Feedback::kChanges;
    } else if (name == "decay") {
      feedback.sent = feedback.kept = number;
    } else if (name == "momentum") {
      feedback.arrays = 2;
      feedback.momentum = number;
    } else if (name != "warmup" && name != "lossless") {  // The exchange does these two.
      return std::nullopt;
    }
  }
  return recipe;
}

}  // namespace tersum::gpu::twins
