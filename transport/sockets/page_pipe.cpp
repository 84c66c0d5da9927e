#include "transport/sockets/page_pipe.hpp"

#include <fcntl.h>
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cerrno>
#include <csignal>
#include <utility>

namespace tersum::transport {

std::shared_ptr<FrameHeader> make_seal() {
  void* const page = ::mmap(nullptr, sizeof(FrameHeader), PROT_READ | PROT_WRITE,
                            MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  if (page == MAP_FAILED) return nullptr;
  return {new (page) FrameHeader{.kind = FrameHeader::Kind::Seal, .envelope = {}},
          [](FrameHeader* seal) { ::munmap(seal, sizeof(FrameHeader)); }};
}

void PagePipe::open() noexcept {
  // All pipes of a user may have 64 MiB. Each thread of each rank and process group has this one.
  constexpr int kBytes = 256 << 10;
  int ends[2];
  if (::pipe2(ends, O_CLOEXEC | O_NONBLOCK) != 0) return;
  out_ = Descriptor(ends[0]);
  in_ = Descriptor(ends[1]);
  bin_ = Descriptor(::open("/dev/null", O_WRONLY | O_CLOEXEC));
  if (!bin_ || ::fcntl(in_.get(), F_SETPIPE_SZ, kBytes) < 0) in_.close();
}

std::optional<ssize_t> PagePipe::send(int socket, std::span<const iovec> parts,
                                      bool more) noexcept {
  if (!std::exchange(opened_, true)) open();
  const ssize_t held =
      in_ ? ::vmsplice(in_.get(), parts.data(), parts.size(), SPLICE_F_NONBLOCK) : -1;
  if (held <= 0) return std::nullopt;
  const auto pour = [this](int into, ssize_t bytes, unsigned flags) {
    return ::splice(out_.get(), nullptr, into, nullptr, static_cast<std::size_t>(bytes),
                    flags | SPLICE_F_NONBLOCK);
  };
  sigset_t broken, before;  // splice() has no MSG_NOSIGNAL
  ::sigemptyset(&broken);
  ::sigaddset(&broken, SIGPIPE);
  ::pthread_sigmask(SIG_BLOCK, &broken, &before);
  const ssize_t sent = pour(socket, held, more ? SPLICE_F_MORE : 0);
  const int error = errno;
  if (const ssize_t left = sent < 0 ? held : held - sent; left > 0) {
    const timespec at_once{};
    ::sigtimedwait(&broken, nullptr, &at_once);
    if (pour(bin_.get(), left, 0) != left) in_.close();
  }
  ::pthread_sigmask(SIG_SETMASK, &before, nullptr);
  was_used_ |= sent > 0;
  errno = error;
  if (sent < 0 && (error == EINVAL || error == ENOSYS || error == EPERM)) return std::nullopt;
  return sent;
}

}  // namespace tersum::transport
