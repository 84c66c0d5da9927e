// What the benchmarks of components have in common: a name of three parts, work that is repeated,
// and the bytes or items of it.
#pragma once

#include <benchmark/benchmark.h>

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

namespace tersum::bench {

/// Bytes of the gradient that compressors, reductions and exchanges work on, and that a copy
/// copies.
inline constexpr std::size_t kGradientBytes = std::size_t{4} << 20;

/// kGradientBytes of normally distributed numbers.
const std::vector<float>& gradient();

/// Every registered method with its defaults, and with error feedback if it takes that.
std::vector<std::string> compressor_specs();

/// Registers "component/operation/subject". `make()` prepares and returns the work that is timed: a
/// call of it handles one gradient, or `items` items.
template <class Make>
void add(const std::string& name, Make make, std::size_t items = 0) {
  benchmark::RegisterBenchmark(name.c_str(), [=](benchmark::State& state) {
    auto work = make();
    for ([[maybe_unused]] auto _ : state) {
      work();
      benchmark::ClobberMemory();
    }
    const auto calls = static_cast<std::int64_t>(state.iterations());
    if (items == 0) state.SetBytesProcessed(calls * static_cast<std::int64_t>(kGradientBytes));
    if (items > 0) state.SetItemsProcessed(calls * static_cast<std::int64_t>(items));
  });
}

// One function for each component; each registers its benchmarks.
void add_compressors();
void add_reductions();
void add_changes();
void add_scheduler();
void add_matcher();
void add_exchange();
void add_join();

}  // namespace tersum::bench
