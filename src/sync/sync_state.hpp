// The state behind ModelSync: which step it is, and which method does the work.
#pragma once

#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "src/sync/method.hpp"

namespace tersum {

class SyncState {
 public:
  SyncState(const Communicator& communicator, std::vector<SyncParameter> parameters,
            const SyncPlan& plan, sync::MakeAveraging elsewhere = {});

  void before_update();
  void after_update();
  void average();
  bool needs_gradients() const noexcept { return !method_ || step_ < plan().warmup; }
  bool needs_parameters() const;
  void set_steps(std::uint64_t steps);
  void set_stream(Stream stream) noexcept { scene_.stream = stream; }
  std::vector<std::byte> save();
  void load(std::span<const std::byte> bytes);
  SyncStatistics statistics() const;

 private:
  const SyncPlan& plan() const noexcept { return scene_.plan; }
  bool method_has_begun() const noexcept { return method_ && step_ >= plan().warmup; }
  /// Runs `call(parameter)`, which starts something, for all parameters, and waits.
  template <class Call>
  void with_all(const Call& call);
  /// The method takes over: everybody has the parameters of rank 0.
  void begin();
  /// After load(): gives all ranks the highest step count, and a state that fits it. Collective.
  /// `exchanges`: how many this rank's state has made of gradients.
  void agree_on_step(std::uint64_t exchanges);
  void average_parameters();
  std::uint64_t dense_bytes_per_step() const;
  /// For tersum-status and the metrics. `steps`: that the method has made since the last call.
  void count(std::uint64_t steps);

  sync::Scene scene_;
  std::optional<GradientExchange> gradients_;  ///< not if ranks meet elsewhere
  std::unique_ptr<sync::Method> method_;  ///< null: gradients are all
  std::unique_ptr<sync::Averaging> mean_;  ///< for average(), if ranks meet elsewhere
  std::uint64_t step_ = 0;
  bool is_torn_ = false;  ///< a failed average() has destroyed the result of a round
  std::uint64_t counted_bytes_ = 0;  ///< of the method's, in the session's Counters
};

}  // namespace tersum
