#include "src/tools/plan/chart.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <optional>
#include <sstream>
#include <vector>

#include "src/tools/picture.hpp"

namespace tersum::tools {
namespace {

using planner::in_milliseconds;
using planner::in_ms;

constexpr const char *kDense = "#d55e00", *kAdvised = "#0072b2", *kOther = "#c8c8c8";
constexpr const char *kInk = "#333333", *kGrid = "#e8e8e8", *kSlowRank = "#e69f00";
constexpr double kMargin = 20, kTop = 70, kPlotWidth = 480, kNotesWidth = 240, kRow = 26, kBar = 16;
constexpr double kLetter = 6.4, kLine = 17;  // of text

struct Bar {
  std::string method;
  double ms = 0;
  std::optional<double> by_layer_ms = {};
  bool is_dense = false, is_advised = false;
};

/// Returns the compressors in the order of the table, and then the methods of sync().
std::vector<Bar> bars_of(const Report& report) {
  const Ranking& ranking = report.ranking;
  std::vector<Bar> bars;
  for (const Forecast& forecast : report.forecasts) {
    const std::string& spec = forecast.cost.compressor;
    bars.push_back({spec, in_milliseconds(forecast.barrier.prediction.iteration),
                    in_milliseconds(forecast.by_layer.prediction.iteration), bars.empty(),
                    ranking.sync.empty() && spec == ranking.choice.compressor});
  }
  for (const Candidate& one : ranking.candidates) {
    if (one.kind == MethodKind::Sync)
      bars.push_back({"sync " + one.spec, one.step_ms, {}, false, one.spec == ranking.sync});
  }
  return bars;
}

/// Returns 1, 2 or 5 times a power of ten, so that at most six such steps reach `longest`.
double tick_step(double longest) {
  const double power = std::pow(10, std::floor(std::log10(longest / 6)));
  for (const double factor : {1, 2, 5})
    if (6 * factor * power >= longest) return factor * power;
  return 10 * power;
}

/// Breaks `text` at blanks into lines of about `width` letters.
std::vector<std::string> lines_of(const std::string& text, std::size_t width) {
  std::vector<std::string> lines(1);
  std::istringstream words(text);
  for (std::string word; words >> word; lines.back() += word + " ")
    if (!lines.back().empty() && lines.back().size() + word.size() > width) lines.emplace_back();
  return lines;
}

/// Where the bars lie in the picture.
struct Plot {
  double left = 0, bottom = 0;
  double step_ms = 0;  ///< between two ticks
  int steps = 0;

  double x(double ms) const { return left + kPlotWidth * ms / (step_ms * steps); }
};

Plot plot_for(const std::vector<Bar>& bars) {
  double longest_ms = 1e-3;
  std::size_t letters = 0;
  for (const Bar& bar : bars) {
    longest_ms = std::max({longest_ms, bar.ms, bar.by_layer_ms.value_or(0)});
    letters = std::max(letters, bar.method.size());
  }
  const double step_ms = tick_step(longest_ms);
  return {kMargin + kLetter * static_cast<double>(letters) + 8,
          kTop + kRow * static_cast<double>(bars.size()), step_ms,
          static_cast<int>(std::ceil(longest_ms / step_ms))};
}

void draw_axis(Picture& picture, const Plot& plot) {
  for (int tick = 0; tick <= plot.steps; ++tick) {
    const double ms = tick * plot.step_ms;
    picture.segment(plot.x(ms), kTop, plot.x(ms), plot.bottom, kGrid);
    picture.text(plot.x(ms), plot.bottom + 15, fmt::format("{:.10g}", ms), 11, "middle");
  }
}

void draw_bar(Picture& picture, const Plot& plot, const Bar& bar, double middle) {
  const char* const unadvised = bar.is_dense ? kDense : kOther;
  picture.text(plot.left - 8, middle + 4, bar.method, 11, "end");
  picture.rectangle(plot.left, middle - kBar / 2, plot.x(bar.ms) - plot.left, kBar,
                    bar.is_advised ? kAdvised : unadvised);
  if (bar.by_layer_ms) {
    picture.circle(plot.x(*bar.by_layer_ms), middle, 4, "white");
    picture.circle(plot.x(*bar.by_layer_ms), middle, 3, kInk);
  }
  const std::string note = in_ms(bar.ms) + " ms" + (bar.is_dense ? ", uncompressed" : "") +
                           (bar.is_advised ? ", advised" : "");
  picture.text(plot.x(std::max(bar.ms, bar.by_layer_ms.value_or(0))) + 9, middle + 4, note,
               bar.is_dense || bar.is_advised ? 13 : 10);
}

/// Draws the times of computing as lines across the bars, and the legend with `y` as its baseline.
void draw_legend(Picture& picture, const Plot& plot, const Report& report, double y) {
  picture.circle(kMargin + 3, y - 4, 3, kInk);
  picture.text(kMargin + 12, y, "with overlap()");
  double x = kMargin + 110;
  const auto mark = [&](double ms, const char* colour, const std::string& words) {
    picture.segment(plot.x(ms), kTop - 4, plot.x(ms), plot.bottom + 2, colour, 1.5);
    picture.segment(x, y - 10, x, y + 2, colour, 1.5);
    picture.text(x + 8, y, words);
    x += kLetter * static_cast<double>(words.size()) + 24;
  };
  const double compute_ms = in_milliseconds(report.forecasts.front().barrier.prediction.compute);
  const std::optional<SlowestRank>& slow = report.ranking.slow_rank;
  if (!slow || slow->rank < 0) return mark(compute_ms, kInk, "compute time");
  mark(compute_ms, kSlowRank, "compute time of rank " + std::to_string(slow->rank));
  mark(slow->usual_ms, kInk, "compute time of a typical rank");
}

}  // namespace

void write_chart(const Report& report, const std::string& path) {
  const std::vector<Bar> bars = bars_of(report);
  const Plot plot = plot_for(bars);
  const double width = plot.left + kPlotWidth + kNotesWidth;
  const std::vector<std::string> advice =
      lines_of(report.advice.text(), static_cast<std::size_t>((width - 2 * kMargin) / kLetter));
  const double legend = plot.bottom + 42;

  Picture picture(width, legend + 24 + kLine * static_cast<double>(advice.size()));
  picture.text(kMargin, 28, "Step time in milliseconds: " + report.trace, 16);
  picture.text(kMargin, 47, report.network);
  draw_axis(picture, plot);
  for (std::size_t i = 0; i < bars.size(); ++i)
    draw_bar(picture, plot, bars[i], kTop + kRow * (static_cast<double>(i) + 0.5));
  draw_legend(picture, plot, report, legend);
  for (std::size_t i = 0; i < advice.size(); ++i)
    picture.text(kMargin, legend + 28 + kLine * static_cast<double>(i), advice[i], 12);
  picture.write(path);
}

}  // namespace tersum::tools
