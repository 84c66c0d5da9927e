// Changes to the bytes of a checkpoint, without the exchange that has saved them.
#pragma once

#include "src/exchange/checkpoints/checkpoint_format.hpp"

namespace tersum::checkpoint {

/// Multiplies the arrays in the saved state of one compressor.
Bytes scaled(Bytes state, double factor);

/// Makes `saved` one of `step`, and of no plan. So a load takes its residuals, and no state that all
/// ranks must share, which differs between steps.
void move_to_step(std::span<std::byte> saved, std::uint64_t step);

/// Makes `saved` what an exchange of `plan` would have saved after scale_residuals(factor).
void rescale(std::span<std::byte> saved, const ExchangePlan& plan, double factor);

}  // namespace tersum::checkpoint
