// Method: one way to keep models together. All of them are built on the public Communicator,
// GradientExchange and ParameterClient.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <vector>

#include "src/sync/averaging.hpp"
#include "src/sync/checkpoint.hpp"
#include "src/sync/flat_model.hpp"

namespace tersum::sync {

/// What all methods work with. It outlives them.
struct Scene {
  Communicator communicator;
  SyncPlan plan;
  FlatModel model;
  std::uint64_t meetings = 0;
  Stream stream = {};  ///< of a model on a GPU
  /// In an elastic job: where all ranks meet. The communicator has this rank alone then.
  MakeAveraging elsewhere = {};

  int rank() const { return communicator.rank(); }
  int ranks() const { return communicator.size(); }
  /// Rank 0 logs `text` if a compressor of one of the first `gradients` applies momentum.
  void warn_of_momentum(const GradientExchange& exchange, std::size_t gradients,
                        const char* text) const;
};

/// Method::schedule() of each rank. That of a rank in its warm-up has only zeros.
using Schedules = std::vector<std::vector<std::uint64_t>>;

/// Returns whether all ranks have the same next round, and that comes after `step`.
inline bool await_same_round(const Schedules& all, std::uint64_t step) {
  return std::ranges::count(all, all[0]) == std::ssize(all) && all[0][0] > step;
}

class Method {
 public:
  virtual ~Method() = default;

  /// All ranks have the same parameters now, after `step` steps.
  virtual void begin(std::uint64_t step) = 0;
  /// The optimizer has changed the parameters for the `step`-th time.
  virtual void after_update(std::uint64_t step) = 0;
  /// Whether after_update(step) looks at the parameters.
  virtual bool needs_parameters(std::uint64_t step) const = 0;

  /// Ends what is under way. The average of what the ranks have as parameters then is that of their
  /// models.
  virtual void settle() = 0;
  /// All ranks have got the average of their parameters, after `step` steps.
  virtual void averaged(std::uint64_t step) = 0;

  /// Numbers that are equal on all ranks unless a sync round lies between their states. The first is
  /// the step of a next round. Only for methods that can load.
  virtual std::vector<std::uint64_t> schedule() const { return {}; }
  /// After load() on all ranks: brings their states to `step`, the highest. Collective. If it returns
  /// false, nothing is in flight, and begin() follows with the average of the parameters.
  virtual bool resume(const Schedules& /*all*/, std::uint64_t /*step*/) { return false; }
  virtual std::uint64_t sent_bytes() const = 0;
};

/// A method whose ranks meet at fixed steps, so that their states between steps belong together.
class ResumableMethod : public Method {
 public:
  /// Between steps. What is under way arrives first. A round that has failed is saved as overdue.
  virtual void save(Writer& to) = 0;
  virtual void load(Reader& from) = 0;
};

/// Meetings of all ranks: averages, outer optimizers, elastic averages.
std::unique_ptr<Method> make_together(Scene& scene);
/// Meetings of neighbours: averages, push-sum.
std::unique_ptr<Method> make_gossip(Scene& scene);
/// The same with compressed deltas: consensus, replicas.
std::unique_ptr<Method> make_compressed_gossip(Scene& scene);
/// Pairs that meet whenever one of them is ready.
std::unique_ptr<Method> make_pairs(Scene& scene);
/// A common model on servers, which each rank meets at its own pace.
std::unique_ptr<Method> make_served(Scene& scene);

}  // namespace tersum::sync
