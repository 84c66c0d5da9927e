#include "scheduler/simulator.hpp"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <map>
#include <numeric>
#include <optional>
#include <string>
#include <utility>

#include "tersum/error.hpp"

namespace tersum::scheduler {
namespace {

constexpr double kLongestNs = 4e18;  // about 127 years; sums stay far from the end of 64 bits

void check(const LinkCost& link) {
  const bool bad_beta = !std::isfinite(link.beta_ns_per_byte) || link.beta_ns_per_byte < 0;
  if (link.alpha < Time{0} || bad_beta || link.overlap < 1) {
    throw Error(Code::InvalidArgument,
                "alpha and beta must be finite and not negative, and overlap at least 1");
  }
}

/// Throws unless all values make sense and everything one after another fits in a Time.
void check(const std::vector<LayerCost>& layers, const LinkCost& link, std::size_t slices) {
  if (layers.empty()) throw Error(Code::InvalidArgument, "no layers to simulate");
  check(link);
  double total_ns = static_cast<double>(link.alpha.count()) * static_cast<double>(slices);
  for (std::size_t i = 0; i < layers.size(); ++i) {
    const LayerCost& layer = layers[i];
    if (layer.forward < Time{0} || layer.backward < Time{0}) {
      throw Error(Code::InvalidArgument, "layer " + std::to_string(i) + " has a negative time");
    }
    total_ns += static_cast<double>(layer.forward.count()) +
                static_cast<double>(layer.backward.count()) +
                link.beta_ns_per_byte * static_cast<double>(layer.bytes);
  }
  if (!(total_ns < kLongestNs)) {
    throw Error(Code::InvalidArgument, "times and sizes add up to more than 127 years");
  }
}

Time compute_time(const std::vector<LayerCost>& layers) {
  Time total{0};
  for (const LayerCost& layer : layers) total += layer.forward + layer.backward;
  return total;
}

/// Gradients of the layers that have parameters. Indices are found again through `position`.
std::vector<PlanInput> plan_inputs(const std::vector<LayerCost>& layers, std::size_t small_bytes) {
  std::vector<PlanInput> inputs;
  for (std::size_t i = 0; i < layers.size(); ++i) {
    if (layers[i].bytes == 0) continue;
    PlanInput input;
    input.key = "layer" + std::to_string(i);
    input.count = layers[i].bytes;
    input.element_bytes = 1;
    input.position = static_cast<int>(i);
    input.group = layers[i].bytes < small_bytes ? "small" : "";
    inputs.push_back(std::move(input));
  }
  return inputs;
}

/// The serial link: slices in the order of their grants.
class Link {
 public:
  void push(SliceId slice, std::size_t bytes, const LinkCost& cost, Time now) {
    // Rounded up: a prediction is never below the bound.
    const double wire_ns = std::ceil(cost.beta_ns_per_byte * static_cast<double>(bytes));
    const Time start_up = cost.alpha / cost.overlap;
    const Time duration = start_up + Time{static_cast<Time::rep>(wire_ns)};
    free_ = std::max(free_, now) + duration;
    busy_ += duration;
    under_way_.emplace(free_ + cost.alpha - start_up, slice);
  }
  Time free() const { return free_; }
  Time busy() const { return busy_; }
  std::optional<Time> next_end() const {
    return under_way_.empty() ? std::nullopt : std::optional(under_way_.begin()->first);
  }
  SliceId pop() { return under_way_.extract(under_way_.begin()).mapped(); }

 private:
  std::multimap<Time, SliceId> under_way_;  // by the time at which the result is there
  Time free_{0}, busy_{0};
};

LinkCost halved(LinkCost cost) {
  cost.alpha /= 2;
  cost.beta_ns_per_byte /= 2;
  return cost;
}

/// Moves all slices once, from when their gradients are ready.
class Exchange {
 public:
  Exchange(const std::vector<PlanInput>& inputs, const Plan& plan, const SimulationOptions& options,
           std::vector<Time> ready)
      : inputs_(inputs),
        plan_(plan),
        options_(options),
        ready_(std::move(ready)),
        scheduler_(options.scheduler),
        synced_(ready_.size(), Time{0}),
        order_(plan.slices.size()) {
    std::iota(order_.begin(), order_.end(), SliceId{0});
    std::ranges::stable_sort(order_, std::greater(),
                             [&](SliceId slice) { return plan.slices[slice].priority; });
  }

