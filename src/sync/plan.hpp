// What there is to say about plans.
#pragma once

#include <string>

#include "compressors/spec.hpp"
#include "tersum/model_sync.hpp"

namespace tersum::sync {

/// What "preset:name" stands for.
const std::vector<compressors::Preset>& presets();

/// Error InvalidArgument if its values do not go together.
void check(const SyncPlan& plan);

/// All values in words. Equal for equal plans.
std::string describe(const SyncPlan& plan);

}  // namespace tersum::sync
