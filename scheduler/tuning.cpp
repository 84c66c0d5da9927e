#include "scheduler/tuning.hpp"

#include <algorithm>
#include <utility>

namespace tersum::scheduler {
namespace {

constexpr std::size_t kKiB = 1024;
// A linear cost does not know what else takes time: larger slices leave the cache between their
// stages, and fewer of them in flight leave the link idle while one is compressed.
constexpr std::size_t kSliceBytes[] = {256 * kKiB, 1024 * kKiB, 4096 * kKiB, 16384 * kKiB};
constexpr std::size_t kCachedBytes = 1024 * kKiB;
constexpr std::size_t kSlicesInFlight[] = {8, 16, 64, 256};
constexpr std::size_t kFewestDenseSlices = 4;
constexpr std::size_t kMostSlices = 10'000;  // more would only make the search long
// Smaller slices cost the processors a few tenths of a millisecond more than the line through a tiny
// one and a cached one says. Only a slow link hides that.
constexpr double kShortestSmallSliceNs = 1e6;
constexpr double kWorthIt = 0.98;

}  // namespace

Tuned tune(const std::vector<LayerCost>& layers, const SimulationOptions& options, bool dense) {
  const Tuned given{options, simulate(layers, options)};
  Tuned best = given;
  const auto try_sizes = [&](std::size_t slice_bytes, std::size_t slices_in_flight) {
    SimulationOptions other = options;
    other.plan.slice_bytes = slice_bytes;
    other.plan.bucket_bytes = std::max(options.plan.bucket_bytes, slice_bytes);
    other.scheduler.credit_bytes = slice_bytes * slices_in_flight;
    const Prediction prediction = simulate(layers, other);
    if (prediction.iteration < best.prediction.iteration) best = {std::move(other), prediction};
  };
  std::size_t bytes = 0;
  for (const LayerCost& layer : layers) bytes += layer.bytes;
  for (const std::size_t slice_bytes : kSliceBytes) {
    const double bytes_ns = options.link.beta_ns_per_byte * static_cast<double>(slice_bytes);
    if (slice_bytes < kCachedBytes && bytes_ns < kShortestSmallSliceNs) continue;
    if (bytes / slice_bytes < kMostSlices) try_sizes(slice_bytes, 8);
    // Beyond the cache only while start-ups take more of the link than bytes do.
    const auto start_up_ns =
        static_cast<double>((options.link.alpha / options.link.overlap).count());
    if (slice_bytes >= kCachedBytes && start_up_ns < bytes_ns) break;
  }
  const std::size_t slice_bytes = best.options.plan.slice_bytes;
  for (const std::size_t slices : kSlicesInFlight) try_sizes(slice_bytes, slices);
  if (dense) try_sizes(slice_bytes, kFewestDenseSlices);
  const auto worth_it = static_cast<double>(given.prediction.iteration.count()) * kWorthIt;
  return static_cast<double>(best.prediction.iteration.count()) < worth_it ? best : given;
}

}  // namespace tersum::scheduler
