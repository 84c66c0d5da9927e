// The one reader of the files that people give to the tools: hostfiles, tables, evidence and
// timelines. Every error is InvalidArgument, and names the file.
#pragma once

#include <cstddef>
#include <cstdint>
#include <fstream>
#include <streambuf>
#include <string>
#include <string_view>
#include <vector>

namespace tersum::tools {

/// The bytes of a file or pipe, up to a limit. It refuses a larger file unread, and a pipe when it
/// passes the limit. That message ends with `remedy`.
class LimitedFile : public std::streambuf {
 public:
  LimitedFile(std::string path, std::size_t most_mib, std::string remedy);

 protected:
  int_type underflow() override;

 private:
  void require_within_limit(std::uintmax_t bytes) const;
  [[noreturn]] void refuse_unreadable() const;

  std::string path_, remedy_;
  std::size_t most_mib_;
  std::uintmax_t bytes_read_ = 0;
  std::vector<char> piece_;
  std::ifstream file_;
};

/// Returns all bytes of a LimitedFile.
std::string read_file(const std::string& path, std::size_t most_mib, const std::string& remedy);

/// Returns the text of the file `path` without byte order marks, and with "\n" for every line end.
/// A byte that is not UTF-8 becomes U+FFFD. Refuses zero bytes, as of UTF-16, and lines above
/// 64 KiB.
std::string plain_text(std::string bytes, const std::string& path);

/// Returns the beginning of `text`, so that no message grows with what it refuses.
std::string excerpt(std::string_view text);

}  // namespace tersum::tools
