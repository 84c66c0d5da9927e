// The forecasts as a table and as JSON.
#pragma once

#include <string>

#include "src/tools/plan/ranking.hpp"

namespace tersum::tools {

using planner::Advice;
using planner::Forecast;

struct Report {
  std::string trace;
  /// "16 ranks, 10 Gbit/s"
  std::string network = {};
  std::vector<scheduler::LayerCost> layers;
  std::vector<Forecast> forecasts = {};
  Ranking ranking = {};
};

void print_text(const Report& report);
void print_json(const Report& report);

}  // namespace tersum::tools
