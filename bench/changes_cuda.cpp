// How fast a GPU packs and unpacks the changes of bf16 weights, beside a plain copy in its memory.
//
// usage: changes_cuda [options of Google Benchmark]
//
// The weights are several times as large as the GPU's cache. Each figure is the median of five runs,
// in GB of weights per second. Both kernels also hash the weights, and write them to an output.
#include <benchmark/benchmark.h>
#include <cuda_runtime_api.h>

#include <array>
#include <cstdint>
#include <cstdio>
#include <map>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/event.hpp"
#include "cuda/delta/changes.hpp"
#include "cuda/delta/updates.hpp"
#include "tersum/error.hpp"

namespace tersum::gpu {
namespace {

using compressors::changes::kPieceBytes;

constexpr std::size_t kPieces = 256, kBytes = kPieces * kPieceBytes;
constexpr std::size_t kDrawnBytes = 8 * kPieceBytes;  // They repeat.
constexpr std::array kUpdates{"0", "1e-7", "1e-6", "1e-5", "1e-4", "1e-3"};

/// Where the messages lie, and how many pieces one launch has.
struct Setting {
  const char* name;
  std::size_t launch_pieces;
  bool has_pinned_messages;
};
constexpr std::array<Setting, 3> kSettings{{{"all on the GPU", kPieces, false},
                                            {"messages pinned", kPieces, true},
                                            {"the same in rounds of 8 MiB", 8, true}}};

class Bench {
 public:
  Bench() {
    load_change_kernels();
    check(cudaMemsetAsync(tallies_.data(), 0, tallies_.bytes(), stream_.get()), "cudaMemsetAsync");
  }

  void copy(benchmark::State& state) {
    for ([[maybe_unused]] auto run : state) {
      begin_.record(stream_);
      enqueue_copy(output_.data(), now_.data(), kBytes);
      state.SetIterationTime(seconds_since_begin());
    }
  }

  void code(benchmark::State& state, const std::string& update, const Setting& setting,
            bool packs) {
    draw(update);
    for ([[maybe_unused]] auto run : state) {
      enqueue_copy(share_.data(), before_.data(), kBytes);
      write_tasks(setting);
      const double packing = launch(pack_changes, setting);
      enqueue_copy(share_.data(), before_.data(), kBytes);
      state.SetIterationTime(packs ? packing : launch(unpack_changes, setting));
    }
    double bytes = 0;
    for (const WeightPiece& piece : pieces()) {
      bytes += piece.message_bytes;
      if (!packs && piece.verdict != WeightPiece::Verdict::Right)
        throw Error(Code::Internal, "a piece has come back wrong");
    }
    state.counters["bits"] = 16 * bytes / kBytes;
  }

 private:
  std::span<WeightPiece> pieces() const { return {pieces_.as<WeightPiece>(), kPieces}; }

  void draw(const std::string& update) {
    if (std::exchange(drawn_, update) == update) return;
    const test::Update weights = test::update_of(kDrawnBytes, std::stof(update));
    for (std::size_t at = 0; at < kBytes; at += kDrawnBytes) {
      enqueue_copy(before_.data() + at, weights.before.data(), kDrawnBytes);
      enqueue_copy(now_.data() + at, weights.now.data(), kDrawnBytes);
    }
    stream_.synchronize();
  }

  void write_tasks(const Setting& setting) {
    stream_.synchronize();
    std::byte* const messages =
        setting.has_pinned_messages ? pinned_messages_.data() : messages_.data();
    for (std::size_t at = 0; WeightPiece& piece : pieces()) {
      piece = {.input = now_.data() + at,
               .before = share_.data() + at,
               .share = share_.data() + at,
               .output = output_.data() + at,
               .message = messages + at,
               .code = codes_.data() + at,
               .bytes = kPieceBytes,
               .search = WeightPiece::Search::Compare};
      at += kPieceBytes;
    }
  }

