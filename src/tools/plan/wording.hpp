// The sentences of the planner's report.
#pragma once

#include <string>

#include "src/tools/plan/report.hpp"

namespace tersum::tools {

/// Fills `report.advice` from the rest of the report. `config` has the planner's own environment.
void write_advice(Report& report, const Config& config);

/// "543 ms", "2.7 s"
std::string duration(double ms);

}  // namespace tersum::tools
