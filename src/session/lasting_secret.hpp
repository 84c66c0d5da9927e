// The secret of what admits processes for as long as it runs: elastic jobs and parameter servers.
#pragma once

#include <cstddef>
#include <string>

#include "tersum/config.hpp"
#include "tersum/error.hpp"
#include "transport/control/frames.hpp"

namespace tersum {

/// Error InvalidArgument without TERSUM_SECRET. The key in the user's home does not count, since it
/// cannot tell a user's jobs apart. `who` begins the message, and `all` names those who share it.
inline void require_secret(const Config& config, const std::string& who, const std::string& all) {
  if (!config.secret.empty()) return;
  throw Error(Code::InvalidArgument,
              who + " needs TERSUM_SECRET, or any process could read and change the model. Give " +
                  all + " the same value, which this command makes: " +
                  "export TERSUM_SECRET=$(openssl rand -hex 32)");
}

/// Returns a random secret of a fixed length, for processes that need no address from the user.
inline std::string make_secret() {
  std::string secret;
  for (const std::byte byte : transport::control::random_nonce())
    secret += static_cast<char>('0' + std::to_integer<int>(byte) % 64);
  return secret;
}

}  // namespace tersum
