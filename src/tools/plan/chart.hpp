// The forecasts as a bar chart.
#pragma once

#include <string>

#include "src/tools/plan/report.hpp"

namespace tersum::tools {

/// Writes an SVG file with a bar for each method. Those of the dense step and of the advised method
/// stand out. Error System if the file cannot be written.
void write_chart(const Report& report, const std::string& path);

}  // namespace tersum::tools
