// How tersum-run learns that a rank has only failed because of another one. Such a follower often
// exits first, while the rank that is the cause still cleans up.
#pragma once

#include "tersum/error.hpp"

namespace tersum::followers {

/// The path of a file in the launcher's memory. It has a byte for each rank of the job, which that
/// rank sets to 1.
inline constexpr const char* kVariable = "TERSUM_RUN_FOLLOWERS";
inline constexpr const char* kFileName = "tersum-run-followers";

/// Tells the launcher, if there is one, when a call has failed because another rank has ended or
/// aborted. Any thread.
void note(const Status& outcome) noexcept;

}  // namespace tersum::followers
