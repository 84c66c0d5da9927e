// The user's settings for NCCL, some of which bind Tersum too. The GPU code reads them as well, and
// links no transport, so this header has all the code.
#pragma once

#include <cstdlib>
#include <fstream>
#include <optional>
#include <sstream>
#include <string>
#include <vector>

#include "tersum/error.hpp"

namespace tersum::transport {

struct NcclVariable {
  std::string value;
  std::string setting;  ///< name, value and file, for messages
};

/// Returns NCCL's files of settings, in the order of their precedence.
inline std::vector<std::string> nccl_files() {
  constexpr auto kOfSystem = "/etc/nccl.conf";
  const char* const named = std::getenv("NCCL_CONF_FILE");
  if (named != nullptr && *named != '\0') return {named, kOfSystem};
  if (const char* const home = std::getenv("HOME"))
    return {std::string(home) + "/.nccl.conf", kOfSystem};
  return {kOfSystem};
}

/// Returns the bytes of such a file, which NCCL does not decode, or none if it cannot be read.
inline std::string nccl_file_bytes(const std::string& path) {
  constexpr std::size_t kMostBytes = 64 << 10;
  std::string bytes(kMostBytes + 1, '\0');
  std::ifstream file(path);
  bytes.resize(static_cast<std::size_t>(file.read(bytes.data(), std::ssize(bytes)).gcount()));
  if (bytes.size() <= kMostBytes) return bytes;
  throw Error(Code::InvalidArgument, "NCCL's file of settings, " + path +
                                         ", is larger than the limit of 64 KiB: check "
                                         "NCCL_CONF_FILE");
}

/// Reads a variable as NCCL does: from the environment, else from the first file that sets it.
inline std::optional<NcclVariable> nccl_variable(const std::string& name) {
  const std::string prefix = name + "=";
  if (const char* const value = std::getenv(name.c_str())) return {{value, prefix + value}};
  for (const std::string& path : nccl_files()) {
    std::istringstream file(nccl_file_bytes(path));
    for (std::string line; std::getline(file, line);) {
      if (!line.starts_with(prefix)) continue;
      if (line.ends_with('\r')) line.pop_back();
      const std::string value = line.substr(prefix.size());
      return {{value, line.append(" in ").append(path)}};
    }
  }
  return std::nullopt;
}

}  // namespace tersum::transport
