// Costs of exchanges without a clock, so that a prediction for a given network repeats exactly.
#pragma once

#include <string>
#include <vector>

#include "src/planner/exchange_cost.hpp"

namespace tersum::planner {

/// The time in which the reference CPU copies a byte (`tersum-bench feedback/encode`).
inline constexpr double kCopyNsPerByte = 0.34;

/// What measure_here() gives, with the times of a reference CPU. The bytes are counted in
/// real exchanges between two ranks of this process. Error InvalidArgument for a wrong spec.
std::vector<ExchangeCost> assumed_costs(const Config& config,
                                        const std::vector<std::string>& compressors);

}  // namespace tersum::planner
