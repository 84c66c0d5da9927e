// Output of tersum-run: whole lines of all ranks, each with its rank in front.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>

namespace tersum::tools {

/// Cuts one stream of a rank into lines and puts a prefix in front of each. A carriage return ends
/// a line too, so that progress bars are seen while they move.
class LinePrefixer {
 public:
  explicit LinePrefixer(std::string prefix) : prefix_(std::move(prefix)) {}

  /// The lines that `bytes` complete. A line beyond 1 MiB is broken there.
  std::string add(std::string_view bytes);
  /// The last line if it has no end; it gets one, lest another rank's line joins it.
  std::string finish();

 private:
  void complete(std::string& output, std::string_view end);

  std::string prefix_;
  std::string line_;
  bool after_return_ = false;  // a newline right after it belongs to the same line
};

}  // namespace tersum::tools
