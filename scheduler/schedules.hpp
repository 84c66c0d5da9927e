// The schedules of the literature as options of the simulator.
#pragma once

#include <string_view>
#include <vector>

#include "scheduler/simulator.hpp"

namespace tersum::scheduler {

struct Schedule {
  std::string_view name;
  std::string_view help;
  SimulationOptions options;
};

/// All of them with their published sizes, for these layers on this link. They exchange one bucket
/// after the other, but for those that cut gradients: these have four parts starting up at a time.
/// docs/design/scheduling.md has a table with the sources. Errors as simulate().
std::vector<Schedule> known_schedules(const std::vector<LayerCost>& layers, const LinkCost& link);

}  // namespace tersum::scheduler
