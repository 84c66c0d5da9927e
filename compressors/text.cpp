#include "compressors/text.hpp"

#include <algorithm>
#include <array>
#include <boost/algorithm/string/case_conv.hpp>
#include <boost/algorithm/string/classification.hpp>
#include <boost/algorithm/string/replace.hpp>
#include <boost/algorithm/string/split.hpp>
#include <charconv>
#include <locale>

namespace tersum::compressors {
namespace {

// ASCII's blanks; then no-break, figure, thin, zero-width, narrow and ideographic space, and the
// byte order mark. Boost's trim() cannot remove them, because it judges single bytes.
constexpr auto kBlanks = std::to_array<std::string_view>(
    {" ", "\t", "\r", "\n", "\v", "\f", "\xc2\xa0", "\xe2\x80\x87", "\xe2\x80\x89", "\xe2\x80\x8b",
     "\xe2\x80\xaf", "\xe3\x80\x80", "\xef\xbb\xbf"});

// Returns the bytes of the blank that `text` begins with, or 0.
std::size_t leading_blank(std::string_view text) noexcept {
  for (const std::string_view blank : kBlanks)
    if (text.starts_with(blank)) return blank.size();
  return 0;
}

std::size_t trailing_blank(std::string_view text) noexcept {
  for (const std::string_view blank : kBlanks)
    if (text.ends_with(blank)) return blank.size();
  return 0;
}

std::string comparable(std::string_view word) {
  std::string text = lower_case(word);
  std::erase_if(text, [](char c) { return c == '-' || c == '_' || c == ' '; });
  return text;
}

// Counts insertions, deletions, replacements and swaps of neighbours, with three rows at a time.
std::size_t edit_distance(std::string_view a, std::string_view b) {
  std::vector<std::size_t> before_last(b.size() + 1), last(b.size() + 1), row(b.size() + 1);
  for (std::size_t j = 0; j <= b.size(); ++j) row[j] = j;
  for (std::size_t i = 1; i <= a.size(); ++i) {
    before_last.swap(last);
    last.swap(row);
    row[0] = i;
    for (std::size_t j = 1; j <= b.size(); ++j) {
      row[j] =
          std::min({last[j - 1] + (a[i - 1] == b[j - 1] ? 0 : 1), last[j] + 1, row[j - 1] + 1});
      if (i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1])
        row[j] = std::min(row[j], before_last[j - 2] + 1);
    }
  }
  return row.back();
}

std::string digits_of(std::string text) {
  std::erase_if(text, [](char c) { return c < '0' || c > '9'; });
  return text;
}

constexpr std::size_t kNoTypo = 3;

// Returns how many slips turn `right` into `typed`, or kNoTypo if it is rather another word: "fp4"
// is no "fp8", and "lifo" no "fifo".
std::size_t slips_between(const std::string& typed, const std::string& right) {
  constexpr std::size_t kLongWord = 8;
  const auto [shorter, longer] = std::minmax({typed.size(), right.size()});
  if (shorter == 0 || longer - shorter >= kNoTypo || digits_of(typed) != digits_of(right))
    return kNoTypo;
  const bool begins_alike = typed[0] == right[0] || std::ranges::is_permutation(typed, right);
  const std::size_t allowed = (longer >= kLongWord ? 1U : 0U) + (begins_alike ? 1U : 0U);
  const std::size_t slips = edit_distance(typed, right);
  return slips <= allowed ? slips : kNoTypo;
}

}  // namespace

std::string_view trim(std::string_view text) noexcept {
  while (const std::size_t bytes = leading_blank(text)) text.remove_prefix(bytes);
  while (const std::size_t bytes = trailing_blank(text)) text.remove_suffix(bytes);
  return text;
}

std::string_view unquoted(std::string_view text) noexcept {
  text = trim(text);
  const bool has_quotes =
      text.size() >= 2 && text.front() == text.back() && (text[0] == '"' || text[0] == '\'');
  return has_quotes ? trim(text.substr(1, text.size() - 2)) : text;
}

std::string with_plain_blanks(std::string_view text) {
  std::string plain(text);
  for (const std::string_view blank : kBlanks) boost::replace_all(plain, blank, " ");
  return plain;
}

std::string lower_case(std::string_view text) {
  return boost::to_lower_copy(std::string(text), std::locale::classic());
}

std::vector<std::string_view> split(std::string_view text, char separator) {
  std::vector<std::string_view> pieces;
  boost::split(pieces, text, boost::is_from_range(separator, separator));
  std::ranges::transform(pieces, pieces.begin(), trim);
  return pieces;
}

std::string nearest_word(std::string_view word, const std::vector<std::string>& words) {
  const std::string typed = comparable(word);
  std::string nearest;
  std::size_t fewest = kNoTypo;
  for (const std::string& candidate : words) {
    const std::size_t slips = slips_between(typed, comparable(candidate));
    if (slips < fewest)
      nearest = candidate;
    else if (slips == fewest && candidate != nearest)
      nearest.clear();
    fewest = std::min(fewest, slips);
  }
  return nearest;
}

std::string suggestion(std::string_view word, const std::vector<std::string>& words) {
  const std::string nearest = nearest_word(word, words);
  return nearest.empty() ? "" : " (did you mean " + quoted(nearest) + "?)";
}

std::string quoted(std::string_view text) {
  constexpr std::size_t kLongest = 4096;  // of a spec; no message grows with what it refuses
  const char* const end = text.size() > kLongest ? "...'" : "'";
  return std::string(1, '\'').append(text.substr(0, kLongest)).append(end);
}

std::string number_text(double value) {
  std::array<char, 32> text;
  const auto result = std::to_chars(text.data(), text.data() + text.size(), value);
  return {text.data(), result.ptr};
}

bool glob_match(std::string_view pattern, std::string_view text) noexcept {
  // On a mismatch the last star takes one character more: linear memory, no recursion.
  std::size_t p = 0;
  std::size_t t = 0;
  std::size_t star = std::string_view::npos;
  std::size_t star_text = 0;
  while (t < text.size()) {
    if (p < pattern.size() && pattern[p] == '*') {
      star = p++;
      star_text = t;
    } else if (p < pattern.size() && (pattern[p] == '?' || pattern[p] == text[t])) {
      ++p;
      ++t;
    } else if (star != std::string_view::npos) {
      p = star + 1;
      t = ++star_text;
    } else {
      return false;
    }
  }
  return pattern.find_first_not_of('*', p) == std::string_view::npos;
}

}  // namespace tersum::compressors
