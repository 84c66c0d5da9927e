// How tables and charts write numbers and rates.
#pragma once

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <string>

namespace tersum::perf {

/// Writes at least three significant digits, or as many as fit seven characters. Only 0 reads as 0.
inline std::string number_text(double value) {
  if (value >= 9999999 || (value > 0 && value < 1e-4)) return fmt::format("{:.1e}", value);
  int decimals = value >= 1000 ? 0 : value >= 100 ? 1 : 2;
  if (value > 0 && value < 1)
    decimals = std::min(5, 2 - static_cast<int>(std::floor(std::log10(value))));
  return fmt::format("{:.{}f}", value, decimals);
}

struct RateUnit {
  const char* name;
  double gbit_per_s;

  /// Writes a rate in this unit, without the unit's name.
  std::string number(double gbit) const { return number_text(gbit / gbit_per_s); }
};

/// Returns the unit for a link of this rate. 0 stands for a rate that is not known.
inline RateUnit unit_for(double gbit_per_s) {
  return gbit_per_s > 0 && gbit_per_s < 1 ? RateUnit{"Mbit/s", 1e-3} : RateUnit{"Gbit/s", 1};
}

/// Returns a text such as "29.80 Mbit/s".
inline std::string rate_text(double gbit_per_s) {
  const RateUnit unit = unit_for(gbit_per_s);
  return unit.number(gbit_per_s) + " " + unit.name;
}

/// Returns a text such as "2.50 ms".
inline std::string time_text(double us) {
  return us < 1000 ? number_text(us) + " us" : number_text(us / 1000) + " ms";
}

}  // namespace tersum::perf
