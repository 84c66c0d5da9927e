// Compressors around other compressors; error feedback has a header of its own.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>

#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// `sparse` with its values sent through `quantiser`: "topk|qint". Error InvalidArgument if
/// `sparse` does not send values of fp32, or `quantiser` is sparse, or one has a state.
std::shared_ptr<const Compressor> with_values(std::shared_ptr<const Compressor> sparse,
                                              std::shared_ptr<const Compressor> quantiser);

/// `base` on randomly rotated gradients: "+hadamard". `scale` is "none", "nearest" or "unbiased".
/// Error InvalidArgument for other scales, and if `base` is sparse or has a state.
std::shared_ptr<const Compressor> with_rotation(std::shared_ptr<const Compressor> base,
                                                const std::string& scale);

/// `base` with payloads in fewer bytes: "+lossless". Error InvalidArgument if they are coded
/// already.
std::shared_ptr<const Compressor> with_lossless(std::shared_ptr<const Compressor> base);

/// `base` on the changes of gradients: "+ef21". Error InvalidArgument if it has rounds, or no feedback.
std::shared_ptr<const Compressor> with_changes(std::shared_ptr<const Compressor> base);

/// The arrays of its state: this rank's estimate of its gradient, and the common sum.
namespace ef21 {
inline constexpr std::size_t kSent = 0, kResult = 1;
}

/// `base` after `steps` steps without compression: "+warmup=100".
std::shared_ptr<const Compressor> with_warmup(std::shared_ptr<const Compressor> base,
                                              std::uint64_t steps);

}  // namespace tersum::compressors
