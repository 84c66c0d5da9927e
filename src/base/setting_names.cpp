// Which variable a user has meant by a TERSUM_* name that is none.
#include <map>

#include "compressors/text.hpp"
#include "src/base/setting_kinds.hpp"

namespace tersum {
namespace {

/// Returns a name in lower case, and without the prefixes that say whose it is.
std::string bare_name(std::string_view variable) {
  std::string name = compressors::lower_case(variable);
  for (const std::string_view prefix : {"tersum_", "torch_"})
    if (name.starts_with(prefix)) name.erase(0, prefix.size());
  return name;
}

std::string without_unit(std::string name) {
  for (const std::string_view unit :
       {"_ms", "_us", "_s", "_sec", "_secs", "_seconds", "_bytes", "_size", "_kb", "_mb", "_gb"})
    if (name.ends_with(unit)) return name.erase(name.size() - unit.size());
  return name;
}

/// Returns whether two names are single words with one stem, as "encrypt" and "encryption" are.
bool share_a_stem(std::string_view a, std::string_view b) {
  constexpr std::size_t kStem = 6;
  const auto is_long_word = [](std::string_view name) {
    return name.size() >= kStem && !name.contains('_');
  };
  return is_long_word(a) && is_long_word(b) && a.starts_with(b.substr(0, kStem));
}

/// Returns the variable of the name that `name` nearly is, or "".
std::string nearest_variable(const std::string& name,
                             const std::map<std::string, std::string>& variable_of_name) {
  std::vector<std::string> names;
  names.reserve(variable_of_name.size());
  for (const auto& entry : variable_of_name) names.push_back(entry.first);
  const std::string nearest = compressors::nearest_word(name, names);
  return nearest.empty() ? "" : variable_of_name.at(nearest);
}

}  // namespace

std::string meant_variable(std::string_view variable, const std::vector<std::string>& known) {
  const std::string name = bare_name(variable);
  std::map<std::string, std::string> by_name;
  std::map<std::string, std::string> by_name_without_unit;
  for (const std::string& candidate : known) {
    const std::string bare = bare_name(candidate);
    if (share_a_stem(name, bare)) return candidate;
    by_name[bare] = candidate;
    if (bare.ends_with("_ms") || bare.ends_with("_us") || bare.ends_with("_bytes"))
      by_name_without_unit[without_unit(bare)] = candidate;
  }
  const std::string nearest = nearest_variable(name, by_name);
  return nearest.empty() ? nearest_variable(without_unit(name), by_name_without_unit) : nearest;
}

}  // namespace tersum
