// Predicts a whole optimizer step of a recorded job, for other networks and other settings.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "src/planner/forecast.hpp"
#include "src/tools/plan/recorded_job.hpp"

namespace tersum::tools {

/// The changes to a job that do not affect its loss.
struct LosslessChanges {
  bool sends_once = false;  ///< Only the last micro-batch of a step sends gradients.
  bool delta = false;       ///< Weight all-gathers are delta-encoded.
};

struct StepPrediction {
  double step_ms = 0;
  double compute_ms = 0;  ///< of the slowest rank
  double sent_bytes = 0;  ///< on each link
};

/// A step consists of the backward passes that send gradients, each with an equal part of the
/// compute time, and of the weight all-gathers. docs/design/planner.md explains the model.
class JobModel {
 public:
  /// `gradients` are those of one backward pass. `costs` begins with "none", and has been measured
  /// or assumed between `cost_ranks` ranks. `config` has gone through with_slice_sizes().
  JobModel(RecordedJob job, std::vector<planner::TracedGradient> gradients,
           std::vector<planner::ExchangeCost> costs, int cost_ranks, Config config);

  const RecordedJob& job() const { return job_; }
  /// The index of the job's compressor among the costs, if it is known and among them.
  std::optional<std::size_t> current() const { return current_; }
  const planner::Network& network() const { return network_; }

  /// Moves the job to this network. A bandwidth of 0 stands for the one that the costs measured.
  void set_network(const planner::Network& network) { network_ = network; }
  /// Whether the job compressed faster than the costs say that a CPU can, as it does on GPUs.
  bool outruns_cpu() const;
  /// Sets the network on which the prediction equals the recorded step time. Returns false if the
  /// job hid all communication, so that any higher bandwidth would fit as well.
  bool fit_network(bool on_gpus);
  /// Replaces the recorded compute time of a step.
  void set_compute_ms(double ms) { compute_ms_ = ms; }

  /// Predicts a step with the compressor of this index, or else with the job's own.
  StepPrediction predict(LosslessChanges changes = {},
                         std::optional<std::size_t> compressor = {}) const;

  /// Returns the gradients of a backward pass that sends them, with its share of the compute time.
  std::vector<planner::TracedGradient> pass(LosslessChanges changes) const;

  /// Returns forecasts of whole steps for the first `count` compressors.
  std::vector<planner::Forecast> forecast(LosslessChanges changes, std::size_t count) const;

 private:
  double passes(LosslessChanges changes) const;
  double weight_bytes(LosslessChanges changes) const;
  double weights_ms(LosslessChanges changes, double hidden_gradient_ms) const;
  double recorded_ratio() const;
  planner::ExchangeCost cost_of(std::optional<std::size_t> compressor) const;
  scheduler::Prediction simulate_pass(LosslessChanges changes,
                                      const planner::ExchangeCost& cost) const;

  RecordedJob job_;
  std::vector<planner::TracedGradient> gradients_;
  std::vector<planner::ExchangeCost> costs_;
  int cost_ranks_;
  Config config_;
  planner::Network network_;
  std::optional<std::size_t> current_;
  double compute_ms_;
  /// The size of an all-reduce that sends as much as a backward pass does without compression.
  double pass_bytes_ = 0;
};

/// Returns the full spec of the job's compressor, or "" if that is unknown to this program.
std::string compressor_of(const JobSettings& settings);

}  // namespace tersum::tools
