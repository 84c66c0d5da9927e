#include "src/tools/plan/replay.hpp"

#include <algorithm>
#include <chrono>
#include <random>
#include <thread>

#include "tersum/gradient_exchange.hpp"

namespace tersum::tools {
namespace {

using Clock = std::chrono::steady_clock;

constexpr int kReplayedSteps = 3;
constexpr auto kShortestSleep = std::chrono::microseconds(200);  // the system is no more exact

/// Computes by sleeping. What is too short to sleep is made up for later.
class Sleeper {
 public:
  void compute(std::chrono::nanoseconds time) {
    until_ += time;
    if (until_ - Clock::now() >= kShortestSleep) std::this_thread::sleep_until(until_);
  }
  /// If it has to wait, computing goes on from the end of that.
  void wait(const Work& work) {
    if (work.done()) return;
    work.wait();
    until_ = std::max(until_, Clock::now());
  }
  void finish() { std::this_thread::sleep_until(until_); }

 private:
  Clock::time_point until_ = Clock::now();
};

GradientExchange make_exchange(const Communicator& communicator,
                               const std::vector<TracedGradient>& traced,
                               const std::string& compressor,
                               const scheduler::SimulationOptions& options) {
  std::vector<Gradient> gradients;
  for (std::size_t i = 0; i < traced.size(); ++i) {
    Gradient& gradient = gradients.emplace_back();
    gradient.key = std::to_string(i) + " " + traced[i].name;
    gradient.count = traced[i].count;
    gradient.position = static_cast<int>(traced.size() - 1 - i);
  }
  ExchangeOptions settings;
  settings.counts_steps = false;
  settings.compressor = compressor;
  settings.compressor_rules = "";
  settings.plan = "off";
  settings.in_place = true;  // as it was measured
  settings.bucket_bytes = options.plan.bucket_bytes;
  settings.slice_bytes = options.plan.slice_bytes;
  settings.credit_bytes = options.scheduler.credit_bytes;
  return GradientExchange(communicator, std::move(gradients), settings);
}

}  // namespace

double replay_ms(Communicator communicator, const std::vector<TracedGradient>& gradients,
                 const std::string& compressor, const scheduler::SimulationOptions& options) {
  GradientExchange exchange = make_exchange(communicator, gradients, compressor, options);
  std::size_t count = 0;
  for (const TracedGradient& gradient : gradients) count += gradient.count;
  std::mt19937 random(static_cast<unsigned>(communicator.rank()));
  std::normal_distribution<float> normal;
  std::vector<float> pattern(65521), values(count);
  for (float& value : pattern) value = normal(random);

  std::vector<double> times;
  for (int step = 0; step <= kReplayedSteps; ++step) {
    for (std::size_t i = 0; i < count; i += pattern.size())
      std::copy_n(pattern.data(), std::min(pattern.size(), count - i), values.data() + i);
    communicator.barrier().wait();
    const auto begin = Clock::now();
    Sleeper program;
    std::vector<Work> works;
    float* gradient = values.data();
    for (std::size_t i = 0; i < gradients.size(); ++i) {
      program.compute(gradients[i].backward);
      works.push_back(exchange.submit(i, Elements(gradient, gradients[i].count)));
      gradient += gradients[i].count;
    }
    if (options.gating == scheduler::Gating::Iteration)
      for (const Work& work : works) program.wait(work);
    for (std::size_t i = gradients.size(); i-- > 0;) {
      program.wait(works[i]);
      program.compute(gradients[i].forward);
    }
    program.finish();
    const std::chrono::duration<double, std::milli> time = Clock::now() - begin;
    if (step > 0) times.push_back(time.count());
    exchange.commit();
  }
  communicator.all_reduce(times.data(), times.data(), times.size(), DType::Float64, ReduceOp::Max)
      .wait();
  std::ranges::sort(times);
  return times[times.size() / 2];
}

}  // namespace tersum::tools
