#include "src/tools/plan/table.hpp"

#include <algorithm>
#include <array>
#include <cctype>
#include <cmath>
#include <numeric>
#include <optional>
#include <utility>

#include "src/tools/input/text_file.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

constexpr std::string_view kSeparators = ",;\t|";
constexpr int kMostRowsAboveHeader = 100;
constexpr double kLargestNumber = 1e12;
constexpr double kRoundingOfTimes = 0.02;  // A spreadsheet adds digits that it does not show.

/// The cells in lower case, with one underscore between their words.
std::vector<std::string> column_names(const CsvRow& row) {
  std::vector<std::string> names;
  for (const std::string& cell : row.cells) {
    std::string& name = names.emplace_back();
    for (const char c : cell) {
      const auto letter = static_cast<unsigned char>(c);
      if (std::isalnum(letter) != 0 || letter >= 0x80)
        name += static_cast<char>(std::tolower(letter));
      else if (!name.empty() && name.back() != '_')
        name += '_';
    }
    if (name.ends_with('_')) name.pop_back();
  }
  return names;
}

/// Whether a cell, in the spelling of column_names(), labels a row of totals.
bool says_total(std::string_view name) {
  constexpr auto kLabels = std::to_array<std::string_view>(
      {"total", "totals", "grand_total", "subtotal", "total_params", "total_parameters", "sum"});
  return std::ranges::contains(kLabels, name);
}

bool has_digit(const std::string& cell) {
  return cell.find_first_of("0123456789") != std::string::npos;
}

std::optional<double> number_in(const CsvRow& row, const Table::NumberColumn& column, char mark) {
  const std::optional<double> value = read_number(row.cells[column.index], mark);
  const bool fits = value && *value >= column.least && *value <= kLargestNumber &&
                    (!column.is_whole || *value == std::floor(*value));
  return fits ? value : std::nullopt;
}

/// The numbers of a table with one decimal mark, up to the first cell that holds none.
std::vector<double> leading_numbers(const std::vector<CsvRow>& rows,
                                    const std::vector<Table::NumberColumn>& columns, char mark) {
  std::vector<double> numbers;
  for (const CsvRow& row : rows) {
    for (const Table::NumberColumn& column : columns) {
      const std::optional<double> value = number_in(row, column, mark);
      if (!value) return numbers;
      numbers.push_back(*value);
    }
  }
  return numbers;
}

/// Whether the last row has the sum of the others, with a relative `tolerance`.
bool ends_with_sum(const std::vector<CsvRow>& rows, const Table::NumberColumn& column,
                   double tolerance) {
  const auto lacks_column = [&](const CsvRow& row) { return row.cells.size() <= column.index; };
  if (std::ranges::any_of(rows, lacks_column)) return false;
  return std::ranges::any_of(std::string_view(".,"), [&](char mark) {
    const std::vector<double> read = leading_numbers(rows, {column}, mark);
    if (read.size() < rows.size()) return false;
    const double sum = std::accumulate(read.begin(), read.end() - 1, 0.0);
    return std::abs(sum - read.back()) <= tolerance * sum;
  });
}

}  // namespace

Table::Table(std::string bytes, std::string path, const std::vector<std::string>& known_columns,
             std::string needed)
    : path_(std::move(path)), needed_(std::move(needed)) {
  const std::string text = plain_text(std::move(bytes), path_);
  find_header(text, known_columns);
  read_rows(text);
}

void Table::find_header(std::string_view text, const std::vector<std::string>& known_columns) {
  std::string separators(kSeparators);
  if (text.starts_with("sep=") && text.find('\n') == 5 && text[4] != '"')  // as Excel has it
    separators = text.substr(4, 1);
  std::ptrdiff_t most = -1;
  for (const char separator : separators) {
    CsvReader reader(text, separator);
    for (int above = 0; above <= kMostRowsAboveHeader; ++above) {
      const std::optional<CsvRow> row = reader.next();
      if (!row) break;
      std::vector<std::string> names = column_names(*row);
      const std::ptrdiff_t known = std::ranges::count_if(
          known_columns, [&](const std::string& name) { return std::ranges::count(names, name); });
      if (known <= most) continue;
      most = known;
      separator_ = separator;
      header_line_ = row->line;
      header_ = std::move(names);
    }
  }
  if (most < 0) refuse("is empty; it needs the columns " + needed_);
  if (most == 0)
    refuse("has no header row with the columns " + needed_ +
           ", separated by commas, semicolons, tabs or '|'");
}

void Table::read_rows(std::string_view text) {
  CsvReader reader(text, separator_);
  while (std::optional<CsvRow> row = reader.next()) {
    if (row->line <= header_line_) continue;
    if (row->has_open_quote) refuse("has a quote that is never closed", row->line);
    const std::string& first = row->cells.front();
    if (first == "```" || (first.starts_with('#') && row->cells.size() < header_.size())) continue;
    rows_.push_back(std::move(*row));
  }
  // A short row right below the data may be one that was cut off, so notes need a gap above them.
  std::size_t end = rows_.size();
  for (std::size_t i = rows_.size(); i > 1 && rows_[i - 1].cells.size() == 1; --i)
    if (rows_[i - 1].follows_gap) end = i - 1;
  rows_.resize(end);
  for (const CsvRow& row : rows_) {
    if (column_names(row) == header_)
      refuse("repeats the header; give the table of one step, with one header", row.line);
    if (row.cells.size() > header_.size())
      refuse("has " + std::to_string(row.cells.size()) + " cells, and the header has " +
                 std::to_string(header_.size()) + "; put quotes around a cell that holds a '" +
                 separator_ + "', and give every column a name",
             row.line);
  }
}

