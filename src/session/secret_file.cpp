#include "src/session/secret_file.hpp"

#include <fcntl.h>
#include <pwd.h>
#include <sys/stat.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstdio>
#include <filesystem>
#include <system_error>

#include "tersum/error.hpp"
#include "transport/base/descriptor.hpp"
#include "transport/base/hmac.hpp"
#include "transport/control/launch.hpp"

namespace tersum {
namespace {

[[noreturn]] void refuse_secret_file(const std::string& path, const std::string& problem) {
  throw Error(Code::System, "the file with the secret of your jobs, " + path + ", " + problem);
}

std::string reason_of(int error) {
  return " (" + std::generic_category().message(error) + ")";
}

/// Root in a container may have been given a user's home, whose owner it trusts.
bool has_trusted_owner(const std::string& path, const struct stat& file) {
  struct stat home = {};
  return file.st_uid == ::geteuid() ||
         (::stat(std::filesystem::path(path).parent_path().c_str(), &home) == 0 &&
          home.st_uid == file.st_uid);
}

/// Writes a new secret under a name of its own, and then gives it the name `path` unless another
/// process was faster. So nobody sees half a file. Returns errno, or 0.
int publish_new_secret(const std::string& path) {
  std::string draft = path + ".XXXXXX";
  const transport::Descriptor file(::mkostemp(draft.data(), O_CLOEXEC));
  if (!file) return errno;
  const std::string text = new_secret() + "\n";
  errno = ENOSPC;  // the cause of a short write
  const bool is_written = ::write(file.get(), text.data(), text.size()) == std::ssize(text) &&
                          ::fchmod(file.get(), S_IRUSR | S_IWUSR) == 0 && ::fsync(file.get()) == 0;
  // link() is atomic on NFS too. The renaming is for file systems without hard links.
  const bool is_there =
      is_written &&
      (::link(draft.c_str(), path.c_str()) == 0 || errno == EEXIST ||
       ::renameat2(AT_FDCWD, draft.c_str(), AT_FDCWD, path.c_str(), RENAME_NOREPLACE) == 0);
  const int error = is_there ? 0 : errno;
  (void)::unlink(draft.c_str());
  return error;
}

}  // namespace

std::string secret_file_path() {
  std::string home = transport::process_environment()("HOME").value_or("");
  if (home.empty()) {
    passwd account{};
    passwd* found = nullptr;
    std::array<char, 16384> texts{};
    (void)::getpwuid_r(::geteuid(), &account, texts.data(), texts.size(), &found);
    if (found != nullptr) home = found->pw_dir;
  }
  if (home.empty()) refuse_secret_file("~/.tersum-secret", "has no place, since HOME is not set");
  return std::filesystem::path(home) / ".tersum-secret";
}

std::optional<std::string> read_secret_file(const std::string& path) {
  const transport::Descriptor file(::open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK));
  if (!file && errno == ENOENT) return std::nullopt;
  struct stat about = {};
  if (!file || ::fstat(file.get(), &about) != 0)
    refuse_secret_file(path, "cannot be read" + reason_of(errno));
  const std::string anew = ": delete it, and the next job makes a new one";
  if (!S_ISREG(about.st_mode)) refuse_secret_file(path, "is not a regular file" + anew);
  if (!has_trusted_owner(path, about)) refuse_secret_file(path, "belongs to another user" + anew);
  if ((about.st_mode & (S_IRWXG | S_IRWXO)) != 0)
    refuse_secret_file(path, "is open to other users, but must have mode 0600" + anew);
  if (about.st_size > 4096) refuse_secret_file(path, "is larger than the limit of 4 KiB" + anew);
  std::string text(4096, '\0');
  const ssize_t bytes = ::read(file.get(), text.data(), text.size());
  if (bytes < 0) refuse_secret_file(path, "cannot be read" + reason_of(errno));
  text.resize(static_cast<std::size_t>(bytes));
  constexpr const char* kBlanks = " \t\r\n";
  text.erase(text.find_last_not_of(kBlanks) + 1);
  if (text.empty()) refuse_secret_file(path, "is empty" + anew);
  return text.substr(text.find_first_not_of(kBlanks));
}

std::string read_or_make_secret_file(const std::string& path) {
  if (const auto secret = read_secret_file(path)) return *secret;
  const int error = publish_new_secret(path);
  // Also after an error: another process may have made it.
  if (const auto secret = read_secret_file(path)) return *secret;
  refuse_secret_file(path, "cannot be made" + reason_of(error != 0 ? error : ENOENT));
}

std::string new_secret() {
  return transport::control::hex_of(transport::control::random_nonce());
}

}  // namespace tersum
