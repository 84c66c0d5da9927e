// Which rank holds which residuals in the stored checkpoints of gradients on GPUs.
#pragma once

#include "tersum/compressor.hpp"

namespace tersum {

/// True if such checkpoints of this method have the shares that the CPU cuts. The others have those
/// of the kernels that exchange between GPUs. The list is a part of the stored format.
bool is_stored_with_shares_of_cpu(const Compressor& method);

}  // namespace tersum
