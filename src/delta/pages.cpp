#include "src/delta/pages.hpp"

#include <sched.h>
#include <sys/mman.h>
#include <unistd.h>

#include <fstream>
#include <string>
#include <system_error>
#include <thread>

#include "src/session/host.hpp"
#include "tersum/error.hpp"

namespace tersum::delta {

std::optional<int> numa_node_in(const std::filesystem::path& device) {
  int node = 0;
  if (std::ifstream(device / "numa_node") >> node && node >= 0) return node;
  return std::nullopt;
}

bool run_on_node(int node, const std::function<void()>& action,
                 const std::filesystem::path& nodes) try {
  const cpu_set_t cores = cores_listed_in(nodes / ("node" + std::to_string(node)) / "cpulist");
  bool is_bound = false;
  std::thread([&] {
    is_bound = ::sched_setaffinity(0, sizeof(cores), &cores) == 0;
    if (is_bound) action();
  }).join();
  return is_bound;
} catch (const std::system_error&) {  // The process may start no more threads.
  return false;
}

// Linux takes a page from the node of the thread that writes it first, and from another node if
// that one is full. mbind() would do the same, but containers refuse it.
void place_on_node(std::span<std::byte> pages, std::optional<int> node) {
  if (!node) return;
  const auto page = static_cast<std::size_t>(::sysconf(_SC_PAGESIZE));
  (void)run_on_node(*node, [&] {
    for (std::size_t at = 0; at < pages.size(); at += page) pages[at] = std::byte{0};
  });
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
  place_on_node(bytes_, node);
}

Pages::~Pages() {
  // In a forked child these addresses may hold something else by now.
  if (::getpid() == owner_) ::munmap(bytes_.data(), bytes_.size());
}

}  // namespace tersum::delta
