// The vote on an early all-gather, which the engine casts as soon as a GPU has compared the shards.
#pragma once

#include <cstdint>
#include <span>

#include "src/delta/site.hpp"
#include "tersum/communicator.hpp"

namespace tersum::delta {

/// The numbers of a vote. Their memory belongs to the caller.
struct Ballot {
  std::span<std::int64_t> votes;  ///< not empty; each gets its maximum over all ranks
  std::int64_t if_changed;        ///< votes[0] is first raised to it if the shards differ
};

/// Starts the vote, and does not wait for `difference`. It meets an all_reduce() of the same numbers
/// with ReduceOp::Max on other ranks.
Work vote(Communicator voters, Site::Difference difference, const Ballot& ballot);

}  // namespace tersum::delta
