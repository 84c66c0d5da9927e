// Which rank keeps which residual.
//
// The residual of a sum lies with the rank that adds its block up, and that of a host with the
// holder of its share. Each rank saves and loads only its own. So these ranks follow from the runs
// of neighbours, as stored checkpoints expect, and not from the slices that join those runs.
#include <algorithm>
#include <iterator>
#include <limits>
#include <utility>
#include <vector>

#include "src/exchange/exchange_plan.hpp"

namespace tersum {

void ExchangePlan::place_residuals(runtime::SliceJob& job) const {
  using runtime::SlicePart;
  constexpr std::size_t kInOtherSlice = std::numeric_limits<std::size_t>::max();
  const PlannedSlice& slice = slices[job.slice];
  const bool by_host = gradients[slice.gradients.front()].by_host;
  const std::vector<SlicePart> parts = std::exchange(job.parts, {});
  auto next = parts.begin();
  runtime::SliceJob source = job;
  for (const std::size_t number : slice.sources) {
    source.slice = static_cast<std::uint32_t>(number);
    source.parts.clear();
    for (const scheduler::Segment& segment : runs.slices[number].segments) {
      if (next != parts.end() && next->gradient == segment.gradient) {
        source.parts.push_back(*next++);
        continue;
      }
      SlicePart& absent = source.parts.emplace_back();
      absent.gradient = kInOtherSlice;
      absent.count = segment.count;
    }
    if (by_host) hosts.cut(source);
    source.pin_blocks();
    std::ranges::copy_if(source.parts, std::back_inserter(job.parts),
                         [](const SlicePart& part) { return part.gradient != kInOtherSlice; });
  }
  if (!by_host) return;
  job.hosts = &hosts;
  job.first_seat = source.first_seat;  // all sources have the same holders: PlanInput::period
  std::ranges::stable_sort(job.parts, {}, &SlicePart::share);
}

}  // namespace tersum
