#include "perf/compressed/specs.hpp"

#include <algorithm>
#include <cctype>
#include <set>
#include <sstream>

#include "compressors/rules.hpp"
#include "compressors/spec.hpp"
#include "tersum/compressor.hpp"

namespace tersum::perf {

bool is_delta(const std::string& spec) {
  return std::ranges::equal(spec.substr(0, spec.find_first_of(":+")), std::string_view("delta"), {},
                            [](unsigned char letter) { return std::tolower(letter); });
}

std::vector<std::string> split_specs(const std::vector<std::string>& words) {
  std::vector<std::string> specs;
  for (const std::string& word : words) {
    const std::size_t first = specs.size();
    std::istringstream parts(word);
    for (std::string part; std::getline(parts, part, ',');) {
      const std::size_t sign = part.find_first_of(":+|=");
      if (specs.size() > first && sign != std::string::npos && part[sign] == '=') {
        specs.back() += "," + part;
      } else if (!part.empty()) {
        specs.push_back(part);
      }
    }
  }
  return specs;
}

std::vector<std::string> all_specs(bool reduces) {
  std::vector<std::string> specs;
  std::set<std::string> known{"none"};
  const auto add = [&](const std::string& spec) {
    if (!reduces && has_state(spec)) return;
    if (known.insert(make_compressor(spec)->spec()).second) specs.push_back(spec);
  };
  for (const auto& preset : compressors::presets()) add("preset:" + std::string(preset.name));
  for (const CompressorEntry& entry : compressor_entries()) {
    const bool feeds_back = reduces && compressors::needs_of(entry.name).starts_with("+ef");
    add(entry.name + (feeds_back ? "+ef" : ""));
  }
  return specs;
}

bool has_state(const std::string& spec) {
  return !compressors::state_of(*make_compressor(spec)).empty();
}

}  // namespace tersum::perf
