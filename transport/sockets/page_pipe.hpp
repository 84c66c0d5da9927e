// Sends without a copy: the kernel gets the pages in which the bytes lie.
#pragma once

#include <sys/types.h>
#include <sys/uio.h>

#include <memory>
#include <optional>
#include <span>

#include "transport/base/descriptor.hpp"
#include "transport/sockets/wire.hpp"

namespace tersum::transport {

/// A pipe through which pages reach sockets (vmsplice and splice). It is empty between calls.
class PagePipe {
 public:
  /// As sendmsg() on a socket that does not block, without SIGPIPE. But the bytes are read later: they
  /// must not change until they have arrived. `more`: others follow at once. No value: the system
  /// cannot do this, or not with this memory.
  std::optional<ssize_t> send(int socket, std::span<const iovec> parts, bool more) noexcept;
  /// Some socket has got pages.
  bool was_used() const noexcept { return was_used_; }

 private:
  void open() noexcept;

  Descriptor out_, in_, bin_;
  bool opened_ = false, was_used_ = false;
};

/// A whole seal (wire.hpp) in a page of its own. Sockets that hold the page see it break, even after
/// a fork(), and nobody uses it again. Null if there is no memory.
std::shared_ptr<FrameHeader> make_seal();

}  // namespace tersum::transport
