// Whether the last step has counted: what the members of a new epoch conclude from where each stands.
//
// A rank has the result of a step only if all members have given their part. So members are at most
// one step apart, and who is ahead still has the result that the others lack.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

namespace tersum::elastic {

/// How much of the program's state a rank has.
enum class Holding : std::uint32_t {
  Nothing,
  Coming,    ///< it is on its way, while the job steps. Such a rank takes no part in a recovery
  Behind,    ///< all but the last step, which it has skipped
  Replayed,  ///< all, but it has missed steps, and what it has made of their results is unchecked
  All,
};

struct Standing {
  std::uint64_t results = 0;  ///< how many exchanges the job has completed, as far as it knows
  Holding holding = Holding::Nothing;
  std::uint32_t is_in_step = 0;
};

struct Recovery {
  /// Whose view of the job all take.
  std::size_t guide = 0;
  /// All are between the same two steps: the members may change, and state may be copied.
  bool is_between_steps = false;
  /// Between steps: who has the state. Else empty.
  std::vector<std::size_t> donors;
  /// Between steps: who gets the state. Else: who gets the guide's last result. Ranks that are in
  /// the guide's step repeat its exchange.
  std::vector<std::size_t> takers;
};

/// `all` is by rank. Nothing if no rank has the state.
inline std::optional<Recovery> plan_recovery(std::span<const Standing> all) {
  Recovery plan;
  plan.is_between_steps = std::ranges::count(all, 0u, &Standing::is_in_step) == std::ssize(all);
  const auto progress = [&](const Standing& one) {
    if (one.holding == Holding::Nothing) return std::uint64_t{0};
    if (plan.is_between_steps) return static_cast<std::uint64_t>(one.holding);
    return 1 + 2 * one.results + one.is_in_step;
  };
  const auto best = std::ranges::max_element(all, {}, progress);
  if (best->holding == Holding::Nothing) return std::nullopt;
  plan.guide = static_cast<std::size_t>(best - all.begin());
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    if (plan.is_between_steps) {
      const bool is_alike =
          all[rank].holding == best->holding && best->holding != Holding::Replayed;
      (is_alike || rank == plan.guide ? plan.donors : plan.takers).push_back(rank);
    } else if (all[rank].results < best->results) {
      plan.takers.push_back(rank);
    }
  }
  return plan;
}

}  // namespace tersum::elastic
