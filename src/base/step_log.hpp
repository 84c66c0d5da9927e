// The measurements of a job's optimizer steps. The job's summary, the trainers' logs, the metrics,
// tersum-status and tersum-plan all take their figures from here.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

namespace tersum {

/// One rank's times in one optimizer step.
struct StepTimes {
  int rank = 0;
  double seconds = 0;
  double waited_seconds = 0;  ///< for communication or for slower ranks
  double input_seconds = 0;   ///< before its forward passes, without waits
  double loader_seconds = 0;  ///< inside a data loader, if the front end sees one
};

/// One rank's communication in one optimizer step.
struct StepTraffic {
  double micro_batches = 0, sent_micro_batches = 0;
  double sent_bytes = 0, dense_bytes = 0;           ///< with Tersum, and without it
  double weight_bytes = 0, dense_weight_bytes = 0;  ///< the parts of these that are weights
};

struct RankStep {
  StepTimes times;
  StepTraffic traffic;
};

/// Where the time of a job's step goes. The three parts add up to the step time.
struct StepBreakdown {
  double compute_seconds = 0;    ///< of a typical rank, including its data loading
  double exposed_seconds = 0;    ///< communication that even the slowest rank waits for
  double straggler_seconds = 0;  ///< how much longer the slowest rank computes
  int slowest_rank = -1;         ///< -1 if no single rank causes most of that

  double seconds() const noexcept { return compute_seconds + exposed_seconds + straggler_seconds; }
};

enum class Bottleneck : std::uint8_t { Compute, Network, Straggler };

/// Returns "compute-bound", "network-bound" or "straggler", in static memory with a final zero.
std::string_view to_string(Bottleneck bottleneck) noexcept;

/// Compares the ranks' times in the same step.
StepBreakdown breakdown_of(std::span<const StepTimes> ranks);

/// Returns the mean of several steps. Of four or more it omits the longest, so that a single pause,
/// such as a checkpoint, blames no rank.
StepBreakdown mean_of(std::span<const StepBreakdown> steps);

Bottleneck bottleneck_of(const StepBreakdown& step) noexcept;

/// Means over recent steps.
struct StepSummary {
  std::size_t steps = 0;  ///< how many steps the means cover
  StepBreakdown breakdown;
  StepTraffic traffic;        ///< of the average rank
  double waited_seconds = 0;  ///< of this rank
};

/// Keeps the latest steps of this rank and, on rank 0, of its peers. Any thread may call it.
class StepLog {
 public:
  static constexpr std::uint64_t kCapacity = 256;
  /// The first steps allocate memory, compile kernels and send whole weights.
  static constexpr std::uint64_t kWarmUpSteps = 2;

  /// The log of this process, which all its communicators share.
  static StepLog& of_process();

  /// Counts a completed step. On a GPU its times are known, and are added, a little later.
  void count_step() noexcept { ++completed_; }
  std::uint64_t completed() const noexcept { return completed_; }

  /// Adds this rank's next step, and returns its number, which starts at 1.
  std::uint64_t add_own(const RankStep& step);
  std::uint64_t newest() const noexcept { return newest_; }
  /// Returns this rank's steps with a higher number than `number`, by their numbers.
  std::map<std::uint64_t, RankStep> own_after(std::uint64_t number) const;

  void add_peer(std::uint64_t number, const RankStep& step);

  /// Summarises the last `count` steps that all peers have reported. It omits the warm-up steps if
  /// there are later ones. Returns nothing before the first step.
  std::optional<StepSummary> summary(std::size_t count = kCapacity) const;

 private:
  struct Entry {
    std::optional<RankStep> own;
    std::map<int, RankStep> by_rank;
  };

  mutable std::mutex mutex_;
  std::map<std::uint64_t, Entry> entries_;
  std::atomic<std::uint64_t> completed_{0}, newest_{0};
};

/// Calls `visit` with the name and the value of each member.
template <class Traffic, class Visit>
void for_each_field(Traffic& traffic, Visit visit) {
  visit("micro_batches", traffic.micro_batches);
  visit("sent_micro_batches", traffic.sent_micro_batches);
  visit("sent_bytes", traffic.sent_bytes);
  visit("dense_bytes", traffic.dense_bytes);
  visit("weight_bytes", traffic.weight_bytes);
  visit("dense_weight_bytes", traffic.dense_weight_bytes);
}

}  // namespace tersum
