// The plan: gradients -> buckets -> slices. Pure.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

namespace tersum::scheduler {

/// A run of a gradient's elements, whose cuts count from its start. No segment reaches across two.
struct Stretch {
  std::size_t count = 0;
  /// If not 0, it is cut only at multiples of this, and at least half of that before its end.
  std::size_t tile_count = 0;
};

/// What planning needs to know of one gradient.
struct PlanInput {
  std::string key;
  std::size_t count = 0;
  std::size_t element_bytes = 4;
  int position = 0;   ///< in the forward pass; 0 is needed first
  std::string group;  ///< only gradients of equal group travel together (dtype, compressor spec)
  std::size_t block_count = 1;  ///< may be cut at multiples of this many elements; 0: never
  int owner = -1;               ///< no bucket reaches across a gradient of another owner
  /// Slices of runs are joined only if their numbers are equal modulo this. Equal within a group.
  std::size_t period = 1;
  /// All elements, in their order. Empty: they are one stretch without tiles.
  std::vector<Stretch> stretches = {};
};

/// A run of elements of one gradient.
struct Segment {
  std::size_t gradient = 0;  ///< index into the inputs
  std::size_t offset = 0;    ///< first element
  std::size_t count = 0;
  friend bool operator==(const Segment&, const Segment&) = default;
};

struct Slice {
  int bucket = 0;
  int priority = 0;               ///< smallest position of its gradients; 0 is most urgent
  std::size_t bytes = 0;          ///< uncompressed
  std::vector<Segment> segments;  ///< in order, at least one; of 0 elements for an empty gradient
  /// The slices of plan_runs() from which it has its segments, in their order.
  std::vector<std::size_t> sources = {};
};

struct Plan {
  std::vector<std::vector<std::size_t>> buckets;  ///< gradient indices, in backward order
  std::vector<Slice> slices;                      ///< numbered 0..; slice ids of the exchange
  std::uint64_t hash = 0;                         ///< of everything above and of the inputs
};

/// How many gradients each bucket has, in backward order.
using Fusion = std::vector<std::size_t>;

struct PlanOptions {
  std::size_t bucket_bytes = 25u << 20;
  std::size_t slice_bytes = 1u << 20;
  Fusion buckets = {};  ///< if not empty, it decides in place of bucket_bytes
};

/// Makes a plan whose buckets are runs of neighbours. It is the same on every machine. Its slices
/// decide which rank keeps which residual, so checkpoints depend on it, and it must never change.
/// 1. Order: as the backward pass makes them (position descending, then index descending).
/// 2. Buckets: neighbours of equal group are fused up to bucket_bytes, or as `buckets` says.
/// 3. Slices: each bucket is cut into about equal parts of about slice_bytes. A gradient is cut at
///    multiples of its block_count only, or as its stretches say. No slice is larger than
///    1.25 * slice_bytes plus two blocks or tiles; a gradient that is never cut counts as one block.
/// Error InvalidArgument for duplicate or empty keys, negative positions, sizes of 0 bytes or
/// beyond std::size_t, more than 4,194,304 slices, and `buckets` that do not hold every gradient
/// once or mix groups.
Plan plan_runs(const std::vector<PlanInput>& gradients, const PlanOptions& options);

/// Lets the buckets of `runs`, which plan_runs() has made, reach across gradients of other groups.
/// 1. Buckets: a bucket takes the gradients of its group as long as these, with all that lie
///    between them, have at most bucket_bytes. So no gradient waits for more of the backward pass
///    than it could if all were of one group. Buckets are numbered as they begin.
/// 2. Slices: within a bucket, slices of different runs are joined up to slice_bytes. All segments
///    stay as they are.
/// It changes nothing if `options` gives the buckets.
Plan join_runs(const std::vector<PlanInput>& gradients, Plan runs, const PlanOptions& options);

/// Makes the plan that an exchange follows: plan_runs(), then join_runs().
Plan make_plan(const std::vector<PlanInput>& gradients, const PlanOptions& options);

/// The plan as canonical text: a line for each gradient, bucket and slice. Plan::hash is its
/// FNV-1a/64 hash, equal on every machine.
std::string describe(const std::vector<PlanInput>& gradients, const Plan& plan);

/// Where two descriptions made by describe() differ first, for error messages: "mine: gradient
/// fc1.weight count=400000 ... | theirs: gradient fc1.weight count=400001 ...". Empty if they are
/// equal.
std::string first_difference(const std::string& mine, const std::string& theirs);

}  // namespace tersum::scheduler
