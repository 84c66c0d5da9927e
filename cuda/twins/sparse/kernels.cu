// One selection serves all rules: a prefix sum over the gradient gives each chosen element its place in
// the list. A choice by rank first finds the k-th magnitude, with a histogram of each of its three digits.
#include "cuda/twins/numbers.cuh"
#include "cuda/twins/sparse/kernels.hpp"

#ifdef __CUDACC__
#include "cuda/twins/sparse/scan.cuh"
#endif

namespace tersum::gpu::twins::sparse {

using compressors::kTallyRun;
using compressors::kTerms;
using compressors::Side;
using compressors::Term;

// ---- sums ----

template <Term kTerm>
TERSUM_PASS void tally_run(compressors::Terms terms, const float* x, std::size_t count,
                           float threshold, float* sum, std::size_t stride) {
  if (terms.has(kTerm)) {
    const Warp warp;
    const float found = warp.sum(
        count, [&](std::size_t i) { return compressors::term_of<kTerm>(x[i], threshold); });
    warp.once([&] { *sum = found; });
  }
  constexpr unsigned kNext = static_cast<unsigned>(kTerm) + 1;
  if constexpr (kNext < kTerms)
    tally_run<static_cast<Term>(kNext)>(terms, x, count, threshold, sum + stride, stride);
}

TERSUM_PASS inline void sum_in_doubles(const float* terms, std::size_t count, double* sum) {
  const Warp warp;
  const double found = warp.sum(count, [&](std::size_t i) { return double{terms[i]}; });
  warp.once([&] { *sum = found; });
}

void tally(tersum::Stream stream, std::span<const float> values, compressors::Terms terms,
           float threshold, float* runs, double* sums) {
  const float* const x = values.data();
  const std::size_t count = values.size(), all = groups_of(count, kTallyRun);
  for_each_by_warp(stream, all, [=] TERSUM_PASS(std::size_t run) {
    tally_run<Term::Value>(terms, x + run * kTallyRun, size_of_group(run, count, kTallyRun),
                           threshold, runs + run, all);
  });
  for_each_by_warp(stream, kTerms, [=] TERSUM_PASS(std::size_t term) {
    if (terms.has(static_cast<Term>(term))) sum_in_doubles(runs + term * all, all, sums + term);
  });
}

// ---- the k-th magnitude ----

/// One pass of the search. It counts the digit at `shift` of the magnitudes that begin as the cut does.
struct Digit {
  const float* x;
  Side side;
  unsigned shift, bits;

