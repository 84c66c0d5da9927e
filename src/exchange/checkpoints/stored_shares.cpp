#include "src/exchange/checkpoints/stored_shares.hpp"

#include <algorithm>
#include <string_view>

#include "compressors/spec.hpp"

namespace tersum {

bool is_stored_with_shares_of_cpu(const Compressor& method) {
  static constexpr std::string_view kMethods[] = {
      "acpsgd", "adacomp",     "cltk", "dgc",   "dryden",   "gaussiank", "gtopk",
      "oktopk", "randomblock", "sbc",  "sidco", "sketchml", "threshold", "wangni"};
  static constexpr std::string_view kWithTunedKernelsOnly[] = {"none", "fp16", "bf16", "lean"};
  const auto has = [](const auto& names, const std::string& name) {
    return std::ranges::find(names, name) != std::end(names);
  };
  const compressors::ParsedSpec spec = compressors::parse_spec(method.spec());
  if (spec.quantiser || has(kMethods, spec.method)) return true;
  return std::ranges::any_of(spec.decorators, [&](const auto& decorator) {
    const auto& [name, value] = decorator;
    if (name == "hadamard")
      return !method.traits().fixed_size || has(kWithTunedKernelsOnly, spec.method);
    if (name == "ef") return value.has_value() || spec.method == "lean";
    return name == "ef21" || name == "warmup" || name == "lossless";
  });
}

}  // namespace tersum
