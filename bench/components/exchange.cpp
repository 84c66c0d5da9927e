// One step of a gradient exchange between two ranks in this process, by compressor: everything but
// the network.
#include <cstring>
#include <future>

#include "components/component.hpp"
#include "src/session/session.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum::bench {
namespace {

constexpr std::size_t kRanks = 2;

std::vector<GradientExchange> make_exchanges(const std::vector<Gradient>& gradients,
                                             const ExchangeOptions& options = {}) {
  const std::vector<Communicator> world = make_local_world(kRanks);
  std::vector<std::future<GradientExchange>> joining;  // each waits for the other
  joining.reserve(kRanks);
  for (const Communicator& rank : world) {
    joining.push_back(
        std::async(std::launch::async, [&] { return GradientExchange(rank, gradients, options); }));
  }
  std::vector<GradientExchange> ranks;
  ranks.reserve(kRanks);
  for (auto& joined : joining) ranks.push_back(joined.get());
  return ranks;
}

void exchange(benchmark::State& state, const std::string& spec) {
  Gradient weight;
  weight.key = "weight";
  weight.count = gradient().size();
  // atomo decomposes the whole matrix, which takes seconds for a square one.
  const std::size_t rows = spec.starts_with("atomo") ? 32 : 1024;
  weight.shape = {rows, weight.count / rows};
  weight.compressor = spec;
  std::vector<GradientExchange> ranks = make_exchanges({weight});
  std::vector<std::vector<float>> values(kRanks, gradient());
  for ([[maybe_unused]] auto _ : state) {
    for (std::size_t rank = 0; rank < kRanks; ++rank) ranks[rank].submit("weight", values[rank]);
    for (GradientExchange& rank : ranks) rank.commit();
    state.PauseTiming();
    for (auto& one : values) std::memcpy(one.data(), gradient().data(), kGradientBytes);
    state.ResumeTiming();
  }
  state.SetBytesProcessed(static_cast<std::int64_t>(state.iterations()) *
                          static_cast<std::int64_t>(kGradientBytes));
}

/// 200 weights of 16 KiB with their biases, each submitted by itself. With `min_bytes` of 0 the
/// biases are compressed too, so all gradients are of one kind.
void exchange_with_biases(benchmark::State& state, std::size_t min_bytes) {
  constexpr int kLayers = 200;
  std::vector<Gradient> gradients;
  for (int layer = 0; layer < kLayers; ++layer) {
    gradients.push_back({.key = "w" + std::to_string(layer), .count = 4096, .position = layer});
    gradients.push_back({.key = "b" + std::to_string(layer), .count = 64, .position = layer});
  }
  ExchangeOptions options;
  options.compressor = "preset:lean";
  options.compress_min_bytes = min_bytes;
  std::vector<GradientExchange> ranks = make_exchanges(gradients, options);
  std::vector<std::vector<float>> values(kRanks, gradient());
  for ([[maybe_unused]] auto _ : state) {
    std::size_t offset = 0;
    for (std::size_t index = gradients.size(); index-- > 0;) {
      for (std::size_t rank = 0; rank < kRanks; ++rank)
        ranks[rank].submit(index, &values[rank][offset]);
      offset += gradients[index].count;
    }
    for (GradientExchange& rank : ranks) rank.commit();
    state.PauseTiming();
    for (auto& own : values) std::memcpy(own.data(), gradient().data(), kGradientBytes);
    state.ResumeTiming();
  }
}

}  // namespace

void add_exchange() {
  for (const std::string& spec : compressor_specs()) {
    benchmark::RegisterBenchmark(("exchange/step/" + spec).c_str(), exchange, spec)->UseRealTime();
  }
  benchmark::RegisterBenchmark("exchange/biases/dense", exchange_with_biases,
                               Config().compress_min_bytes)
      ->UseRealTime();
  benchmark::RegisterBenchmark("exchange/biases/compressed", exchange_with_biases, 0)
      ->UseRealTime();
}

}  // namespace tersum::bench