  /// kDigitValues for an element that does not count.
  TERSUM_PASS unsigned of(std::size_t i, std::uint32_t known) const {
    const float value = x[i];
    const std::uint32_t digits = (magnitude_of(value) ^ known) >> shift;
    return compressors::is_on(side, value) && digits >> bits == 0 ? digits : kDigitValues;
  }
};

/// Of `size` counts, finds the one that holds the left-th element from the top, or else the first.
/// `left` becomes its rank there.
TERSUM_PASS inline unsigned descend(const std::uint32_t* counts, unsigned size,
                                    std::uint32_t& left) {
  unsigned at = size - 1;
  for (; at > 0 && counts[at] < left; --at) left -= counts[at];
  return at;
}

#ifdef __CUDACC__
inline constexpr unsigned kGroup = 32;  // of counts
inline constexpr std::size_t kElementsOfBlock = 4096, kMostBlocks = 512;

/// Not CUB's histogram, which keeps no more than 256 counts in shared memory. The last block finds the
/// digit, and leaves the counts at 0.
__global__ __launch_bounds__(kPassThreads) void find_digit_kernel(Digit digit, std::size_t count,
                                                                  Cut* cut) {
  __shared__ std::uint32_t counts[kDigitValues];
  __shared__ std::uint32_t groups[kDigitValues / kGroup];
  for (unsigned d = threadIdx.x; d < kDigitValues; d += kPassThreads) counts[d] = 0;
  const std::uint32_t known = cut->magnitude;
  __syncthreads();
  const std::size_t stride = gridDim.x * std::size_t{kPassThreads};
#pragma unroll 4
  for (std::size_t i = blockIdx.x * std::size_t{kPassThreads} + threadIdx.x; i < count; i += stride)
    if (const unsigned d = digit.of(i, known); d < kDigitValues) atomicAdd(&counts[d], 1u);
  __syncthreads();
  for (unsigned d = threadIdx.x; d < kDigitValues; d += kPassThreads)
    if (counts[d] != 0) atomicAdd(&cut->counts[d], counts[d]);
  __threadfence();
  __syncthreads();
  const bool is_last = threadIdx.x == 0 && atomicAdd(&cut->blocks_done, 1u) + 1 == gridDim.x;
  if (__syncthreads_or(is_last) == 0) return;
  __threadfence();
  for (unsigned d = threadIdx.x; d < kDigitValues; d += kPassThreads)
    counts[d] = atomicExch(&cut->counts[d], 0u);
  __syncthreads();
  if (threadIdx.x < kDigitValues / kGroup) {
    std::uint32_t sum = 0;
    for (unsigned j = 0; j < kGroup; ++j)  // each thread in a bank of its own
      sum += counts[threadIdx.x * kGroup + (threadIdx.x + j) % kGroup];
    groups[threadIdx.x] = sum;
  }
  __syncthreads();
  if (threadIdx.x != 0) return;
  std::uint32_t left = cut->left;
  const unsigned first = descend(groups, kDigitValues / kGroup, left) * kGroup;
  cut->magnitude = known | (first + descend(counts + first, kGroup, left)) << digit.shift;
  cut->left = left;
  cut->blocks_done = 0;
}
#endif

static void find_digit([[maybe_unused]] tersum::Stream stream, const Digit& digit,
                       std::size_t count, Cut* cut) {
#ifdef __CUDACC__
  const std::size_t wanted = groups_of(count, kElementsOfBlock);
  const auto blocks = static_cast<unsigned>(wanted < kMostBlocks ? wanted : kMostBlocks);
  find_digit_kernel<<<blocks, kPassThreads, 0, StreamView(stream).get()>>>(digit, count, cut);
  check_launch("a pass of a sparse method");
#else
  std::uint32_t counts[kDigitValues + 1] = {};
  for (std::size_t i = 0; i < count; ++i) ++counts[digit.of(i, cut->magnitude)];
  cut->magnitude |= descend(counts, kDigitValues, cut->left) << digit.shift;
#endif
}

// ---- the selection ----

/// What a rule says of an element. One sum counts both kinds.
inline constexpr std::uint64_t kTaken = 1, kTied = std::uint64_t{1} << 32;

struct RankRule {
  Side side;
  const Cut* cut;
  TERSUM_PASS std::uint64_t operator()(std::size_t, float x) const {
    const std::uint32_t magnitude = magnitude_of(x), least = cut->magnitude;
    if (!compressors::is_on(side, x) || magnitude < least) return 0;
    return magnitude == least ? kTied : kTaken;
  }
  TERSUM_PASS std::uint32_t ties() const { return cut->left; }
};

struct WithoutTies {
  TERSUM_PASS std::uint32_t ties() const { return 0; }
};

struct ThresholdRule : WithoutTies {
  std::uint32_t least;
  TERSUM_PASS std::uint64_t operator()(std::size_t, float x) const {
    return magnitude_of(x) >= least ? kTaken : 0;
  }
};

struct ChanceRule : WithoutTies {
  compressors::ByChance chance;
  TERSUM_PASS std::uint64_t operator()(std::size_t i, float x) const {
    const std::uint64_t element = chance.offset + i;
    const auto words = compressors::draw(chance.draws, element / 4);
    const std::uint32_t even = element % 4 < 2 ? words[0] : words[2];
    const std::uint32_t odd = element % 4 < 2 ? words[1] : words[3];
    return chance.takes(x, element % 2 == 0 ? even : odd) ? kTaken : 0;
  }
};

struct BinsRule : WithoutTies {
  std::uint32_t bin;
  float factor;
  const float *boost, *tops;
  TERSUM_PASS std::uint64_t operator()(std::size_t i, float x) const {
    const std::uint32_t top = bits_of(tops[static_cast<std::uint32_t>(i) / bin]);
    return top != 0 && magnitude_of(x + factor * boost[i]) >= top ? kTaken : 0;
  }
};

/// Lists the elements that a rule takes, and the first rule.ties() of those that are tied.
template <class Rule>
struct Selection {
  const float* x;
  std::size_t count;
  Rule rule;
  Chosen chosen;

  TERSUM_PASS std::uint64_t term(std::size_t i) const { return rule(i, x[i]); }

  TERSUM_PASS void take(std::size_t i, std::uint64_t before) const {
    const float value = x[i];
    const std::uint64_t own = rule(i, value);
    if (own == 0 && i + 1 != count) return;
    const std::uint32_t place = listed(before), end = listed(before + own);
    if (i + 1 == count) *chosen.size = end;
    if (place == end) return;
    const bool is_near = place < chosen.near_size;
    (is_near ? chosen.near.positions : chosen.host.positions)[place] =
        static_cast<std::uint32_t>(i);
    (is_near ? chosen.near.values : chosen.host.values)[place] = value;
  }

