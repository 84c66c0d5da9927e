// What happens when a GPU has no room for a compressor's residuals.
#pragma once

#include "tersum/compressor.hpp"

namespace tersum {

/// True if the CPU compresses for a GPU that has no room for this method. Those are the specs whose
/// jobs may have been sized without residuals on their GPUs.
bool may_move_to_host(const Compressor& method);

}  // namespace tersum
