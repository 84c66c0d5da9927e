// Carries each rank's step measurements to rank 0, which needs them to find stragglers.
#pragma once

#include "src/engine/engine.hpp"

namespace tersum::monitor {

/// Makes this rank send its new steps to rank 0 in a control message whenever it begins a call. No
/// rank waits for these messages. Call it on the engine's thread.
void report_steps(runtime::Engine& engine, int rank);

}  // namespace tersum::monitor
