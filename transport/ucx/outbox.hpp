// A few slots of shared memory, in which a rank leaves messages for the others of its host. They stay
// in the cache. So a copy into one costs less than the kernel's search for the pages of a message.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "transport/base/descriptor.hpp"
#include "transport/base/transport.hpp"

namespace tersum::transport {

/// How other processes find an outbox, and know that it is the right one.
struct OutboxAddress {
  std::int64_t descriptor = -1;
  std::uint64_t inode = 0;
};

/// The slots of one outbox, mapped into this process. They count from 1.
class Slots {
 public:
  static constexpr std::size_t kCount = 16, kBytes = 256 << 10;

  /// None.
  Slots() = default;
  /// Those of another process, to read. None if the system forbids it.
  static Slots of(std::uint64_t pid, const OutboxAddress& address);

  /// Null unless there is such a slot, with room for `bytes`.
  std::byte* find(std::uint64_t slot, std::size_t bytes) const noexcept {
    const bool exists = memory_ && slot >= 1 && slot <= kCount && bytes <= kBytes;
    return exists ? memory_.get() + (slot - 1) * kBytes : nullptr;
  }

 private:
  friend class Outbox;
  struct Unmap {
    void operator()(std::byte* memory) const noexcept;
  };
  Slots(const Descriptor& file, std::uint64_t inode, int protection);

  std::unique_ptr<std::byte, Unmap> memory_;
};

/// Its memory has no name, so nothing is left when the processes have ended.
class Outbox {
 public:
  Outbox();
  const OutboxAddress& address() const noexcept { return address_; }

  /// Where put() would copy so many bytes. Null: they do not fit, or no slot is free.
  std::byte* next_room(std::size_t bytes) const noexcept {
    return free_.empty() ? nullptr : slots_.find(free_.back(), bytes);
  }
  /// Copies `bytes` into that slot, unless they lie there, and returns its number; 0 for none.
  /// The same message for several ranks in a row takes one slot.
  std::uint64_t put(const Key& key, std::span<const std::byte> bytes) noexcept;
  /// Once for each put(), when its reader is done.
  void release(std::uint64_t slot) {
    if (slot != 0 && --readers_[slot] == 0) free_.push_back(slot);
  }
  /// In place of release(), for a reader that was given up. It may still read: its slot is lost.
  void abandon() noexcept { last_.slot = 0; }

 private:
  Descriptor file_;
  OutboxAddress address_;
  Slots slots_;
  std::array<int, Slots::kCount + 1> readers_{};
  struct {
    Key key;
    std::span<const std::byte> bytes;
    std::uint64_t slot = 0;
  } last_;
  std::vector<std::uint64_t> free_;  // the last one was used last
};

}  // namespace tersum::transport
