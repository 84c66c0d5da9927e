// How fast a GPU finds and applies the changes of weights, beside a plain copy in its memory.
//
// usage: changes_cuda
//
// One word in twenty changes. A launch has 32 pieces, and the weights are several
// times as large as the GPU's cache. The bandwidth counts weights that are read and written, whether
// in device memory or in pinned memory.
#include <cuda_runtime_api.h>

#include <cstdint>
#include <cstdio>
#include <cstring>
#include <functional>
#include <random>
#include <span>
#include <string>
#include <vector>

#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/event.hpp"
#include "cuda/delta/changes.hpp"
#include "timing_cuda.hpp"

namespace tersum::gpu {
namespace {

using compressors::changes::kPieceBytes;

constexpr std::size_t kPieces = 512, kLaunchPieces = 32, kBytes = kPieces * kPieceBytes;
constexpr std::size_t kRecordsBytes = kPieces * WeightPiece::kRoom;

class Bench {
 public:
  Bench() {
    std::mt19937_64 random(1);
    const std::span words(pinned_share_.as<std::uint16_t>(), kBytes / 2);
    for (std::uint16_t& word : words) word = static_cast<std::uint16_t>(random());
    copy(before_.data(), pinned_share_.data());
    for (std::size_t i = 0; i < words.size(); i += 1 + random() % 39) ++words[i];
    copy(after_.data(), pinned_share_.data());
  }

  double plain_copy() {
    return microseconds([&] { enqueue_copy(output_.data(), after_.data()); });
  }

  /// `finds`: otherwise it applies what it has found before.
  double run(bool finds, bool changes, bool share_is_pinned, bool records_are_pinned) {
    std::byte* const share = share_is_pinned ? pinned_share_.data() : share_.data();
    std::byte* const records = records_are_pinned ? pinned_records_.data() : records_.data();
    const std::byte* const input = changes ? after_.data() : before_.data();
    auto* const pieces = pieces_.as<WeightPiece>();
    for (std::size_t i = 0; i < kPieces; ++i) {
      pieces[i] = {.task = {.input = input + i * kPieceBytes,
                            .share = share + i * kPieceBytes,
                            .output = output_.data() + i * kPieceBytes,
                            .outbox = nullptr,
                            .records = records + i * WeightPiece::kRoom,
                            .bytes = kPieceBytes,
                            .is_whole = false}};
    }
    const auto launch = [&](bool is_find) {
      for (std::size_t i = 0; i < kPieces; i += kLaunchPieces) {
        const WeightBatch batch{pieces + i, kLaunchPieces, kPieceBytes, share_is_pinned};
        (is_find ? find_changes : apply_changes)(stream_, batch);
      }
    };
    copy(share, before_.data());
    const double finding = microseconds([&] { launch(true); });
    if (finds) return finding;
    copy(share, before_.data());
    return microseconds([&] { launch(false); });
  }

 private:
  void enqueue_copy(void* to, const void* from) {
    check(cudaMemcpyAsync(to, from, kBytes, cudaMemcpyDefault, stream_.get()), "cudaMemcpyAsync");
  }
  void copy(void* to, const void* from) {
    enqueue_copy(to, from);
    stream_.synchronize();
  }
  double microseconds(const std::function<void()>& work) {
    begin_.record(stream_);
    work();
    end_.record(stream_);
    end_.synchronize();
    return 1e3 * end_.milliseconds_since(begin_);
  }

  Stream stream_;
  Event begin_{Event::Timing::On}, end_{Event::Timing::On};
  DeviceBuffer before_{kBytes}, after_{kBytes}, share_{kBytes}, output_{kBytes};
  DeviceBuffer records_{kRecordsBytes};
  PinnedBuffer pieces_{kPieces * sizeof(WeightPiece)};
  PinnedBuffer pinned_share_{kBytes}, pinned_records_{kRecordsBytes};
};

void measure() {
  Bench bench;
  std::vector<Timed> all{{"a copy | device | ", [&] { return bench.plain_copy(); }}};
  std::vector<int> passes{2};
  for (const int pinned : {0, 1, 2}) {  // nothing, the records, and the share too
    for (const bool finds : {true, false}) {
      for (const bool changes : {false, true}) {
        if (pinned == 1 && !changes) continue;
        const std::string name =
            std::string(finds ? "find, " : "apply, ") + (changes ? "5 % changed" : "unchanged") +
            (pinned == 2 ? " | pinned" : " | device") + (pinned > 0 ? " | pinned" : " | device");
        all.push_back(
            {name, [=, &bench] { return bench.run(finds, changes, pinned == 2, pinned > 0); }});
        passes.push_back(2 + (finds ? 1 : 0) + (changes ? 1 : 0));
      }
    }
  }
  const std::vector<Times> times = time_in_turn(all, 1, 5);
  std::printf("| kernel | share | records | GB/s of weights | bandwidth, of the copy's |\n");
  std::printf("|---|---|---|---|---|\n");
  for (std::size_t i = 0; i < all.size(); ++i)
    std::printf("| %s | %.0f | %.0f %% |\n", all[i].name.c_str(), kBytes / times[i].median_us / 1e3,
                50.0 * passes[i] * times[0].median_us / times[i].median_us);
}

}  // namespace
}  // namespace tersum::gpu

int main() try { tersum::gpu::measure(); } catch (const std::exception& error) {
  std::fprintf(stderr, "changes_cuda: %s\n", error.what());
  return 1;
}
