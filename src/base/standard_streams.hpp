// The standard streams belong to the program, which may have closed or redirected them.
#pragma once

#include <string_view>

namespace tersum {

/// Writes `text` to descriptor 2, or drops it if that is closed, full or broken. It raises no
/// signal, and waits only briefly for a reader that has stopped. Any thread may call it.
void write_to_standard_error(std::string_view text) noexcept;

/// Occupies those of the descriptors 0 to 2 that are closed. A connection that got such a number
/// would receive the program's output. Reading and writing them still fails with EBADF.
void reserve_closed_standard_streams() noexcept;

}  // namespace tersum
