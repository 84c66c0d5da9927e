#include "src/tools/run/shared_memory.hpp"

#include <fcntl.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <string_view>
#include <system_error>

namespace tersum::tools {
namespace {

namespace fs = std::filesystem;

constexpr const char* kRoot = "/dev/shm";
constexpr std::string_view kPrefix = "tersum-run-job-";
constexpr int kAttempts = 100;

/// A descriptor that holds the lock of a folder of this user; -1 if somebody else has the lock, or
/// has removed the folder.
int lock(const char* folder) {
  const int descriptor = ::open(folder, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
  if (descriptor < 0) return -1;
  struct stat facts {};
  if (::flock(descriptor, LOCK_EX | LOCK_NB) == 0 && ::fstat(descriptor, &facts) == 0 &&
      facts.st_uid == ::geteuid() && facts.st_nlink > 0)
    return descriptor;
  ::close(descriptor);
  return -1;
}

void remove_stale_folders() {
  std::error_code ignored;
  for (const auto& entry : fs::directory_iterator(kRoot, ignored)) {
    if (!entry.path().filename().string().starts_with(kPrefix)) continue;
    if (const int held = lock(entry.path().c_str()); held >= 0) {
      fs::remove_all(entry.path(), ignored);
      ::close(held);
    }
  }
}

}  // namespace

SharedMemoryFolder::SharedMemoryFolder() {
  remove_stale_folders();
  // Until it is locked, another launcher may take the new folder for a stale one.
  for (int i = 0; i < kAttempts && lock_ < 0; ++i) {
    std::string path = std::string(kRoot) + "/" + std::string(kPrefix) + "XXXXXX";
    if (::mkdtemp(path.data()) == nullptr) return;
    lock_ = lock(path.c_str());
    if (lock_ >= 0) path_ = path;
    if (lock_ < 0) ::rmdir(path.c_str());
  }
}

SharedMemoryFolder::~SharedMemoryFolder() {
  if (lock_ < 0) return;
  std::error_code ignored;
  fs::remove_all(path_, ignored);
  ::close(lock_);
}

}  // namespace tersum::tools
