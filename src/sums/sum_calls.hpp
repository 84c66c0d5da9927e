// What a Communicator does for its all-reduces and reduce-scatters that may have a compressor.
#pragma once

#include <memory>

#include "src/collectives/collective_call.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {

/// Leaves a checked call with the compressor that it is to use, if any. `is_open`: the program has
/// named none, so TERSUM_SUM_COMPRESSOR decides. Error InvalidArgument for a compressor with an
/// operator that neither sums nor averages.
void choose_compressor(const CommunicatorState& state, CollectiveCall& call, bool is_open);

/// Starts a compressed sum of host memory.
std::shared_ptr<WorkState> start_compressed_sum(CommunicatorState& state, CollectiveCall call);

}  // namespace tersum::runtime