  void run() {
    Time now{0};
    for (std::size_t done = 0; done < plan_.slices.size();) {
      for (; next_slice_ < plan_.slices.size() && slice_ready() <= now; ++next_slice_) {
        const Slice& slice = plan_.slices[order_[next_slice_]];
        scheduler_.on_ready(order_[next_slice_], slice.priority, slice.bytes);
      }
      for (; link_.next_end() && *link_.next_end() <= now; ++done) finish(now);
      while (!options_.sees_link || link_.free() <= now) {
        const auto grant = scheduler_.next();
        if (!grant) break;
        const Slice& slice = plan_.slices[grant->slice];
        link_.push(grant->slice, slice.bytes, cost_of(slice), now);
      }
      now = std::max(now, next_event(now).value_or(now));
    }
  }

  /// When all slices of each layer's gradient were exchanged; 0 for layers without parameters.
  const std::vector<Time>& synced() const { return synced_; }
  Time last() const { return *std::max_element(synced_.begin(), synced_.end()); }
  Time busy() const { return link_.busy(); }

 private:
  std::size_t layer_of(std::size_t gradient) const {
    return static_cast<std::size_t>(inputs_[gradient].position);
  }
  const LinkCost& cost_of(const Slice& slice) const {
    return inputs_[slice.segments.front().gradient].group.empty() ? options_.link
                                                                  : options_.small_link;
  }
  Time slice_ready() const {
    return ready_[layer_of(plan_.slices[order_[next_slice_]].segments.back().gradient)];
  }
  void finish(Time now) {
    const SliceId id = link_.pop();
    scheduler_.on_done(id);
    for (const Segment& segment : plan_.slices[id].segments) {
      Time& synced = synced_[layer_of(segment.gradient)];
      synced = std::max(synced, now);
    }
  }
  std::optional<Time> next_event(Time now) const {
    std::optional<Time> next = link_.next_end();
    if (next_slice_ < plan_.slices.size() && (!next || slice_ready() < *next)) next = slice_ready();
    if (options_.sees_link && link_.free() > now && (!next || link_.free() < *next))
      next = link_.free();
    return next;
  }

  const std::vector<PlanInput>& inputs_;
  const Plan& plan_;
  const SimulationOptions& options_;
  std::vector<Time> ready_;
  Scheduler scheduler_;
  Link link_;
  std::vector<Time> synced_;
  std::vector<SliceId> order_;  // in which the slices become ready
  std::size_t next_slice_ = 0;  // in that order
};

}  // namespace

std::vector<Time> ready_times(const std::vector<LayerCost>& layers) {
  std::vector<Time> ready(layers.size());
  Time now{0};
  for (std::size_t i = layers.size(); i-- > 0;) ready[i] = now += layers[i].backward;
  return ready;
}

Prediction simulate(const std::vector<LayerCost>& layers, const SimulationOptions& given) {
  const std::vector<PlanInput> inputs = plan_inputs(layers, given.small_bytes);
  const Plan plan = make_plan(inputs, given.plan);
  check(layers, given.link, plan.slices.size());
  check(layers, given.small_link, plan.slices.size());
  SimulationOptions options = given;
  if (options.gating == Gating::Halves) {
    options.link = halved(options.link);
    options.small_link = halved(options.small_link);
  }
  Exchange exchange(inputs, plan, options, ready_times(layers));
  exchange.run();

  Prediction prediction;
  prediction.compute = compute_time(layers);
  prediction.communication = exchange.busy();
  prediction.slices = plan.slices.size();
  std::vector<Time> synced = exchange.synced();
  Time now = ready_times(layers).front();
  if (options.gating != Gating::Layer) now = std::max(now, exchange.last());
  if (options.gating == Gating::Halves) {
    Exchange gather(inputs, plan, options, std::vector<Time>(layers.size(), now));
    gather.run();
    synced = gather.synced();
    prediction.communication += gather.busy();
  }
  for (std::size_t i = 0; i < layers.size(); ++i) {
    now = std::max(now, synced[i]) + layers[i].forward;
  }
  prediction.iteration = now;
  prediction.exposed = now - prediction.compute;
  return prediction;
}

Time lower_bound(const std::vector<LayerCost>& layers, const LinkCost& link) {
  check(layers, link, 0);
  const std::vector<Time> ready = ready_times(layers);
  Time bound = compute_time(layers);
  Time tail{0};
  for (const LayerCost& layer : layers) tail += layer.forward;
  double bytes = 0;
  for (std::size_t i = 0; i < layers.size(); ++i) {
    bytes += static_cast<double>(layers[i].bytes);
    const double wire_ns = std::floor(link.beta_ns_per_byte * bytes);
    bound = std::max(bound, ready[i] + Time{static_cast<Time::rep>(wire_ns)} + tail);
    tail -= layers[i].forward;
  }
  return bound;
}

}  // namespace tersum::scheduler
