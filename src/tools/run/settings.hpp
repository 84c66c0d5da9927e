// Tersum's settings, as tersum-run needs them.
#pragma once

#include <stdexcept>
#include <string>

#include "src/base/setting_kinds.hpp"
#include "src/tools/run/child.hpp"

namespace tersum::tools {

/// Reads a setting as the ranks will, from its variable or else from `otherwise`. The result is
/// empty if the default applies. Throws std::invalid_argument if the value is not allowed.
///
/// It leaves the other settings to the ranks, since those may need the ranks' plug-ins.
inline std::string read_setting(const char* variable, const std::string& otherwise = {}) {
  const SettingRow& row = *find_setting(variable);
  std::string text = spelling_of(row, inherited(variable, otherwise));
  if (text.empty()) return text;
  Config config;
  if (!read_value(row, text, config)) throw std::invalid_argument(bad_value_text(row, text));
  if (const auto problem = value_problem(row, config)) throw std::invalid_argument(*problem);
  return text;
}

}  // namespace tersum::tools
