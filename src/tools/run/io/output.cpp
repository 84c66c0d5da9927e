#include "src/tools/run/io/output.hpp"

#include <algorithm>

namespace tersum::tools {
namespace {

constexpr std::size_t kMaxLineBytes = 1u << 20;

}  // namespace

void LinePrefixer::complete(std::string& output, std::string_view end) {
  output += prefix_;
  output += line_;
  output += end;
  line_.clear();
}

std::string LinePrefixer::add(std::string_view bytes) {
  std::string output;
  while (!bytes.empty()) {
    if (after_return_ && bytes.front() == '\n') {
      output += '\n';
      bytes.remove_prefix(1);
      after_return_ = false;
      continue;
    }
    after_return_ = false;
    const std::size_t end = std::min(bytes.find_first_of("\r\n"), bytes.size());
    const std::size_t taken = std::min(end, kMaxLineBytes - line_.size());
    line_ += bytes.substr(0, taken);
    bytes.remove_prefix(taken);
    if (taken < end) {
      complete(output, "\n");
    } else if (!bytes.empty()) {
      after_return_ = bytes.front() == '\r';
      complete(output, bytes.substr(0, 1));
      bytes.remove_prefix(1);
    }
  }
  return output;
}

std::string LinePrefixer::finish() {
  std::string output;
  if (!line_.empty()) complete(output, "\n");
  return output;
}

}  // namespace tersum::tools
