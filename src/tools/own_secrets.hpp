// Finds the secrets that launchers have generated for this user's jobs on this machine.
#pragma once

#include <sys/stat.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <set>
#include <string>
#include <string_view>
#include <system_error>

#include "transport/control/launch.hpp"

namespace tersum::tools {

/// Returns the generated secrets in the environments of this user's processes. A secret that the
/// user has chosen may be easy to guess from a proof of it, so it is never used unasked.
inline std::set<std::string> secrets_of_own_jobs() {
  constexpr std::string_view kPrefix = "TERSUM_SECRET=";
  constexpr std::size_t kGeneratedLength = 64;
  const std::string key_prefix = std::string(transport::kOpenMpiKey) + "=";
  std::set<std::string> secrets;
  std::error_code error;
  for (std::filesystem::directory_iterator process("/proc", error), end; !error && process != end;
       process.increment(error)) {
    const std::filesystem::path path = process->path() / "environ";
    struct stat file = {};
    if (::stat(path.c_str(), &file) != 0 || file.st_uid != ::geteuid()) continue;
    std::ifstream environment(path);
    for (std::string entry; std::getline(environment, entry, '\0');) {
      if (entry.starts_with(kPrefix) && entry.size() == kPrefix.size() + kGeneratedLength &&
          entry.find_first_not_of("0123456789abcdef", kPrefix.size()) == std::string::npos) {
        secrets.insert(entry.substr(kPrefix.size()));
      }
      if (entry.starts_with(key_prefix)) secrets.insert(entry.substr(key_prefix.size()));
    }
  }
  return secrets;
}

}  // namespace tersum::tools
