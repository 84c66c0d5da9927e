#include "src/planner/assumed_cost.hpp"

#include <algorithm>
#include <chrono>
#include <future>
#include <random>
#include <string_view>
#include <utility>

#include "src/session/session.hpp"
#include "tersum/compressor.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum::planner {
namespace {

constexpr auto kAssumedStartUp = std::chrono::microseconds(100);
constexpr int kStartUpsAtOnce = 2;

/// CPU time for a byte of gradients. The table has the milliseconds in which one core encodes
/// 100 MB, rounded from `tersum-bench feedback/encode` on a Xeon at 2 GHz. An exchange makes three
/// such passes: encode, combine, decode.
double cpu_ns_per_byte(const Compressor& method) {
  constexpr double kSlowestMs = 82, kPasses = 3;
  constexpr std::pair<std::string_view, double> kEncodeMs[] = {
      {"fp16", 38},  {"bf16", 38}, {"qint", 38},   {"fp8", 38},    {"mxfp8", 38},
      {"mxfp4", 38}, {"sign", 38}, {"topk", 44},   {"onebit", 47}, {"natural", 47},
      {"nvfp4", 47}, {"3lc", 47},  {"nuqsgd", 54}, {"lean", 38}};
  if (method.traits().name == "none") return kCopyNsPerByte;
  for (const auto& [name, ms] : kEncodeMs)
    if (name == method.traits().name) return kPasses * ms / 100;
  return kPasses * kSlowestMs / 100;
}

/// Bytes that this rank sends for each byte of a normally distributed gradient. Collective.
double sent_ratio(const Communicator& communicator, const Compressor& method) {
  constexpr std::size_t kCount = std::size_t{1} << 18, kCountedSteps = 6;
  std::mt19937 random(1);
  std::normal_distribution<float> normal;
  std::vector<float> original(kCount);
  std::ranges::generate(original, [&] { return normal(random); });
  ExchangeOptions options;
  options.slice_bytes = kCount * sizeof(float);
  options.plan = "off";
  const std::string spec = method.spec().substr(0, method.spec().find("+warmup="));
  GradientExchange exchange(communicator, {{.key = "0", .count = kCount, .compressor = spec}},
                            options);
  for (std::size_t step = 0; step < kCountedSteps; ++step) {
    std::vector<float> values = original;
    exchange.submit("0", values).wait();
    exchange.commit();
  }
  Communicator(communicator).barrier().wait();  // the other rank still needs this exchange
  return static_cast<double>(exchange.statistics().sent_bytes) /
         (kCountedSteps * kCount * sizeof(float));
}

}  // namespace

std::vector<ExchangeCost> assumed_costs(const Config& config,
                                        const std::vector<std::string>& compressors) {
  Config local = config;
  local.compressor_rules.clear();
  const std::vector<Communicator> world = make_local_world(2, local);
  std::vector<ExchangeCost> costs;
  for (const std::string& spec : compressors) {
    const auto method = make_compressor(spec);
    auto other = std::async(std::launch::async, [&] { return sent_ratio(world[1], *method); });
    const double own = sent_ratio(world[0], *method);
    costs.push_back({spec,
                     {kAssumedStartUp, cpu_ns_per_byte(*method), kStartUpsAtOnce},
                     std::max(own, other.get()),
                     method->traits().aggregation == Aggregation::SparseMerge});
  }
  return costs;
}

}  // namespace tersum::planner
