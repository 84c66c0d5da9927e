// Copies of bytes that are not in this core's cache.
#pragma once

#include <cstddef>

namespace tersum::transport {

/// A Xeon of the Skylake family. One of its cores waits long for memory, and longest when it copies
/// with memcpy() or writes past the cache. Ordinary stores to lines that were fetched ahead are
/// faster there: an all-reduce inside a host takes a quarter less time with them.
bool prefers_fetching_ahead() noexcept;

/// memcpy(), in the way that this processor is fastest at.
void copy_cold(const std::byte* from, std::byte* to, std::size_t bytes) noexcept;

}  // namespace tersum::transport