  double launch(void (*kernel)(StreamView, const WeightBatch&), const Setting& setting) {
    begin_.record(stream_);
    for (std::size_t i = 0; i < kPieces; i += setting.launch_pieces)
      kernel(stream_,
             {&pieces()[i], tallies_.as<PieceTally>(), setting.launch_pieces, kPieceBytes});
    return seconds_since_begin();
  }
  void enqueue_copy(void* to, const void* from, std::size_t bytes) {
    check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, stream_.get()), "cudaMemcpyAsync");
  }
  double seconds_since_begin() {
    end_.record(stream_);
    end_.synchronize();
    return end_.milliseconds_since(begin_) / 1e3;
  }

  Stream stream_;
  Event begin_{Event::Timing::On}, end_{Event::Timing::On};
  DeviceBuffer before_{kBytes}, now_{kBytes}, share_{kBytes}, output_{kBytes}, messages_{kBytes};
  DeviceBuffer codes_{kBytes}, tallies_{kPieces * sizeof(PieceTally)};
  PinnedBuffer pieces_{kPieces * sizeof(WeightPiece)};
  PinnedBuffer pinned_messages_{kBytes};
  std::string drawn_;
};

std::string name_of(const std::string& update, const Setting& setting, bool packs) {
  return std::string(packs ? "pack/" : "unpack/") + update + "/" + setting.name;
}

/// Prints the medians as one table. What a filter has left out is 0 there.
class Table final : public benchmark::BenchmarkReporter {
 public:
  bool ReportContext(const Context& /*context*/) override { return true; }
  void ReportRuns(const std::vector<Run>& runs) override {
    for (const Run& run : runs) {
      if (run.aggregate_name != "median") continue;
      const std::string& name = run.run_name.function_name;
      rates_[name] = kBytes / run.GetAdjustedRealTime();  // bytes in a nanosecond
      if (run.counters.contains("bits")) bits_[name] = run.counters.at("bits");
    }
  }
  void Finalize() override {
    std::printf("| update | bits for a weight | a copy, GB/s |");
    for (const Setting& setting : kSettings) std::printf(" %s: pack, unpack |", setting.name);
    std::printf("\n|---|---|---|---|---|---|\n");
    for (const char* update : kUpdates) {
      const double bits = bits_[name_of(update, kSettings[0], true)];
      std::printf("| %s | %.3f | %.0f |", update, bits, rates_["copy"]);
      for (const Setting& setting : kSettings)
        std::printf(" %.0f, %.0f |", rates_[name_of(update, setting, true)],
                    rates_[name_of(update, setting, false)]);
      std::printf("\n");
    }
  }

 private:
  std::map<std::string, double> rates_, bits_;
};

void measure() {
  Bench bench;
  const auto add = [](const std::string& name, const auto& function) {
    // NOLINTNEXTLINE(clang-analyzer-cplusplus.NewDeleteLeaks): the library keeps it.
    benchmark::RegisterBenchmark(name.c_str(), function)
        ->UseManualTime()
        ->Iterations(1)
        ->Repetitions(5);
  };
  add("copy", [&](benchmark::State& state) { bench.copy(state); });
  for (const char* update : kUpdates)
    for (const Setting& setting : kSettings)
      for (const bool packs : {true, false})
        add(name_of(update, setting, packs),
            [=, &bench](benchmark::State& state) { bench.code(state, update, setting, packs); });
  Table table;
  benchmark::RunSpecifiedBenchmarks(&table);
}

}  // namespace
}  // namespace tersum::gpu

int main(int count, char** arguments) try {
  benchmark::Initialize(&count, arguments);
  if (benchmark::ReportUnrecognizedArguments(count, arguments)) return 2;
  tersum::gpu::measure();
} catch (const std::exception& error) {
  std::fprintf(stderr, "changes_cuda: %s\n", error.what());
  return 1;
}
