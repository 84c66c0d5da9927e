#include "src/tools/input/text_file.hpp"

#include <algorithm>
#include <boost/algorithm/string/erase.hpp>
#include <boost/algorithm/string/replace.hpp>
#include <boost/locale/encoding_utf.hpp>
#include <cerrno>
#include <filesystem>
#include <iterator>
#include <nlohmann/json.hpp>
#include <system_error>
#include <utility>

#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

namespace conv = boost::locale::conv;

constexpr std::size_t kPieceBytes = std::size_t{1} << 16, kMostLineKiB = 64, kExcerptBytes = 200;

[[noreturn]] void refuse_line(const std::string& path, int line, const std::string& what) {
  throw Error(Code::InvalidArgument, path + ", line " + std::to_string(line) + ": " + what);
}

/// Returns `bytes` with U+FFFD for what is not UTF-8. That does no harm in a comment or title, and
/// no number or host has it. Boost's lenient form would join what stands around such a byte.
std::string decoded(std::string bytes) {
  using nlohmann::json;
  return json::parse(json(std::move(bytes)).dump(-1, ' ', false, json::error_handler_t::replace))
      .get<std::string>();
}

}  // namespace

LimitedFile::LimitedFile(std::string path, std::size_t most_mib, std::string remedy)
    : path_(std::move(path)),
      remedy_(std::move(remedy)),
      most_mib_(most_mib),
      piece_(kPieceBytes),
      file_(path_, std::ios::binary) {
  if (!file_) refuse_unreadable();
  std::error_code has_no_size;  // as a pipe
  const std::uintmax_t size = std::filesystem::file_size(path_, has_no_size);
  if (!has_no_size) require_within_limit(size);
}

LimitedFile::int_type LimitedFile::underflow() {
  const std::streamsize count = file_.read(piece_.data(), std::ssize(piece_)).gcount();
  if (file_.bad()) refuse_unreadable();
  bytes_read_ += static_cast<std::uintmax_t>(count);
  require_within_limit(bytes_read_);
  setg(piece_.data(), piece_.data(), piece_.data() + count);
  return count == 0 ? traits_type::eof() : traits_type::to_int_type(piece_.front());
}

void LimitedFile::require_within_limit(std::uintmax_t bytes) const {
  if (bytes <= most_mib_ << 20) return;
  throw Error(Code::InvalidArgument, path_ + " is larger than the limit of " +
                                         std::to_string(most_mib_) + " MiB; " + remedy_);
}

void LimitedFile::refuse_unreadable() const {
  const std::string reason = std::generic_category().message(errno);
  throw Error(Code::InvalidArgument, "cannot read " + excerpt(path_) + ": " + reason);
}

std::string read_file(const std::string& path, std::size_t most_mib, const std::string& remedy) {
  LimitedFile file(path, most_mib, remedy);
  return {std::istreambuf_iterator<char>(&file), std::istreambuf_iterator<char>()};
}

std::string plain_text(std::string bytes, const std::string& path) {
  boost::erase_all(bytes, "\xef\xbb\xbf");  // Joined files have the mark in their middle too.
  boost::replace_all(bytes, "\r\n", "\n");
  std::ranges::replace(bytes, '\r', '\n');
  if (bytes.ends_with('\x1a')) bytes.pop_back();  // Windows' `copy` ends joined files with it.
  if (!bytes.empty() && !bytes.ends_with('\n')) bytes += '\n';
  std::string_view rest = bytes;
  for (int number = 1; !rest.empty(); ++number) {
    const std::string_view line = rest.substr(0, rest.find('\n'));
    if (line.contains('\0'))
      refuse_line(
          path, number,
          "is not UTF-8 text. Change an encoding such as UTF-16 to UTF-8 (in PowerShell: "
          "Set-Content -Encoding utf8), save a workbook as CSV UTF-8, and unpack an archive");
    if (line.size() > kMostLineKiB << 10)
      refuse_line(path, number,
                  "is longer than the limit of " + std::to_string(kMostLineKiB) +
                      " KiB; give each entry a line of its own");
    rest.remove_prefix(std::min(rest.size(), line.size() + 1));
  }
  return decoded(std::move(bytes));
}

std::string excerpt(std::string_view text) {
  if (text.size() <= kExcerptBytes) return std::string(text);
  // Skipping leaves out a character that the cut has halved.
  return conv::utf_to_utf<char>(std::string(text.substr(0, kExcerptBytes)), conv::skip) + "...";
}

}  // namespace tersum::tools
