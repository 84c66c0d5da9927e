// The sizes with which an exchange is predicted to take least time.
#pragma once

#include <vector>

#include "scheduler/simulator.hpp"

namespace tersum::scheduler {

struct Tuned {
  SimulationOptions options;
  Prediction prediction;
};

/// Tries other slice_bytes and credit_bytes than those of `options`. They are taken if a step gets
/// at least 2 % shorter. Slices that are `dense` keep the link busy with less credit. Errors as
/// simulate().
Tuned tune(const std::vector<LayerCost>& layers, const SimulationOptions& options,
           bool dense = false);

}  // namespace tersum::scheduler
