#include "src/planner/exchange_cost.hpp"

#include <algorithm>
#include <cmath>
#include <future>
#include <random>

#include "src/base/config.hpp"
#include "src/planner/widths.hpp"
#include "src/session/session.hpp"
#include "tersum/compressor.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum::planner {
namespace {

constexpr std::size_t kMeasuredSlice = 1 << 20;
constexpr std::size_t kShortCount = 64, kShortSlices = 64;
constexpr double kLongEnoughNs = 50e6;  // for what the system does in between not to count
constexpr int kSteps = 5;

/// Elements as gradients have them: normally distributed, no two the same.
std::vector<float> make_gradient(std::size_t count) {
  constexpr std::size_t kPeriod = 65521;
  std::mt19937 random(1);
  std::normal_distribution<float> normal;
  std::vector<float> gradient(count);
  for (std::size_t i = 0; i < count; ++i)
    gradient[i] = i < kPeriod ? normal(random) : gradient[i - kPeriod] * 1.001f;
  return gradient;
}

struct StepCost {
  double ns = 0;    ///< median over the steps, each by its slowest rank
  double sent = 0;  ///< bytes a step
};

/// Steps that exchange `gradients` of `count` elements, each in slices of its own.
StepCost measure_steps(Communicator& communicator, ExchangeOptions options, std::size_t gradients,
                       std::size_t count, int steps) {
  const std::vector<float> original = make_gradient(gradients * count);
  std::vector<float> values = original;
  std::vector<Gradient> described;
  std::vector<Submission> all;
  for (std::size_t i = 0; i < gradients; ++i) {
    described.push_back({.key = "planner's probe " + std::to_string(i),
                         .count = count,
                         .compressor = options.compressor});
    all.push_back({i, values.data() + i * count});
  }
  options.compressor_rules = "";
  options.bucket_bytes = 1;
  options.slice_bytes = kMeasuredSlice;
  Config sizes = communicator.config();
  sizes.slice_bytes = kMeasuredSlice;
  options.credit_bytes = with_slice_sizes(sizes, 0, 1).credit_bytes;  // the same in every step
  options.plan = "off";
  options.counts_steps = false;
  GradientExchange exchange(communicator, described, options);
  std::vector<double> times;
  for (int step = 0; step <= steps; ++step) {
    // Dense steps follow without a pause: after one, links with a limited rate let a burst through.
    if (options.compressor != "none") std::ranges::copy(original, values.begin());
    communicator.barrier().wait();
    const auto begin = std::chrono::steady_clock::now();
    exchange.submit(all).wait();
    const std::chrono::duration<double, std::nano> time = std::chrono::steady_clock::now() - begin;
    exchange.commit();
    if (step > 0) times.push_back(time.count());
  }
  times.push_back(static_cast<double>(exchange.statistics().sent_bytes) / (steps + 1));
  communicator.all_reduce(times.data(), times.data(), times.size(), DType::Float64, ReduceOp::Max)
      .wait();
  const std::span of_steps = std::span(times).first(times.size() - 1);
  std::ranges::sort(of_steps);
  return {of_steps[of_steps.size() / 2], times.back()};
}

ExchangeCost measure_exchange(Communicator& communicator, const std::string& compressor,
                              const Probe& probe) {
  const auto method = make_compressor(compressor);
  ExchangeOptions options;
  options.compressor = method->spec().substr(0, method->spec().find("+warmup="));
  options.in_place = probe.in_place;
  const double shortest = measure_steps(communicator, options, 1, kShortCount, kSteps).ns;
  const double many = measure_steps(communicator, options, kShortSlices, kShortCount, 3).ns;
  const double per_slice = std::clamp(many / kShortSlices, shortest / kShortSlices, shortest);

  // Enough to fill the pipeline and to leave the cache, unless the network is too slow for that.
  constexpr std::size_t kSliceCount = kMeasuredSlice / sizeof(float);
  const double one = measure_steps(communicator, options, 1, kSliceCount, 1).ns;
  const double most = std::max(1.0, static_cast<double>(probe.most_bytes / kMeasuredSlice));
  const double each = std::max(one - shortest, one / 16);  // a link's delay counts only once
  const double slices = std::min(std::ceil(2 * std::max(kLongEnoughNs, shortest) / each), most);
  // A gradient for each slice, since some compressors cut none.
  const StepCost all =
      measure_steps(communicator, options, static_cast<std::size_t>(slices), kSliceCount, kSteps);
  const double bytes = slices * kMeasuredSlice;
  const double rest = std::max(0.0, all.ns - shortest - (slices - 1) * per_slice);
  return {compressor,
          {scheduler::Time(static_cast<scheduler::Time::rep>(shortest)), rest / bytes,
           static_cast<int>(std::lround(shortest / per_slice))},
          all.sent / bytes,
          method->traits().aggregation == Aggregation::SparseMerge};
}

}  // namespace

std::vector<ExchangeCost> measure_exchanges(Communicator communicator,
                                            const std::vector<std::string>& compressors,
                                            const Probe& probe) {
  std::vector<ExchangeCost> costs;
  for (const std::string& compressor : compressors) {
    costs.push_back(measure_exchange(communicator, compressor, probe));
    // Few bytes slip through a limited link as a burst. A model's travel no faster than dense ones.
    const ExchangeCost& dense = costs.front();
    double& beta = costs.back().link.beta_ns_per_byte;
    beta = std::max(beta, dense.link.beta_ns_per_byte * costs.back().sent_ratio / dense.sent_ratio);
    if (probe.after_each) probe.after_each(costs);
  }
  return costs;
}

std::vector<ExchangeCost> measure_here(const Config& config,
                                       const std::vector<std::string>& compressors) {
  const std::vector<Communicator> world = make_local_world(2, config);
  auto other = std::async(std::launch::async, [&] { measure_exchanges(world[1], compressors); });
  std::vector<ExchangeCost> costs = measure_exchanges(world[0], compressors);
  other.get();
  return costs;
}

ExchangeCost on_network(ExchangeCost cost, int ranks, const Network& network) {
  const double here = ranks, there = network.ranks;
  // A rank sends 2 (n-1)/n of what there is; or, if all get all payloads, n-1 times its own, unless
  // sums are fewer bytes.
  const double sums = 2 * (there - 1) / there;
  cost.sent_ratio *= cost.gathers ? (there - 1) / (here - 1) : sums / (2 * (here - 1) / here);
  cost.sent_ratio *= widening(cost.compressor, network.ranks) / widening(cost.compressor, ranks);
  cost.sent_ratio = std::min(cost.sent_ratio, sums);
  const double wire_ns = cost.sent_ratio * 8 / network.gbit;
  const double computing_ns = network.on_gpus ? 0 : cost.link.beta_ns_per_byte;
  cost.link.beta_ns_per_byte = std::max(computing_ns, wire_ns);
  if (network.start_up) {
    const auto per_slice = cost.link.alpha / cost.link.overlap;
    cost.link.alpha = *network.start_up;
    cost.link.overlap = std::max(
        1, static_cast<int>(cost.link.alpha / std::max(per_slice, decltype(per_slice){1})));
  }
  return cost;
}

}  // namespace tersum::planner
