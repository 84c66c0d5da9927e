#include "cuda/collectives/peer_probe.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <random>
#include <thread>
#include <utility>

#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "cuda/core/stream.hpp"

namespace tersum::gpu {
namespace {

using Pattern = std::vector<std::uint64_t>;

/// CUDA packs smaller allocations into one block, and an IPC handle would share all of that.
constexpr std::size_t kProbeBytes = std::size_t{2} << 20;
constexpr std::size_t kPatternBytes = std::size_t{16} << 10;
constexpr std::size_t kPatternWords = kPatternBytes / sizeof(std::uint64_t);
static_assert((kPeerWays.size() + PeerProbe::kMostRanks) * kPatternBytes <= kProbeBytes);

Pattern pattern_of(std::uint64_t seed, std::size_t way) {
  Pattern pattern(kPatternWords);
  std::ranges::generate(pattern, std::mt19937_64(seed + way));
  return pattern;
}

std::byte* pattern_in(std::byte* probe, std::size_t way) {
  return probe + way * kPatternBytes;
}

std::byte* inbox_in(std::byte* probe, std::size_t sender) {
  return probe + (kPeerWays.size() + sender) * kPatternBytes;
}

void copy_pattern(StreamView stream, void* to, const void* from, cudaMemcpyKind kind) {
  check(cudaMemcpyAsync(to, from, kPatternBytes, kind, stream.get()), "cudaMemcpyAsync");
}

}  // namespace

PeerProbe::PeerProbe(int rank, std::vector<std::uint64_t> seeds)
    : rank_(static_cast<std::size_t>(rank)), seeds_(std::move(seeds)), memory_(kProbeBytes) {
  const Stream stream;
  std::byte* const unused = inbox_in(memory_.data(), rank_);
  for (std::size_t way = 0; way < kPeerWays.size(); ++way) {
    const Pattern pattern = pattern_of(seeds_[rank_], way);
    copy_pattern(stream, unused, pattern.data(), cudaMemcpyHostToDevice);
    // This loads the kernel, which may take long, before move() watches the clock.
    copy_by_kernel(stream, pattern_in(memory_.data(), way), unused, kPatternBytes);
    stream.synchronize();
  }
}

bool PeerProbe::move(std::size_t way, std::span<std::byte* const> probes,
                     std::chrono::milliseconds limit) const {
  const Stream stream;
  for (std::size_t peer = 0; peer < probes.size(); ++peer) {
    if (peer == rank_) continue;
    const auto [sender, receiver] =
        kPeerWays[way].writes ? std::pair(rank_, peer) : std::pair(peer, rank_);
    std::byte* const to = inbox_in(probes[receiver], sender);
    const std::byte* const from = pattern_in(probes[sender], way);
    if (kPeerWays[way].by_kernel)
      copy_by_kernel(stream, to, from, kPatternBytes);
    else
      copy_pattern(stream, to, from, cudaMemcpyDeviceToDevice);
  }
  // Naps are counted, so a process that was stopped meanwhile does not give up.
  constexpr std::chrono::milliseconds kNap(1);
  for (auto left = limit; !stream.view().is_done(); left -= kNap) {
    if (left < kNap) return false;
    std::this_thread::sleep_for(kNap);
  }
  return true;
}

std::optional<int> PeerProbe::first_wrong(std::size_t way) const {
  const Stream stream;
  Pattern arrived(kPatternWords);
  for (std::size_t peer = 0; peer < seeds_.size(); ++peer) {
    if (peer == rank_) continue;
    copy_pattern(stream, arrived.data(), inbox_in(memory_.data(), peer), cudaMemcpyDeviceToHost);
    stream.synchronize();
    if (arrived != pattern_of(seeds_[peer], way)) return static_cast<int>(peer);
  }
  return std::nullopt;
}

}  // namespace tersum::gpu
