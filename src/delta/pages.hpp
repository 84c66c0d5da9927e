// Host memory for the copies of weights.
#pragma once

#include <sys/types.h>

#include <cstddef>
#include <span>

namespace tersum::delta {

/// Pages of their own, which a forked child does not get. Otherwise each worker of a data loader
/// would keep the old pages when the copies are overwritten.
class Pages {
 public:
  /// They are taken when they are first written. Error OutOfMemory.
  explicit Pages(std::size_t bytes);
  ~Pages();
  Pages(const Pages&) = delete;
  Pages& operator=(const Pages&) = delete;

  std::span<std::byte> bytes() const noexcept { return bytes_; }

 private:
  std::span<std::byte> bytes_;
  const pid_t owner_;
};

}  // namespace tersum::delta