  TERSUM_PASS std::uint32_t listed(std::uint64_t sum) const {
    const auto tied = static_cast<std::uint32_t>(sum / kTied), ties = rule.ties();
    const std::uint32_t all = static_cast<std::uint32_t>(sum) + (tied < ties ? tied : ties);
    return all < chosen.most ? all : chosen.most;
  }
};

void fetch(tersum::Stream stream, const Chosen& chosen) {
  for_each(stream, chosen.near_size, [=] TERSUM_PASS(std::size_t j) {
    const std::uint32_t size = *chosen.size;
    if (j == 0) *chosen.host_size = size;
    if (j >= size) return;
    chosen.host.positions[j] = chosen.near.positions[j];
    chosen.host.values[j] = chosen.near.values[j];
  });
}

template <class Rule>
void select(tersum::Stream stream, std::span<const float> x, const Rule& rule,
            [[maybe_unused]] const Workspace& room, const Chosen& chosen) {
  const Selection<Rule> selection{x.data(), x.size(), rule, chosen};
#ifdef __CUDACC__
  scan_indices(stream, static_cast<std::uint32_t>(x.size()), selection, room.scan);
#else
  std::uint64_t sum = 0;
  for (std::size_t i = 0; i < x.size(); sum += selection.term(i++)) selection.take(i, sum);
#endif
  fetch(stream, chosen);
}

void choose(tersum::Stream stream, std::span<const float> x, const compressors::ByRank& rule,
            const Workspace& room, const Chosen& chosen) {
  Cut* const cut = room.cut;
  const std::uint32_t k = chosen.most;
  for_each(stream, kDigitValues, [=] TERSUM_PASS(std::size_t d) {
    cut->counts[d] = 0;
    if (d != 0) return;
    cut->magnitude = cut->blocks_done = 0;
    cut->left = k;
  });
  find_digit(stream, {x.data(), rule.side, 20, 11}, x.size(), cut);
  find_digit(stream, {x.data(), rule.side, 10, 10}, x.size(), cut);
  find_digit(stream, {x.data(), rule.side, 0, 10}, x.size(), cut);
  select(stream, x, RankRule{rule.side, cut}, room, chosen);
}

void choose(tersum::Stream stream, std::span<const float> x, const compressors::ByThreshold& rule,
            const Workspace& room, const Chosen& chosen) {
  select(stream, x, ThresholdRule{{}, magnitude_of(rule.threshold)}, room, chosen);
}

void choose(tersum::Stream stream, std::span<const float> x, const compressors::ByChance& rule,
            const Workspace& room, const Chosen& chosen) {
  select(stream, x, ChanceRule{{}, rule}, room, chosen);
}

void choose(tersum::Stream stream, std::span<const float> values, const compressors::ByBins& rule,
            const Workspace& room, const Chosen& chosen) {
  const float* const x = values.data();
  const std::size_t count = values.size(), bin = rule.bin, bins = groups_of(count, bin);
  float* const tops = room.tops;
  double* const sum = rule.tops;
  for_each_by_warp(stream, bins, [=] TERSUM_PASS(std::size_t b) {
    const Warp warp;
    const std::uint32_t top = largest_magnitude(warp, x + b * bin, size_of_group(b, count, bin));
    warp.once([&] { tops[b] = float_of(top); });
  });
  for_each_by_warp(stream, 1, [=] TERSUM_PASS(std::size_t) { sum_in_doubles(tops, bins, sum); });
  select(stream, values,
         BinsRule{{}, static_cast<std::uint32_t>(bin), rule.factor, rule.boost, tops}, room,
         chosen);
}

// ---- single elements, and plain passes ----

void pick(tersum::Stream stream, const float* x, const List& list, std::size_t size) {
  for_each(stream, size, [=] TERSUM_PASS(std::size_t j) { list.values[j] = x[list.positions[j]]; });
}

void put(tersum::Stream stream, const Source& source, const compressors::Destination& destination) {
  for_each(stream, source.size, [=] TERSUM_PASS(std::size_t j) {
    const float common = j < source.split ? source.first : source.second;
    destination.put(source.list.positions[j],
                    source.list.values != nullptr ? source.list.values[j] : common);
  });
}

void accumulate(tersum::Stream stream, std::span<const float> values, float scale, float momentum,
                const compressors::MomentumArrays& arrays) {
  const float* const gradient = values.data();
  for_each(stream, values.size(), [=] TERSUM_PASS(std::size_t i) {
    const float given = gradient[i];
    const float velocity = scale * given + momentum * arrays.velocity[i];
    const float rest = velocity + arrays.rest[i];
    arrays.velocity_next[i] = velocity;
    // A GPU's arithmetic has one NaN. x86 keeps that of an operand, or makes a negative one.
    const std::uint32_t nan = magnitude_of(given) > kInfinity ? bits_of(given) : 1u << 31;
    arrays.rest_next[i] = magnitude_of(rest) > kInfinity ? float_of(nan | kNan) : rest;
  });
}

void spread_nonfinite(tersum::Stream stream, const void* given, DType dtype, const float* x,
                      std::size_t count, std::uint32_t* flag, float* out) {
  for_each(stream, 1, [=] TERSUM_PASS(std::size_t) { *flag = 0; });
  find_nonfinite(stream, given, count, dtype, flag);
  for_each(stream, count,
           [=] TERSUM_PASS(std::size_t i) { out[i] = *flag != 0 ? float_of(kNan) : x[i]; });
}

}  // namespace tersum::gpu::twins::sparse

#ifdef __CUDACC__
namespace tersum::gpu {

const void* sparse_kernel() {
  prepare_algorithms();
  return reinterpret_cast<const void*>(twins::sparse::find_digit_kernel);
}

}  // namespace tersum::gpu
#endif
