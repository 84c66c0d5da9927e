#include "scheduler/plan.hpp"

#include <algorithm>
#include <limits>
#include <map>
#include <numeric>
#include <string_view>
#include <unordered_set>
#include <utility>

#include "scheduler/hash.hpp"
#include "tersum/error.hpp"

namespace tersum::scheduler {
namespace {

using Bucket = std::vector<std::size_t>;

// Four million slices of 1 MiB are 4 TiB of gradients: more is a mistake in the options.
constexpr std::size_t kMaxSlices = std::size_t{1} << 22;

std::size_t bytes_of(const PlanInput& gradient) {
  return gradient.count * gradient.element_bytes;
}

void check_options(const PlanOptions& options) {
  if (options.bucket_bytes == 0) {
    throw Error(Code::InvalidArgument, "bucket_bytes is 0; give at least 1 byte");
  }
  if (options.slice_bytes == 0) {
    throw Error(Code::InvalidArgument, "slice_bytes is 0; give at least 1 byte");
  }
}

void check_gradients(const std::vector<PlanInput>& gradients) {
  std::unordered_set<std::string_view> keys;
  for (std::size_t i = 0; i < gradients.size(); ++i) {
    const PlanInput& gradient = gradients[i];
    if (gradient.key.empty()) {
      throw Error(Code::InvalidArgument, "gradient number " + std::to_string(i) +
                                             " has an empty key; give every gradient a name");
    }
    const std::string name = "gradient '" + gradient.key + "'";
    if (!keys.insert(gradient.key).second) {
      throw Error(Code::InvalidArgument, name + " is given twice; keys must be unique");
    }
    if (gradient.element_bytes == 0) {
      throw Error(Code::InvalidArgument, name + " has elements of 0 bytes; check its dtype");
    }
    if (gradient.count > std::numeric_limits<std::size_t>::max() / gradient.element_bytes) {
      throw Error(Code::InvalidArgument, name + " has " + std::to_string(gradient.count) +
                                             " elements, more bytes than an address can count");
    }
    if (gradient.position < 0) {
      throw Error(Code::InvalidArgument, name + " has position " +
                                             std::to_string(gradient.position) +
                                             "; positions in the forward pass start at 0");
    }
  }
}

/// The order in which the backward pass makes gradients.
std::vector<std::size_t> backward_order(const std::vector<PlanInput>& gradients) {
  std::vector<std::size_t> order(gradients.size());
  std::iota(order.begin(), order.end(), std::size_t{0});
  std::sort(order.begin(), order.end(), [&](std::size_t a, std::size_t b) {
    return std::pair(gradients[a].position, a) > std::pair(gradients[b].position, b);
  });
  return order;
}

std::vector<Bucket> make_buckets(const std::vector<PlanInput>& gradients,
                                 std::size_t bucket_bytes) {
  std::vector<Bucket> buckets;
  std::size_t filled_bytes = 0;
  for (const std::size_t index : backward_order(gradients)) {
    const std::size_t bytes = bytes_of(gradients[index]);
    const bool fits = !buckets.empty() && filled_bytes <= bucket_bytes &&
                      bytes <= bucket_bytes - filled_bytes &&
                      gradients[buckets.back().front()].group == gradients[index].group;
    if (!fits) {
      buckets.emplace_back();
      filled_bytes = 0;
    }
    buckets.back().push_back(index);
    filled_bytes += bytes;
  }
  return buckets;
}

std::vector<Bucket> given_buckets(const std::vector<PlanInput>& gradients, const Fusion& sizes) {
  const std::vector<std::size_t> order = backward_order(gradients);
  std::vector<Bucket> buckets;
  auto next = order.begin();
  for (const std::size_t size : sizes) {
    if (size == 0 || size > static_cast<std::size_t>(order.end() - next)) break;
    const auto end = next + static_cast<std::ptrdiff_t>(size);
    const std::string& group = gradients[*next].group;
    if (std::any_of(next, end, [&](std::size_t i) { return gradients[i].group != group; })) {
      throw Error(Code::InvalidArgument,
                  "the bucket of gradient '" + gradients[*next].key +
                      "' has gradients of another group; end it before them");
    }
    buckets.emplace_back(next, end);
    next = end;
  }
  if (next != order.end() || buckets.size() != sizes.size()) {
    throw Error(Code::InvalidArgument, "the given buckets must hold each of the " +
                                           std::to_string(order.size()) + " gradients once");
  }
  return buckets;
}

/// Where one stretch of a gradient lies in the concatenation of its bucket, in bytes.
struct Extent {
  std::size_t gradient = 0;
  std::size_t start = 0;
  std::size_t bytes = 0;
  std::size_t block_bytes = 0;  ///< cuts inside are multiples of it; `bytes`: no cut inside
  std::size_t least_rest = 0;   ///< bytes that a cut inside must leave of it
  std::size_t offset = 0;       ///< its first element in the gradient
};

std::vector<Extent> lay_out(const std::vector<PlanInput>& gradients, const Bucket& bucket) {
  std::vector<Extent> extents;
  std::size_t start = 0;
  for (const std::size_t index : bucket) {
    const PlanInput& gradient = gradients[index];
    std::size_t offset = 0;
    const auto add = [&](const Stretch& stretch) {
      const std::size_t element = gradient.element_bytes, bytes = stretch.count * element;
      const std::size_t block = stretch.tile_count != 0 ? stretch.tile_count : gradient.block_count;
      const bool whole = block == 0 || block >= stretch.count;
      extents.push_back({index, start, bytes, whole ? bytes : block * element,
                         stretch.tile_count / 2 * element, offset});
      start += bytes;
      offset += stretch.count;
    };
    if (gradient.stretches.empty()) add({gradient.count});
    std::ranges::for_each(gradient.stretches, add);
  }
  return extents;
}

/// The permitted cut nearest to `target`, which lies inside `extent`. An edge of the gradient
/// within `tolerance` is taken first, so that no slice carries a splinter of a neighbour.
std::size_t nearest_cut(const Extent& extent, std::size_t target, std::size_t tolerance) {
  const std::size_t before = target - extent.start;
  const std::size_t after = extent.bytes - before;
  if (std::min(before, after) <= tolerance) {
    return before <= after ? extent.start : extent.start + extent.bytes;
  }
  std::size_t lower = before / extent.block_bytes * extent.block_bytes;
  if (lower > 0 && extent.bytes - lower < extent.least_rest) lower -= extent.block_bytes;
  std::size_t upper = lower + std::min(extent.block_bytes, extent.bytes - lower);
  if (extent.bytes - upper < extent.least_rest) upper = extent.bytes;
  return extent.start + (before - lower <= upper - before ? lower : upper);
}

/// Ends of the slices of one bucket: the even division into ceil(total / slice_bytes) parts, every
/// cut moved to the nearest permitted place. Cuts that would leave a crumb are dropped.
std::vector<std::size_t> slice_ends(const std::vector<Extent>& extents, std::size_t total,
                                    std::size_t parts) {
  const std::size_t even = total / parts;
  const std::size_t crumb = std::max<std::size_t>(even / 4, 1);
  std::vector<std::size_t> ends;
  std::size_t last = 0;
  auto extent = extents.begin();
  for (std::size_t k = 1; k < parts; ++k) {
    // total * k / parts, without its overflow.
    const std::size_t target = even * k + total % parts * k / parts;
    while (extent->start + extent->bytes <= target) ++extent;
    const std::size_t cut = nearest_cut(*extent, target, even / 8);
    if (cut < last || cut - last < crumb || total - cut < crumb) continue;
    ends.push_back(cut);
    last = cut;
  }
  ends.push_back(total);
  return ends;
}

void append_slices(const std::vector<PlanInput>& gradients, int bucket,
                   const std::vector<Extent>& extents, const std::vector<std::size_t>& ends,
                   std::vector<Slice>& slices) {
  auto end = ends.begin();
  std::size_t place = 0;  // in the bucket, bytes
  Slice slice;
  for (const Extent& extent : extents) {
    const PlanInput& gradient = gradients[extent.gradient];
    std::size_t done_bytes = 0;
    do {  // once for a gradient of 0 elements, which joins the slice that is open
      if (place == *end && extent.bytes > 0) {
        slices.push_back(std::exchange(slice, {}));
        ++end;
      }
      const std::size_t bytes = std::min(extent.bytes - done_bytes, *end - place);
      slice.priority =
          slice.segments.empty() ? gradient.position : std::min(slice.priority, gradient.position);
      slice.bucket = bucket;
      slice.bytes += bytes;
      slice.segments.push_back({extent.gradient, extent.offset + done_bytes / gradient.element_bytes,
                                bytes / gradient.element_bytes});
      done_bytes += bytes;
      place += bytes;
    } while (done_bytes < extent.bytes);
  }
  slices.push_back(std::move(slice));
}

std::vector<Bucket> reaching_buckets(const std::vector<PlanInput>& gradients, const Plan& runs,
                                     std::size_t bucket_bytes) {
  struct Open {
    std::size_t bucket = 0;
    std::size_t start = 0;  ///< bytes of the backward pass before it
  };
  std::vector<Bucket> buckets;
  std::map<std::string_view, Open> open;  // by group
  std::size_t passed_bytes = 0;
  int owner = -1;
  for (const Bucket& run : runs.buckets) {
    for (const std::size_t index : run) {
      const PlanInput& gradient = gradients[index];
      if (std::exchange(owner, gradient.owner) != gradient.owner) open.clear();
      const auto [entry, is_new] = open.try_emplace(gradient.group);
      const std::size_t reach = passed_bytes - entry->second.start;
      if (is_new || reach > bucket_bytes || bytes_of(gradient) > bucket_bytes - reach) {
        entry->second = {buckets.size(), passed_bytes};
        buckets.emplace_back();
      }
      buckets[entry->second.bucket].push_back(index);
      passed_bytes += bytes_of(gradient);
    }
  }
  return buckets;
}

/// Returns for each bucket what it has of the slices of `runs`. A bucket may end inside a slice.
std::vector<std::vector<Slice>> pieces_by_bucket(const std::vector<PlanInput>& gradients,
                                                 const Plan& runs,
                                                 const std::vector<Bucket>& buckets) {
  std::vector<std::size_t> bucket_of(gradients.size());
  for (std::size_t bucket = 0; bucket < buckets.size(); ++bucket)
    for (const std::size_t index : buckets[bucket]) bucket_of[index] = bucket;
  std::vector<std::vector<Slice>> pieces(buckets.size());
  for (std::size_t source = 0; source < runs.slices.size(); ++source) {
    for (const Segment& segment : runs.slices[source].segments) {
      const std::size_t bucket = bucket_of[segment.gradient];
      if (pieces[bucket].empty() || pieces[bucket].back().sources.front() != source)
        pieces[bucket].push_back({static_cast<int>(bucket), 0, 0, {}, {source}});
      Slice& piece = pieces[bucket].back();
      piece.priority = gradients[segment.gradient].position;  // positions only fall
      piece.bytes += segment.count * gradients[segment.gradient].element_bytes;
      piece.segments.push_back(segment);
    }
  }
  return pieces;
}

/// Appends the `pieces` of one bucket to `slices`. Those of one run stay apart, as they were cut.
void append_joined(std::vector<Slice> pieces, const Plan& runs, std::size_t period,
                   std::size_t slice_bytes, std::vector<Slice>& slices) {
  std::map<std::size_t, std::size_t> open;  // the last slice, by its sources modulo the period
  for (Slice& piece : pieces) {
    const std::size_t source = piece.sources.front();
    const auto [entry, is_new] = open.try_emplace(source % period);
    Slice* const last = is_new ? nullptr : &slices[entry->second];
    const bool joins = last != nullptr && last->bytes <= slice_bytes &&
                       piece.bytes <= slice_bytes - last->bytes &&
                       runs.slices[last->sources.back()].bucket != runs.slices[source].bucket;
    if (!joins) {
      entry->second = slices.size();
      slices.push_back(std::move(piece));
      continue;
    }
    last->priority = piece.priority;
    last->bytes += piece.bytes;
    last->segments.insert(last->segments.end(), piece.segments.begin(), piece.segments.end());
    last->sources.push_back(source);
  }
}

}  // namespace

Plan plan_runs(const std::vector<PlanInput>& gradients, const PlanOptions& options) {
  check_options(options);
  check_gradients(gradients);
  Plan plan;
  plan.buckets = options.buckets.empty() ? make_buckets(gradients, options.bucket_bytes)
                                         : given_buckets(gradients, options.buckets);
  for (std::size_t bucket = 0; bucket < plan.buckets.size(); ++bucket) {
    const std::vector<Extent> extents = lay_out(gradients, plan.buckets[bucket]);
    const std::size_t total = extents.back().start + extents.back().bytes;
    const std::size_t parts =
        total == 0 ? 1
                   : (total - 1) / options.slice_bytes + 1;  // at least one slice, even if empty
    if (parts > kMaxSlices - plan.slices.size()) {
      throw Error(Code::InvalidArgument, "slices of " + std::to_string(options.slice_bytes) +
                                             " bytes make more than " + std::to_string(kMaxSlices) +
                                             " slices; raise slice_bytes");
    }
    append_slices(gradients, static_cast<int>(bucket), extents, slice_ends(extents, total, parts),
                  plan.slices);
  }
  for (std::size_t slice = 0; slice < plan.slices.size(); ++slice)
    plan.slices[slice].sources = {slice};
  plan.hash = fnv1a64(describe(gradients, plan));
  return plan;
}

Plan join_runs(const std::vector<PlanInput>& gradients, Plan runs, const PlanOptions& options) {
  if (!options.buckets.empty()) return runs;
  Plan plan;
  plan.buckets = reaching_buckets(gradients, runs, options.bucket_bytes);
  if (plan.buckets == runs.buckets) return runs;
  for (std::vector<Slice>& pieces : pieces_by_bucket(gradients, runs, plan.buckets)) {
    const std::size_t period = gradients[pieces.front().segments.front().gradient].period;
    append_joined(std::move(pieces), runs, period, options.slice_bytes, plan.slices);
  }
  plan.hash = fnv1a64(describe(gradients, plan));
  return plan;
}

Plan make_plan(const std::vector<PlanInput>& gradients, const PlanOptions& options) {
  return join_runs(gradients, plan_runs(gradients, options), options);
}

}  // namespace tersum::scheduler
