// Sync rounds as the steps of an elastic job.
#pragma once

#include <memory>
#include <vector>

#include "src/elastic/job.hpp"
#include "src/sync/sync_state.hpp"

namespace tersum::elastic {

/// Error Unsupported for a plan that needs fixed ranks.
std::shared_ptr<SyncState> make_model_sync(const std::shared_ptr<Job>& job,
                                           std::vector<SyncParameter> parameters,
                                           const SyncPlan& plan);

}  // namespace tersum::elastic
