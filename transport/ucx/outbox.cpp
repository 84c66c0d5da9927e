#include "transport/ucx/outbox.hpp"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include <string>

#include "transport/base/copy.hpp"

namespace tersum::transport {
namespace {
constexpr std::size_t kOutboxBytes = Slots::kCount * Slots::kBytes;
}

void Slots::Unmap::operator()(std::byte* memory) const noexcept {
  ::munmap(memory, kOutboxBytes);
}

Slots::Slots(const Descriptor& file, std::uint64_t inode, int protection) {
  struct stat about {};
  if (::fstat(file.get(), &about) != 0 || about.st_ino != inode || about.st_size != kOutboxBytes)
    return;
  void* const memory = ::mmap(nullptr, kOutboxBytes, protection, MAP_SHARED, file.get(), 0);
  if (memory != MAP_FAILED) memory_.reset(static_cast<std::byte*>(memory));
}

Slots Slots::of(std::uint64_t pid, const OutboxAddress& address) {
  const std::string path =
      "/proc/" + std::to_string(pid) + "/fd/" + std::to_string(address.descriptor);
  return {Descriptor(::open(path.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK)), address.inode,
          PROT_READ};
}

Outbox::Outbox() : file_(::memfd_create("tersum-outbox", MFD_CLOEXEC)) {
  rlimit limit{};  // a larger file would end the process with a signal
  if (::getrlimit(RLIMIT_FSIZE, &limit) != 0 || limit.rlim_cur < kOutboxBytes) return;
  struct stat about {};
  if (::ftruncate(file_.get(), kOutboxBytes) != 0 || ::fstat(file_.get(), &about) != 0) return;
  address_ = {file_.get(), about.st_ino};
  slots_ = Slots(file_, about.st_ino, PROT_READ | PROT_WRITE);
  for (std::uint64_t slot = Slots::kCount; slot > 0; --slot) free_.push_back(slot);
}

std::uint64_t Outbox::put(const Key& key, std::span<const std::byte> bytes) noexcept {
  const bool is_there = readers_[last_.slot] > 0 && key == last_.key &&
                        bytes.data() == last_.bytes.data() && bytes.size() == last_.bytes.size();
  if (!is_there) {
    std::byte* const room = next_room(bytes.size());
    if (room == nullptr) return 0;
    if (room != bytes.data()) copy_cold(bytes.data(), room, bytes.size());
    last_ = {key, bytes, free_.back()};
    free_.pop_back();
  }
  ++readers_[last_.slot];
  return last_.slot;
}

}  // namespace tersum::transport
