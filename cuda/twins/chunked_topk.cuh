// Twin of compressors/methods/sparsifiers/chunkedtopk.cpp. A warp finds the elements of each chunk.
#pragma once

#include <bit>

#include "compressors/wire/wire_ids.hpp"
#include "cuda/twins/numbers.cuh"

namespace tersum::gpu::twins {

struct Chunks {
  static constexpr std::size_t kKinds = 4, kMeanBytes = kKinds * sizeof(float);
  std::size_t size, k;
  unsigned index_bits;

  constexpr std::size_t kept_in(std::size_t count) const {
    return count / size * k + groups_of(count % size * k, size);
  }
  constexpr Packed entries(std::size_t count) const { return {kept_in(count), index_bits + 2}; }
  /// The element that entry `n` is about.
  constexpr std::size_t index(std::size_t n, std::uint32_t entry) const {
    return n / k * size + (entry & (size - 1));
  }
};

class ChunkedTopK final : public Coder {
 public:
  struct Chosen {
    float value;
    std::uint32_t index;  ///< in its chunk
  };
  /// Of the chosen elements of a chunk.
  struct Sums {
    double magnitudes, values[Chunks::kKinds];
    std::uint32_t members[Chunks::kKinds];
  };

  ChunkedTopK(std::size_t chunk, std::size_t k)
      : Coder(compressors::wire_id::kChunkedTopK, 0),
        chunks_{chunk, k, static_cast<unsigned>(std::countr_zero(chunk))} {}

  std::size_t body_bytes(std::size_t count) const override {
    return count == 0 ? 0 : Chunks::kMeanBytes + chunks_.entries(count).bytes();
  }
  std::size_t workspace_bytes(std::size_t count) const override {
    return sizeof(double) + groups_of(count, chunks_.size) * sizeof(Sums) +
           chunks_.kept_in(count) * sizeof(Chosen);
  }

  /// The `k` largest of `count` elements. No two have the same key, so some bound has exactly k at or
  /// above it. It is found bit by bit.
  TERSUM_PASS static void choose(Warp warp, const float* x, std::size_t count, std::size_t k,
                                 Chosen* chosen) {
    const auto key = [&](std::size_t i) {
      return std::uint64_t{magnitude_of(x[i])} << 16 | (0xffff - i);
    };
    std::uint64_t bound = 0;
    std::size_t above = count;
    for (std::uint64_t bit = std::uint64_t{1} << 46; above != k && bit != 0; bit /= 2) {
      const unsigned found =
          warp.sum(count, [&](std::size_t i) { return unsigned{key(i) >= bound + bit}; });
      if (found < k) continue;
      bound += bit;
      above = found;
    }
    warp.select(
        count, [&](std::size_t i) { return key(i) >= bound; },
        [&](std::size_t i, std::size_t n) {
          if (n < k) chosen[n] = {x[i], static_cast<std::uint32_t>(i)};
        });
  }

  TERSUM_PASS static std::uint32_t kind_of(float value, double mean) {
    return sign_of(value) + (fabs(static_cast<double>(value)) < mean ? 0 : 2);
  }

  void encode_body(const Call& call, const float* input, Byte* body) const override {
    if (call.count == 0) return;
    const Chunks chunks = chunks_;
    const std::size_t count = call.count, all = groups_of(count, chunks.size);
    const Packed entries = chunks.entries(count);
    auto* const mean = reinterpret_cast<double*>(call.workspace);
    auto* const sums = reinterpret_cast<Sums*>(mean + 1);
    auto* const chosen = reinterpret_cast<Chosen*>(sums + all);
    for_each_by_warp(call.stream, all, [=] TERSUM_PASS(std::size_t c) {
      const Warp warp;
      const std::size_t size = size_of_group(c, count, chunks.size), k = chunks.kept_in(size);
      Chosen* const own = chosen + c * chunks.k;
      choose(warp, input + c * chunks.size, size, k, own);
      warp.once([&] {
        double sum = 0;
        for (std::size_t n = 0; n < k; ++n) sum += fabs(static_cast<double>(own[n].value));
        sums[c] = {sum, {}, {}};
      });
    });
    for_each(call.stream, 1, [=] TERSUM_PASS(std::size_t) {
      double sum = 0;
      for (std::size_t c = 0; c < all; ++c) sum += sums[c].magnitudes;
      *mean = sum / static_cast<double>(entries.count);
    });
    for_each(call.stream, all, [=] TERSUM_PASS(std::size_t c) {
      for (std::size_t n = 0; n < size_of_group(c, entries.count, chunks.k); ++n) {
        const float value = chosen[c * chunks.k + n].value;
        const std::uint32_t kind = kind_of(value, *mean);
        sums[c].values[kind] += value;
        ++sums[c].members[kind];
      }
    });
    for_each(call.stream, Chunks::kKinds, [=] TERSUM_PASS(std::size_t kind) {
      double sum = 0, members = 0;
      for (std::size_t c = 0; c < all; ++c) {
        sum += sums[c].values[kind];
        members += sums[c].members[kind];
      }
      reinterpret_cast<float*>(body)[kind] =
          members > 0 ? with_usual_nan(static_cast<float>(sum / members)) : 0;
    });
    for_each(call.stream, entries.groups(), [=] TERSUM_PASS(std::size_t group) {
      entries.write(body + Chunks::kMeanBytes, group, [&](std::size_t n) {
        return chosen[n].index | kind_of(chosen[n].value, *mean) << chunks.index_bits;
      });
    });
  }

  void check_body(const Call& call, const Byte* body, std::uint32_t* fault) const override {
    const Chunks chunks = chunks_;
    const std::size_t count = call.count;
    const Packed entries = chunks.entries(count);
    for_each(call.stream, entries.count, [=] TERSUM_PASS(std::size_t n) {
      const Byte* const codes = body + Chunks::kMeanBytes;
      const std::size_t next =
          n + 1 < entries.count ? chunks.index(n + 1, entries.at(codes, n + 1)) : count;
      if (chunks.index(n, entries.at(codes, n)) >= next) *fault = kIndices;
      if (!entries.is_valid(codes, n / 8)) *fault = kPadding;
    });
  }

  void decode_body(const Call& call, const Byte* body, const Target& target) const override {
    const Chunks chunks = chunks_;
    const Packed entries = chunks.entries(call.count);
    for_each(call.stream, target.mode == Target::kSet ? call.count : 0,
             [=] TERSUM_PASS(std::size_t i) {
               if (!is_stopped(target)) target.values[i] = 0;
             });
    for_each(call.stream, entries.count, [=] TERSUM_PASS(std::size_t n) {
      if (is_stopped(target)) return;
      const std::uint32_t entry = entries.at(body + Chunks::kMeanBytes, n);
      const std::size_t i = chunks.index(n, entry);
      put(target, i, reinterpret_cast<const float*>(body)[entry >> chunks.index_bits]);
      if (target.velocity != nullptr) target.velocity[i] = 0;
    });
    if (target.mode == Target::kTakeOff) zero_nonfinite(call.stream, target.values, call.count);
  }

 private:
  Chunks chunks_;
};

}  // namespace tersum::gpu::twins
