#include "src/planner/widths.hpp"

#include <string_view>

#include "compressors/wire/lean_format.hpp"
#include "tersum/compressor.hpp"

namespace tersum::planner {
namespace {

constexpr std::string_view kLeanPrefix = "lean:bits=";
constexpr int kWidestLean = 4;

}  // namespace

int lean_bits(const std::string& spec) {
  // Costs may be those of made-up names, which make no compressor.
  if (!spec.contains("lean") && !spec.contains("preset")) return 0;
  const std::string full = make_compressor(spec)->spec();
  if (!full.starts_with(kLeanPrefix)) return 0;
  const std::string rest = full.substr(kLeanPrefix.size() + 1);
  return rest.empty() || rest.starts_with("+warmup=") ? full[kLeanPrefix.size()] - '0' : 0;
}

std::vector<std::string> with_wider_widths(const std::string& spec) {
  std::vector<std::string> specs;
  const int own = lean_bits(spec);
  for (int bits = kWidestLean; own != 0 && bits > own; --bits) {
    specs.push_back(make_compressor(spec)->spec());
    specs.back()[kLeanPrefix.size()] = static_cast<char>('0' + bits);
  }
  specs.push_back(spec);
  return specs;
}

double widening(const std::string& spec, int ranks) {
  constexpr std::size_t kCount = std::size_t{1} << 20;
  if (lean_bits(spec) == 0) return 1;
  const auto method = make_compressor(spec);
  if (!method->reducer() || compressors::lean::swaps_payloads(method->traits(), ranks)) return 1;
  const auto there = static_cast<double>(method->max_payload_bytes(kCount));
  const auto back = static_cast<double>(method->reducer()->max_payload_bytes(kCount));
  return (there + back) / (2 * there);
}

}  // namespace tersum::planner
