#include "src/delta/pages.hpp"

#include <sys/mman.h>
#include <unistd.h>

#include <string>

#include "tersum/error.hpp"

namespace tersum::delta {

Pages::Pages(std::size_t bytes) : owner_(::getpid()) {
  void* const memory =
      ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED)
    throw Error(Code::OutOfMemory, "The system refuses " + std::to_string(bytes) + " bytes");
  bytes_ = {static_cast<std::byte*>(memory), bytes};
  // Both are hints: without them the copies still work.
  (void)::madvise(memory, bytes, MADV_DONTFORK);
  (void)::madvise(memory, bytes, MADV_HUGEPAGE);
}

Pages::~Pages() {
  // In a forked child these addresses may hold something else by now.
  if (::getpid() == owner_) ::munmap(bytes_.data(), bytes_.size());
}

}  // namespace tersum::delta
