#include "src/tools/plan/csv.hpp"

#include <algorithm>
#include <boost/algorithm/string/replace.hpp>
#include <boost/token_functions.hpp>
#include <charconv>
#include <cmath>

#include "compressors/text.hpp"

namespace tersum::tools {
namespace {

std::size_t leading_digits(std::string_view text) {
  return std::min(text.find_first_not_of("0123456789"), text.size());
}

/// Takes "1,234,567" off the front of `text`, and returns its digits.
std::string take_grouped_digits(std::string_view& text, char decimal_mark) {
  std::string digits(text.substr(0, leading_digits(text)));
  text.remove_prefix(digits.size());
  if (digits.empty() || digits.size() > 3 || digits.front() == '0') return digits;
  const std::string marks = std::string(" '_") + (decimal_mark == '.' ? ',' : '.');
  if (text.find_first_of(marks) != 0) return digits;
  for (const char mark = text.front();
       text.starts_with(mark) && leading_digits(text.substr(1)) == 3; text.remove_prefix(4))
    digits += text.substr(1, 3);
  return digits;
}

}  // namespace

CsvReader::CsvReader(std::string_view text, char separator) : rest_(text), ends_{separator, '\n'} {}

std::optional<CsvRow> CsvReader::next() {
  for (bool follows_gap = false; !rest_.empty(); follows_gap = true) {
    CsvRow row{.line = line_, .cells = {}, .follows_gap = follows_gap};
    while (take_cell(row)) continue;
    while (!row.cells.empty() && row.cells.back().empty()) row.cells.pop_back();
    if (!row.cells.empty()) return row;
  }
  return std::nullopt;
}

bool CsvReader::take_cell(CsvRow& row) {
  while (rest_.starts_with(' ')) rest_.remove_prefix(1);
  const bool is_quoted = rest_.starts_with('"');  // Elsewhere a quote is text, as in 5" disk.
  boost::escaped_list_separator<char> split("", ends_, is_quoted ? "\"" : "");
  std::string cell;
  const char* next = rest_.data();
  split(next, rest_.data() + rest_.size(), cell);
  std::string_view taken = rest_.substr(0, static_cast<std::size_t>(next - rest_.data()));
  if (is_quoted && std::ranges::count(taken, '"') % 2 != 0) {
    row.has_open_quote = true;
    taken = taken.substr(0, taken.find('\n') + 1);  // A title with it must not hide the header.
  } else if (is_quoted) {  // Boost would drop the doubled quotes of RFC 4180.
    const std::size_t close = taken.rfind('"');
    cell = boost::replace_all_copy(std::string(taken.substr(1, close - 1)), "\"\"", "\"");
    cell += taken.substr(close + 1, taken.size() - close - 2);
  }
  rest_.remove_prefix(taken.size());
  line_ += static_cast<int>(std::ranges::count(taken, '\n'));
  row.cells.push_back(compressors::with_plain_blanks(compressors::trim(cell)));
  return !rest_.empty() && !taken.ends_with('\n');
}

std::optional<double> read_number(std::string_view cell, char decimal_mark) {
  // Swiss spreadsheets group thousands with a curly apostrophe.
  const std::string plain = boost::replace_all_copy(std::string(cell), "\u2019", "'");
  cell = plain;
  if (cell.starts_with('+')) cell.remove_prefix(1);
  std::string text = take_grouped_digits(cell, decimal_mark);
  if (cell.contains(decimal_mark == '.' ? ',' : '.')) return std::nullopt;
  text += cell;
  std::ranges::replace(text, ',', '.');
  double value = 0;
  const auto [end, code] = std::from_chars(text.data(), text.data() + text.size(), value);
  if (code != std::errc() || end != text.data() + text.size() || !std::isfinite(value))
    return std::nullopt;
  return value;
}

}  // namespace tersum::tools