bool Table::has_column(const std::string& name) const {
  return std::ranges::count(header_, name) > 0;
}

std::size_t Table::column(const std::string& name) const {
  if (!has_column(name)) refuse("has no column " + name);
  if (std::ranges::count(header_, name) > 1) refuse("has two columns " + name + "; remove one");
  return static_cast<std::size_t>(std::ranges::find(header_, name) - header_.begin());
}

std::string Table::drop_totals(std::size_t name_column, const std::vector<NumberColumn>& columns) {
  std::string remark;
  std::erase_if(rows_, [&](const CsvRow& row) {
    // A spreadsheet puts the label into the first column, even if the names are in another one.
    const bool has_name = name_column < row.cells.size() && !row.cells[name_column].empty();
    const std::size_t label = has_name ? name_column : 0;
    if (!says_total(column_names(row)[label])) return false;
    remark += (remark.empty() ? path_ + ", line " : "; line ") + std::to_string(row.line) +
              ": the row '" + excerpt(row.cells[label]) + "' is a total, and is left out";
    return true;
  });
  return remark.empty() ? drop_last_if_sum(columns) : remark;
}

std::string Table::drop_last_if_sum(const std::vector<NumberColumn>& columns) {
  if (rows_.size() < 2 || !ends_with_sum(rows_, columns.front(), 0)) return {};
  const CsvRow& last = rows_.back();
  const auto fits = [&](const NumberColumn& column) {
    return last.cells.size() <= column.index || last.cells[column.index].empty() ||
           ends_with_sum(rows_, column, kRoundingOfTimes);
  };
  const bool is_named = std::ranges::any_of(column_names(last), says_total);
  if (!is_named && !std::ranges::all_of(columns, fits)) return {};
  const std::string row = "the row '" + excerpt(last.cells.front()) + "' ";
  const std::string place = path_ + ", line " + std::to_string(last.line) + ": ";
  if (is_named || rows_.size() > 3) {
    rows_.pop_back();
    return place + row + "is the total of the others, and is left out";
  }
  if (rows_.size() == 2)  // Two equal layers are an ordinary model.
    return place + row +
           "equals the one above, and counts as a gradient; remove it if it is a total";
  refuse(row + "is ambiguous: it has the sums of the two above. Remove it if it is a total, and " +
             "otherwise change its size by one",
         last.line);
}

void Table::require_cells(std::size_t count) const {
  for (const CsvRow& row : rows_)
    if (row.cells.size() < count) refuse("has too few columns", row.line);
}

std::vector<std::vector<double>> Table::numbers(const std::vector<NumberColumn>& columns) const {
  const std::vector<double> point = leading_numbers(rows_, columns, '.'),
                            comma = leading_numbers(rows_, columns, ',');
  const std::size_t all = rows_.size() * columns.size();
  const auto row_of = [&](std::size_t i) -> const CsvRow& { return rows_[i / columns.size()]; };
  const auto cell = [&](std::size_t i) {
    return row_of(i).cells[columns[i % columns.size()].index];
  };

  const std::vector<double>& read = point.size() >= comma.size() ? point : comma;
  if (const std::size_t bad = read.size(); bad < all) {
    const NumberColumn& column = columns[bad % columns.size()];
    if (bad == 0 && rows_.size() > 1 && std::ranges::none_of(rows_.front().cells, has_digit))
      refuse("has no numbers; remove a row of units, as the column names fix them", row_of(0).line);
    const bool has_other_mark =
        number_in(row_of(bad), column, '.') || number_in(row_of(bad), column, ',');
    refuse("'" + excerpt(cell(bad)) + "' is no " + (column.is_whole ? "whole " : "") +
               "number from " + std::to_string(column.least) + " to 1e12" +
               (has_other_mark ? " with the decimal mark of the cells before it" : ""),
           row_of(bad).line);
  }
  for (std::size_t i = 0; i < all && point.size() == comma.size(); ++i) {
    // Where commas separate cells, a point is a decimal point.
    if (point[i] == comma[i] || (separator_ == ',' && !cell(i).contains(','))) continue;
    refuse("'" + excerpt(cell(i)) +
               "' is ambiguous: its mark may begin decimals or group thousands. " +
               "Write it without the mark, or with more or fewer than three decimals",
           row_of(i).line);
  }
  std::vector<std::vector<double>> by_row(rows_.size());
  for (std::size_t i = 0; i < all; ++i) by_row[i / columns.size()].push_back(read[i]);
  return by_row;
}

void Table::refuse(const std::string& what, int line) const {
  if (line == 0) line = header_line_;
  const std::string place = line == 0 ? "" : ", line " + std::to_string(line);
  throw Error(Code::InvalidArgument, path_ + place + ": " + what);
}

}  // namespace tersum::tools
