// The planner's results, as text and as JSON.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "src/tools/plan/job_model.hpp"
#include "src/tools/plan/ranking.hpp"

namespace tersum::tools {

using planner::Forecast;

/// The predictions for a recorded job.
struct JobReport {
  RecordedJob recorded;
  /// No network was described or measured, so the model is fitted to the recorded step time.
  bool is_on_recorded_network = false;
  LosslessChanges changes = {};
  /// With the job's settings, with the lossless changes, and with the advised compressor as well.
  StepPrediction current = {}, lossless = {}, advised = {};
  /// The bottleneck on the planned network, after the lossless changes.
  Bottleneck remaining = Bottleneck::Compute;
};

struct WrittenAdvice {
  /// The verdict, the predictions and the evidence. Each is a line of the report.
  std::vector<std::string> findings = {};
  /// The report's last line, which says what to set.
  std::string action = {};
  std::vector<std::string> settings = {};  ///< "NAME=value"

  /// Returns all sentences as one paragraph.
  std::string text() const;
};

struct Report {
  std::string trace;
  /// "16 ranks at 10 Gbit/s"
  std::string network = {};
  std::vector<scheduler::LayerCost> layers;
  std::vector<Forecast> forecasts = {};
  Ranking ranking = {};
  bool on_gpus = false;
  std::optional<JobReport> job = {};
  WrittenAdvice advice = {};

  /// Returns the compute time of a step.
  double compute_ms() const;
};

/// With `has_tables`, the tables of schedules and methods come before the last line.
void print_text(const Report& report, bool has_tables);
void print_json(const Report& report);

}  // namespace tersum::tools
