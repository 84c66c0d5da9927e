// One run: all sizes of one collective, checked and timed.
#pragma once

#include <functional>

#include "perf/environment.hpp"
#include "perf/options.hpp"
#include "perf/report.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf {

/// Measures every size of an uncompressed collective, and hands over its row. Collective.
void measure_sizes(Communicator& communicator, const Options& options,
                   const Environment& environment, const std::function<void(const Row&)>& take);

/// Runs on all ranks of `communicator`; rank 0 prints. Returns true if no result was wrong.
/// Throws UsageError, or the Error of the call that failed.
bool run_sweep(Communicator& communicator, Options options);

}  // namespace tersum::perf
