// Keeps the calls of OpenSSL and fork() apart, because a child would inherit OpenSSL's locks held.
#pragma once

namespace tersum::transport {

/// While it lives, its thread may call OpenSSL, and fork() waits. Any number of threads may have
/// one, but none may have two, and none may wait for another thread meanwhile.
class OpensslUse {
 public:
  OpensslUse() noexcept;
  ~OpensslUse();
  OpensslUse(const OpensslUse&) = delete;
  OpensslUse& operator=(const OpensslUse&) = delete;
};

}  // namespace tersum::transport
