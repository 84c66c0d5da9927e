#include "src/base/algorithm.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <limits>
#include <string_view>
#include <utility>
#include <vector>

#include "compressors/text.hpp"
#include "src/base/config.hpp"
#include "tersum/error.hpp"

namespace tersum::runtime {
namespace {

constexpr std::size_t kAnySize = std::numeric_limits<std::size_t>::max();
constexpr int kAnyNumber = std::numeric_limits<int>::max();
constexpr int kDirectRanks = 8;  // beyond, n-1 messages at once crowd the receiver

/// From bench/all_reduce_algorithms.sh. The first row that is not exceeded counts.
struct Measured {
  int ranks;
  std::size_t bytes;
  Algorithm best;
};
constexpr std::array kMeasured = {
    Measured{2, 256 << 10, Algorithm::OneShot},
    Measured{kDirectRanks, 64 << 10, Algorithm::OneShot},
    Measured{kDirectRanks, kAnySize, Algorithm::TwoShot},
    Measured{kAnyNumber, 4 << 10, Algorithm::Doubling},
    Measured{kAnyNumber, kAnySize, Algorithm::Halving},
};

constexpr std::array<std::pair<std::string_view, Algorithm>, 8> kNames = {{
    {"auto", Algorithm::Auto},
    {"direct", Algorithm::Direct},
    {"oneshot", Algorithm::OneShot},
    {"twoshot", Algorithm::TwoShot},
    {"byhost", Algorithm::ByHost},
    {"ring", Algorithm::Ring},
    {"halving", Algorithm::Halving},
    {"doubling", Algorithm::Doubling},
}};

/// Up to so many bytes.
struct Range {
  std::size_t bytes;
  Algorithm algorithm;
};

std::string suggested_name(const std::string& name) {
  std::vector<std::string> names;
  for (const auto& [known, algorithm] : kNames) names.emplace_back(known);
  const std::string nearest = compressors::nearest_word(name, names);
  return nearest.empty() ? "" : "; did you mean " + nearest + "?";
}

Range parse_range(const std::string& text, bool is_last) {
  const std::size_t colon = text.find(':');
  const std::string name = colon == std::string::npos ? text : text.substr(colon + 1);
  const auto* const known = std::ranges::find(kNames, name, &decltype(kNames)::value_type::first);
  if (known == kNames.end())
    throw Error(Code::InvalidArgument,
                "there is no all-reduce algorithm " + name + suggested_name(name));
  std::uint64_t bytes = kAnySize;
  if (is_last ? colon != std::string::npos
              : colon == std::string::npos || !parse_bytes(text.substr(0, colon), bytes))
    throw Error(Code::InvalidArgument,
                "'" + text +
                    "': all algorithms but the last one need a largest size, as in "
                    "64K:oneshot,twoshot");
  return {bytes, known->second};
}

std::vector<Range> parse_ranges(const std::string& setting) {
  std::vector<Range> ranges;
  for (std::size_t begin = 0, end = 0; end != std::string::npos; begin = end + 1) {
    end = setting.find(',', begin);
    ranges.push_back(parse_range(setting.substr(begin, end - begin), end == std::string::npos));
    if (ranges.size() > 1 && ranges.back().bytes <= ranges[ranges.size() - 2].bytes)
      throw Error(Code::InvalidArgument, "the sizes of all-reduce algorithms have to grow");
  }
  return ranges;
}

}  // namespace

Algorithm parse_algorithm(const std::string& setting, std::size_t bytes) {
  if (setting == "auto") return Algorithm::Auto;  // as nearly always
  for (const Range& range : parse_ranges(setting))
    if (bytes <= range.bytes) return range.algorithm;
  return Algorithm::Auto;
}

Algorithm choose_algorithm(Algorithm wanted, int ranks, std::size_t bytes, bool nested) noexcept {
  if (wanted == Algorithm::Auto && nested && bytes > kByHostBytes) return Algorithm::ByHost;
  if (wanted != Algorithm::Auto && wanted != Algorithm::Direct) return wanted;
  const int like = wanted == Algorithm::Direct ? std::min(ranks, kDirectRanks) : ranks;
  const Algorithm best = std::ranges::find_if(kMeasured, [&](const Measured& row) {
                           return like <= row.ranks && bytes <= row.bytes;
                         })->best;
  const bool is_power = std::has_single_bit(static_cast<unsigned>(ranks));
  return best == Algorithm::Halving && !is_power ? Algorithm::Ring : best;
}

std::string describe_algorithms(const std::string& setting, int ranks, bool nested) {
  std::vector<std::size_t> sizes{kByHostBytes};  // where another choice may begin
  for (const Range& range : parse_ranges(setting)) sizes.push_back(range.bytes);
  for (const Measured& row : kMeasured) sizes.push_back(row.bytes);
  std::ranges::sort(sizes);
  std::vector<Range> ranges;
  for (const std::size_t bytes : sizes) {
    const Algorithm chosen =
        choose_algorithm(parse_algorithm(setting, bytes), ranks, bytes, nested);
    if (ranges.empty() || ranges.back().algorithm != chosen) ranges.push_back({bytes, chosen});
    ranges.back().bytes = bytes;
  }
  std::string text;
  for (const Range& range : ranges) {
    if (!text.empty()) text += ",";
    if (range.bytes != kAnySize) text += format_bytes(range.bytes) + ":";
    text +=
        std::ranges::find(kNames, range.algorithm, &decltype(kNames)::value_type::second)->first;
  }
  return text;
}

}  // namespace tersum::runtime
