// Finds a checkpoint's gradients in a plan whose names have gained or lost a wrapper.
//
// torch.compile(), activation checkpointing and FSDP each insert a component into the names of the
// parameters that they wrap, as in "layers.0._orig_mod.weight". It is the same parameter without.
// The Python package knows the same components, in _names.py.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <unordered_map>

#include "src/base/log.hpp"
#include "src/exchange/checkpoints/checkpoint_format.hpp"

namespace tersum::checkpoint {

/// The gradients of a plan, by the names under which they may have been saved.
class PlannedNames {
 public:
  /// The plan must outlive it.
  explicit PlannedNames(const ExchangePlan& plan);

  /// The gradient of this name, or else the only one whose name differs just in wrappers; or null.
  const PlannedGradient* find(std::string_view name) const;

  /// Gives the gradients of `saved` the plan's names. If the two plans differ in nothing else,
  /// `saved` gets this plan's hash too, so that its states are taken as they are.
  void rename(Saved& saved) const;

 private:
  const ExchangePlan& plan_;
  std::unordered_map<std::string, const PlannedGradient*> by_plain_name_;  ///< null: several
};

/// Returns the names of the plan's gradients whose residuals in `saved` have another size.
std::vector<std::string> of_other_shapes(const Saved& saved, const ExchangePlan& plan);

/// Warns of the states in `saved` that fit no gradient of `plan`, once for each list of them.
void warn_of_strays(const Saved& saved, const ExchangePlan& plan, const Logger& log);

}  // namespace tersum::checkpoint
