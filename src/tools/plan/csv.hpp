// Rows, cells and numbers of a table in text.
#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace tersum::tools {

struct CsvRow {
  /// Where the row begins, counted from 1.
  int line = 0;
  /// Without quotes and outer blanks, and without the empty cells at the row's end. Inner blanks
  /// of any kind are plain spaces.
  std::vector<std::string> cells;
  /// An empty row comes before this one.
  bool follows_gap = false;
  /// A quote opens in this row and is never closed.
  bool has_open_quote = false;
};

/// Reads the rows that are not empty. Quotes are those of RFC 4180; every line ends with "\n".
class CsvReader {
 public:
  CsvReader(std::string_view text, char separator);

  std::optional<CsvRow> next();

 private:
  /// Adds a cell to the row. Returns false if it is the last.
  bool take_cell(CsvRow& row);

  std::string_view rest_;
  std::string ends_;  ///< of a cell
  int line_ = 1;
};

/// The finite number in `cell` if `decimal_mark` is '.' or ','; none if it is not one. Thousands
/// may be grouped by the other mark, or by blanks, apostrophes or underscores.
std::optional<double> read_number(std::string_view cell, char decimal_mark);

}  // namespace tersum::tools
