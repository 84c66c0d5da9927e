// Large messages inside a host: the receiver reads them from the sender's memory, which copies them
// once. Over UCX's shared memory they are copied twice. Some also lie in an outbox (outbox.hpp).
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "transport/base/process_watch.hpp"

namespace tersum::transport {

/// Bytes that their owner holds still until it hears that they have been taken. The payload of
/// WireHeader::Kind::Offer.
struct Offer {
  std::uint64_t address = 0;
  std::uint64_t bytes = 0;
  std::uint64_t number = 0;  ///< of the offer; 0: none
  std::uint64_t holds = 0;   ///< address of a word that is `number` while the bytes are there
  std::uint64_t slot = 0;    ///< of the owner's outbox, which has a copy of them; 0: none
};

/// A random number in this process's memory. Who can read it can read all of that memory.
struct MemoryProof {
  std::uint64_t address = 0;
  std::uint64_t value = 0;
};

/// Allows the job's processes to read this one's memory, as far as admit_the_job() can.
MemoryProof open_memory();
/// False: the system does not let this process read that one's memory.
bool can_read(const ProcessIdentity& process, const MemoryProof& proof);

/// Copies the offered bytes from `first` on. False: they are not there any more, and `to` holds
/// anything.
bool read_offered(const ProcessIdentity& process, const Offer& offer, std::size_t first,
                  std::span<std::byte> to);

}  // namespace tersum::transport
