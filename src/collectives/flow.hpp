// Moves tensors along routes in pieces: while one is added or passed on, the next ones travel.
#pragma once

#include <cstddef>
#include <vector>

#include "src/collectives/collectives.hpp"
#include "src/collectives/routes.hpp"

namespace tersum::runtime {

/// Collectives that add nothing flow if one rank has more than this for another.
inline constexpr std::size_t kFlowBytes = 64 * 1024;

/// Of the pieces in which runs travel.
inline constexpr std::size_t kFlowPieceBytes = 256 * 1024;

/// What all routes of a collective have in common. Equal on all ranks, but for call.may_spoil.
struct Flow {
  /// Element type, arithmetic and may_spoil. The tensors are those of the routes.
  Reduction call;
  /// Values flow to owners, and are added.
  bool adds = false;
  /// The largest Route::depth of a rank that passes results on.
  int relays = 0;
  /// Not every rank gets a sum of all, which would tell it that all make the same call. So the ranks
  /// greet each other before any of them writes or succeeds.
  bool greets = true;
};

/// Carries out this rank's `routes`. The same run of an input and an output may be the same memory.
Task<> run_flow(Operation& op, Flow flow, std::vector<Route> routes);

/// Copies a part of a large tensor to where only a failed call will read it.
void copy_to_backup(const std::byte* from, std::byte* to, std::size_t bytes) noexcept;

/// The hosts of the ranks that take part.
Hosts hosts_of(const Operation& op);

/// `input`, or a copy of it if writing to `output` could change it.
const std::byte* apart_from(Operation& op, const void* input, std::size_t input_bytes,
                            const void* output, std::size_t output_bytes);

}  // namespace tersum::runtime
