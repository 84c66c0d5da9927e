// The passes of the sparse methods, as calls that put work into a stream. compressors/selection/passes.hpp
// says what they compute. "Host" memory is page-locked; all else is the device's.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "compressors/selection/passes.hpp"

namespace tersum::gpu::twins::sparse {

inline constexpr unsigned kDigitValues = 2048;

/// The search for the k-th largest magnitude, digit by digit.
struct Cut {
  std::uint32_t magnitude;  ///< its digits that are known
  std::uint32_t left;       ///< it is the left-th largest of those that begin so
  std::uint32_t blocks_done;
  std::uint32_t counts[kDigitValues];
};

/// Positions and values of elements.
struct List {
  std::uint32_t* positions;
  float* values;
};

/// Where chosen elements go: the first `near_size` to `near`, and from there to the host in wide
/// stores; the others, up to `most`, straight to the host.
struct Chosen {
  List near, host;
  std::uint32_t near_size, most;
  std::uint32_t *size, *host_size;
};

/// What a choice works in.
struct Workspace {
  static constexpr std::size_t scan_bytes(std::size_t count) { return count / 16 + 2048; }

  Cut* cut;
  std::span<std::byte> scan;
  float* tops;  ///< one for each bin
};

/// `runs` has room for kTerms numbers of each run; `sums` [kTerms] is on the host.
void tally(tersum::Stream stream, std::span<const float> x, compressors::Terms terms,
           float threshold, float* runs, double* sums);

/// x is not empty. ByBins::tops is on the host.
void choose(tersum::Stream stream, std::span<const float> x, const compressors::ByRank& rule,
            const Workspace& room, const Chosen& chosen);
void choose(tersum::Stream stream, std::span<const float> x, const compressors::ByThreshold& rule,
            const Workspace& room, const Chosen& chosen);
void choose(tersum::Stream stream, std::span<const float> x, const compressors::ByChance& rule,
            const Workspace& room, const Chosen& chosen);
void choose(tersum::Stream stream, std::span<const float> x, const compressors::ByBins& rule,
            const Workspace& room, const Chosen& chosen);

/// The list is on the host.
void pick(tersum::Stream stream, const float* x, const List& list, std::size_t size);

/// Elements to be put, on either side. Without `list.values`, those before `split` have the value
/// `first`, and the others `second`.
struct Source {
  List list;
  std::size_t size, split;
  float first, second;
};
void put(tersum::Stream stream, const Source& source, const compressors::Destination& destination);

void accumulate(tersum::Stream stream, std::span<const float> gradient, float scale, float momentum,
                const compressors::MomentumArrays& arrays);

/// out = x [count], or all NaN if an element of `given` is not finite. `flag` is scratch.
void spread_nonfinite(tersum::Stream stream, const void* given, DType dtype, const float* x,
                      std::size_t count, std::uint32_t* flag, float* out);

}  // namespace tersum::gpu::twins::sparse
