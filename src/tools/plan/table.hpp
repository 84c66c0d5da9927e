// A table with named columns, as people and spreadsheets save it.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

#include "src/tools/plan/csv.hpp"

namespace tersum::tools {

/// Finds the separator, the header row and the decimal mark by itself. Rows above the header,
/// empty rows, comments ("# ...") and notes below the table are left out.
/// Every error is InvalidArgument, and names the file and the line.
class Table {
 public:
  /// A column of numbers from `least` to 1e12.
  struct NumberColumn {
    std::size_t index = 0;
    int least = 0;
    bool is_whole = false;
  };

  /// `bytes` are those of the file `path`. The header is the first row with most of `known_columns`.
  /// `needed` names the columns for the error about a file without a header.
  Table(std::string bytes, std::string path, const std::vector<std::string>& known_columns,
        std::string needed);

  /// Letter case, blanks and punctuation do not count: "Gap (us)" is "gap_us".
  bool has_column(const std::string& name) const;
  /// The column's index. Error if there is none of this name, or more than one.
  std::size_t column(const std::string& name) const;

  /// What separates the cells.
  char separator() const noexcept { return separator_; }

  /// The rows below the header.
  const std::vector<CsvRow>& rows() const noexcept { return rows_; }
  /// Drops every row that is named "Total", "Sum" or the like, whatever its position and numbers.
  /// If there is none, it drops a last row that has the sums of at least three rows in all
  /// `columns`, and throws if that row has the sums of just two. Returns a message for the user if
  /// it drops or doubts a row, and otherwise "".
  std::string drop_totals(std::size_t name_column, const std::vector<NumberColumn>& columns);
  /// Error unless every row has `count` cells or more.
  void require_cells(std::size_t count) const;
  /// By row, the numbers in `columns`. Error if a cell holds none, or could mean two numbers.
  std::vector<std::vector<double>> numbers(const std::vector<NumberColumn>& columns) const;

  /// Throws for this line; for 0, the header's.
  [[noreturn]] void refuse(const std::string& what, int line = 0) const;

 private:
  void find_header(std::string_view text, const std::vector<std::string>& known_columns);
  void read_rows(std::string_view text);
  std::string drop_last_if_sum(const std::vector<NumberColumn>& columns);

  std::string path_, needed_;
  char separator_ = ',';
  int header_line_ = 0;
  std::vector<std::string> header_;
  std::vector<CsvRow> rows_;
};

}  // namespace tersum::tools
