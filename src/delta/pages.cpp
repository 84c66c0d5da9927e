#include "src/delta/pages.hpp"

#include <linux/mempolicy.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <array>
#include <fstream>
#include <string>

#include "tersum/error.hpp"

namespace tersum::delta {
namespace {

/// Only prefers the node, because a share may be larger than its memory. Containers often refuse
/// the call, and then the pages lie where the thread runs.
void prefer_node(std::span<std::byte> pages, int node) {
  constexpr int kWordBits = 64, kMostNodes = 1024;
  if (node < 0 || node >= kMostNodes) return;
  std::array<unsigned long, kMostNodes / kWordBits> nodes{};
  nodes[static_cast<std::size_t>(node / kWordBits)] = 1ul << node % kWordBits;
  (void)::syscall(SYS_mbind, pages.data(), pages.size(), long{MPOL_PREFERRED}, nodes.data(),
                  long{kMostNodes + 1}, 0l);
}

}  // namespace

std::optional<int> numa_node_in(const std::filesystem::path& device) {
  int node = 0;
  if (std::ifstream(device / "numa_node") >> node && node >= 0) return node;
  return std::nullopt;
}

Pages::Pages(std::size_t bytes, std::optional<int> node) : owner_(::getpid()) {
  void* const memory =
      ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED)
    throw Error(Code::OutOfMemory, "The system refuses " + std::to_string(bytes) + " bytes");
  bytes_ = {static_cast<std::byte*>(memory), bytes};
  // Both are hints: without them the copies still work.
  (void)::madvise(memory, bytes, MADV_DONTFORK);
  (void)::madvise(memory, bytes, MADV_HUGEPAGE);
  if (node) prefer_node(bytes_, *node);
}

Pages::~Pages() {
  // In a forked child these addresses may hold something else by now.
  if (::getpid() == owner_) ::munmap(bytes_.data(), bytes_.size());
}

}  // namespace tersum::delta
