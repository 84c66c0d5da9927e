// Formatted output of the tools.
#pragma once

#include <fmt/format.h>

#include <cstdio>
#include <string>
#include <utility>

namespace tersum::tools {

/// Writes to the standard output. Unlike fmt::print() it does not throw if that fails, so the tool
/// finishes its work, and exit_code_after_output() reports the failure.
template <class... Values>
void print(fmt::format_string<Values...> format, Values&&... values) {
  const std::string text = fmt::format(format, std::forward<Values>(values)...);
  (void)std::fwrite(text.data(), 1, text.size(), stdout);
}

}  // namespace tersum::tools
