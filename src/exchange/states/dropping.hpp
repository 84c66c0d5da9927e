// How an exchange goes on without state, and what it then still owes.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "src/exchange/exchange_plan.hpp"

namespace tersum {

class ExchangeState;

/// Returns whether the gradient's method keeps values from step to step. A method with rounds or with
/// a warm-up may keep none, although PlannedGradient::has_state says so.
bool keeps_values(const PlannedGradient& gradient);

/// Returns whether the training would become another one without what the gradient's method keeps.
bool defines_update(const PlannedGradient& gradient);

/// For each key, the addends to its gradient in the next applied updates, in their order.
using Owed = std::map<std::string, std::deque<std::vector<float>>>;

/// Adds up what all ranks have yet to send. Collective, between steps.
Owed collect_owed(ExchangeState& exchange);

}  // namespace tersum
