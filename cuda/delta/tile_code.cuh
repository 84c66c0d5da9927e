// The code of the changes of one tile, which a warp writes or reads in shared memory.
//
// A tile has 2,048 values of 16 bits, or 1,024 of 32. They are counted lane by lane, in the order in
// which tile.cuh loads them. Each changed value gives two numbers: the gap to the change before it,
// and its folded difference less one. Where most values change, all of them give their folded
// difference, and there are no gaps. Each number has a unary half and a binary one:
//   gap         gap >> k in unary, and its k low bits (a Rice code). k follows from the count
//   difference  the bit length of difference >> m in unary, and the bits below its highest one. If
//               that length is 0, these are its m low bits
//
// Wire: word 0   from the lowest bit on: the count of values (12 bits), m (5), the unary bits (15)
//       word 1   all unary halves, each as so many zeros and a one; then the gaps' binary halves;
//                then those of the differences; then zeros to the end of a word
// With the halves apart, prefix sums find every number, and no lane waits for its neighbour.
// A code that has as many words as its tile holds the plain differences instead.
#pragma once

#include <cstdint>

#include "cuda/delta/tile.cuh"

namespace tersum::gpu::weights {

inline constexpr unsigned kTileWords = kTileBytes / 4, kTileHalves = kTileBytes / 2;
inline constexpr unsigned kLaneHalves = kTileHalves / kWarpLanes;
/// Longer codes save too little to be worth the shared memory.
inline constexpr unsigned kMostCodeWords = kTileWords / 8 * 7;

/// One warp's shared memory for a tile.
struct Coding {
  uint4 differences[kTileBytes / kVectorBytes];  ///< laid out as the tile is
  std::uint32_t code[kMostCodeWords + 4];        ///< A read of bits may touch the next word.

  __device__ std::uint32_t* plain() { return reinterpret_cast<std::uint32_t*>(differences); }
  __device__ uint4& row(unsigned number) { return differences[number * kWarpLanes + own_lane()]; }

  /// Returns where the 16 bits with this number lie, counted lane by lane.
  __device__ std::int16_t* half(unsigned number) {
    const unsigned lane = number / kLaneHalves, row = number % kLaneHalves / kVectorWords;
    return reinterpret_cast<std::int16_t*>(&differences[row * kWarpLanes + lane]) +
           number % kVectorWords;
  }
  /// Returns the difference that begins there, with -1, 1, -2, ... mapped to 1, 2, 3, ...
  __device__ unsigned folded(unsigned number, bool is_wide) {
    const std::int32_t difference =
        is_wide ? *reinterpret_cast<std::int32_t*>(half(number)) : *half(number);
    return static_cast<unsigned>(difference) << 1 ^ static_cast<unsigned>(difference >> 31);
  }
  __device__ void set_folded(unsigned number, bool is_wide, unsigned folded) {
    const unsigned difference = folded >> 1 ^ (0u - (folded & 1));
    if (is_wide)
      *reinterpret_cast<std::uint32_t*>(half(number)) = difference;
    else
      *half(number) = static_cast<std::int16_t>(difference);
  }

  /// Adds `bits` at bit `at` behind the code's first word.
  __device__ void put(unsigned at, unsigned bits) {
    const std::uint64_t moved = std::uint64_t{bits} << at % 32;
    if (const auto low = static_cast<unsigned>(moved)) atomicOr(&code[1 + at / 32], low);
    if (const auto high = static_cast<unsigned>(moved >> 32)) atomicOr(&code[2 + at / 32], high);
  }
  __device__ void put_one(unsigned at) { atomicOr(&code[1 + at / 32], 1u << at % 32); }
  /// Returns up to 31 bits from there.
  __device__ unsigned get(unsigned at, unsigned width) const {
    return __funnelshift_r(code[1 + at / 32], code[2 + at / 32], at) & ((1u << width) - 1);
  }
};

__device__ inline unsigned bit_length(unsigned value) {
  return 32 - static_cast<unsigned>(__clz(static_cast<int>(value)));
}

/// What both ends know of a tile's code.
struct Shape {
  bool is_wide;    ///< Its values have 32 bits.
  unsigned count;  ///< of the coded values; at least 1, and at most values()
  unsigned m = 0;
  bool has_gaps = count < values();
  unsigned k = has_gaps ? bit_length((values() - count / 2) * 15 / 16 / count / 2) : 0;

  __device__ unsigned values() const { return kTileHalves >> is_wide; }
  __device__ unsigned binary_width(unsigned length) const { return m + length - (length > 0); }
  __device__ unsigned words(unsigned unary_bits, unsigned value_bits) const {
    return 1 + (unary_bits + count * k + value_bits + 31) / 32;
  }
};

/// The changes of one lane: a bit for the first 16 bits of each changed value.
struct LaneChanges {
  bool is_wide;
  unsigned masks[2];

  /// Calls visit(number of those 16 bits) in order, for at most `most` changes of each mask.
  template <class Visit>
  __device__ void for_each(Visit visit, unsigned most = 32) const {
#pragma unroll
    for (unsigned i = 0; i < 2; ++i) {
      const unsigned first = own_lane() * kLaneHalves + 32 * i - 1;
      for (unsigned left = masks[i], n = 0; left != 0 && n < most; left &= left - 1, ++n)
        visit(first + static_cast<unsigned>(__ffs(static_cast<int>(left))));
    }
  }

  /// Returns the value behind the last change of all lower lanes, or 0.
  __device__ unsigned end_of_lower_lanes() const {
    const unsigned own = masks[1] != 0 ? 32 + bit_length(masks[1]) : bit_length(masks[0]);
    const unsigned lower = __ballot_sync(kAllLanes, own != 0) & ((1u << own_lane()) - 1);
    const unsigned end = (own_lane() * kLaneHalves + own + is_wide) >> is_wide;
    const unsigned nearest =
        __shfl_sync(kAllLanes, end, static_cast<int>(bit_length(lower | 1)) - 1);
    return lower != 0 ? nearest : 0;
  }
};

/// Nobody tells us the weights' type, and one call may hold several. But the two halves of 32 bits
/// change alike if they are two weights, and the low one changes far more if they are one.
__device__ inline bool looks_wide(const Tile& now, const Tile& before) {
  unsigned flips = 0;
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
    const unsigned flipped = now.rows[row].pairs[row % 4] ^ before.rows[row].pairs[row % 4];
    flips += static_cast<unsigned>(__popc(flipped & 0xffffu) + (__popc(flipped >> 16) << 16));
  }
  flips = sum_of_all_lanes(flips);
  return 2 * (flips & 0xffffu) > 3 * (flips >> 16) + 128;
}

__device__ inline bool differ(const Tile& now, const Tile& before) {
  unsigned flipped = 0;
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
#pragma unroll
    for (unsigned i = 0; i < 4; ++i) flipped |= now.rows[row].pairs[i] ^ before.rows[row].pairs[i];
  }
  return __any_sync(kAllLanes, flipped != 0) != 0;
}

/// Writes the differences of a tile to `coding`, and returns which ones are not zero.
__device__ inline LaneChanges subtract(const Tile& now, const Tile& before, Coding& coding) {
  LaneChanges changes{looks_wide(now, before), {}};
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
    unsigned d[4];
#pragma unroll
    for (unsigned i = 0; i < 4; ++i) {
      const unsigned a = now.rows[row].pairs[i], b = before.rows[row].pairs[i];
      d[i] = changes.is_wide ? a - b : __vsub2(a, b);
      const unsigned low = 1u << (row % 4 * kVectorWords + 2 * i);
      changes.masks[row / 4] |= ((d[i] & 0xffffu) != 0 ? low : 0) | (d[i] > 0xffffu ? 2 * low : 0);
    }
    coding.row(row) = {d[0], d[1], d[2], d[3]};
  }
  if (changes.is_wide)
    for (unsigned& mask : changes.masks) mask = (mask | mask >> 1) & 0x55555555u;
  __syncwarp();
  return changes;
}

/// Adds the differences in `coding` to a tile.
__device__ inline void add(Coding& coding, bool is_wide, Tile& tile) {
#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) {
    const uint4 v = coding.row(row);
    const unsigned d[4] = {v.x, v.y, v.z, v.w};
#pragma unroll
    for (unsigned i = 0; i < 4; ++i) {
      std::uint32_t& pair = tile.rows[row].pairs[i];
      pair = is_wide ? pair + d[i] : __vadd2(pair, d[i]);
    }
  }
}

/// Returns the shape for these changes, and the count of the lower lanes in `first`. If there are to
/// be no gaps, all values count as changes from now on.
__device__ inline Shape shape_for(LaneChanges& changes, Coding& coding, unsigned& first) {
  constexpr unsigned kSamples = 3;
  const unsigned values = kTileHalves >> changes.is_wide;
  unsigned count = 0;
  first = sum_of_lower_lanes(
      static_cast<unsigned>(__popc(changes.masks[0]) + __popc(changes.masks[1])), count);
  if (4 * count > 3 * values) {
    count = values;
    changes.masks[0] = changes.masks[1] = changes.is_wide ? 0x55555555u : ~0u;
  }
  Shape shape{changes.is_wide, count};
  unsigned sums = 0;  // the samples, and from bit 16 on their bit lengths
  changes.for_each(
      [&](unsigned half) {
        sums += 1 + (bit_length(coding.folded(half, shape.is_wide) - shape.has_gaps) << 16);
      },
      kSamples);
  sums = sum_of_all_lanes(sums);
  // The best m is a little below the mean length. Between gaps, its one bit is the sign.
  const unsigned samples = sums & 0xffffu, quarters = max(4 * (sums >> 16), samples) - samples;
  shape.m = max(quarters / (4 * samples), unsigned{shape.has_gaps});
  return shape;
}

/// Writes the code of the differences in `coding`, of which there is at least one. Returns its words,
/// or 0 if they would be more than `most`.
__device__ inline unsigned encode(LaneChanges changes, Coding& coding, unsigned most) {
  unsigned first = 0;
  const Shape shape = shape_for(changes, coding, first);
  const unsigned start = changes.end_of_lower_lanes();
  const auto for_each_number = [&](auto visit) {
    unsigned next = start;
    changes.for_each([&](unsigned half) {
      const unsigned value = half >> shape.is_wide;
      const unsigned difference = coding.folded(half, shape.is_wide) - shape.has_gaps;
      visit(value - next, difference, bit_length(difference >> shape.m));
      next = value + 1;
    });
  };
  unsigned bits = 0, all = 0;  // the unary ones, and from bit 16 on those of the differences
  for_each_number([&](unsigned gap, unsigned /*difference*/, unsigned length) {
    bits += (gap >> shape.k) + shape.has_gaps + length + 1 + (shape.binary_width(length) << 16);
  });
  bits = sum_of_lower_lanes(bits, all);
  const unsigned unary_bits = all & 0xffffu, words = shape.words(unary_bits, all >> 16);
  if (words > most) return 0;

  for (unsigned i = own_lane(); i < words; i += kWarpLanes)
    coding.code[i] = i == 0 ? shape.count | shape.m << 12 | unary_bits << 17 : 0;
  __syncwarp();
  unsigned unary = bits & 0xffffu, gaps = unary_bits + first * shape.k;
  unsigned binary = unary_bits + shape.count * shape.k + (bits >> 16);
  for_each_number([&](unsigned gap, unsigned difference, unsigned length) {
    if (shape.has_gaps) {
      unary += gap >> shape.k;
      coding.put_one(unary++);
      coding.put(gaps, gap & ((1u << shape.k) - 1));
      gaps += shape.k;
    }
    unary += length;
    coding.put_one(unary++);
    const unsigned width = shape.binary_width(length);
    coding.put(binary, difference & ((1u << width) - 1));
    binary += width;
  });
  return words;
}

/// Reads unary numbers. Its user must know that another one is there.
struct UnaryReader {
  unsigned index;  ///< of the word that is being read, behind the code's first
  unsigned left;   ///< its ones that have not been read
  unsigned at;     ///< the bit behind the last one that has been read

  __device__ unsigned next(const Coding& coding) {
    while (left == 0) left = coding.code[1 + ++index];
    const unsigned begin = at;
    at = 32 * index + static_cast<unsigned>(__ffs(static_cast<int>(left)));
    left &= left - 1;
    return at - begin - 1;
  }
};

/// Sets `reader` behind the first `skipped` numbers, which may differ between the lanes. Returns
/// false unless the `bits` hold exactly `numbers`, of which `skipped` is at most all.
__device__ inline bool seek(const Coding& coding, unsigned bits, unsigned numbers, unsigned skipped,
                            UnaryReader& reader) {
  const unsigned words = (bits + 31) / 32, each = (words + kWarpLanes - 1) / kWarpLanes;
  unsigned ones = 0, all = 0;
  for (unsigned i = own_lane() * each; i < min(words, (own_lane() + 1) * each); ++i) {
    const unsigned beyond = 32 * (i + 1) - min(bits, 32 * (i + 1));
    ones += static_cast<unsigned>(__popc(coding.code[1 + i] << beyond));
  }
  const unsigned lower = sum_of_lower_lanes(ones, all);
  if (all != numbers) return false;
  unsigned lane = 0, passed = 0;  // whose words hold the last skipped number, and the ones before
#pragma unroll
  for (unsigned step = kWarpLanes / 2; step > 0; step /= 2) {
    const unsigned there = __shfl_sync(kAllLanes, lower, static_cast<int>(lane + step));
    if (there >= skipped) continue;
    lane += step;
    passed = there;
  }
  reader = {lane * each, coding.code[1 + lane * each], 0};
  if (skipped == 0) return true;
  while (passed + static_cast<unsigned>(__popc(reader.left)) < skipped) {
    passed += static_cast<unsigned>(__popc(reader.left));
    reader.left = coding.code[1 + ++reader.index];
  }
  while (++passed < skipped) reader.left &= reader.left - 1;
  reader.next(coding);
  return true;
}

/// Turns the `words` of the code in `coding` into differences. They are from 1 to kMostCodeWords, and
/// may hold anything. Returns false in all lanes if they are no code. Everything that is used as an
/// index or a shift has been checked by then.
__device__ inline bool decode(Coding& coding, unsigned words, bool is_wide) {
  const unsigned head = coding.code[0], count = head & 0xfffu, unary_bits = head >> 17;
  if (count == 0 || count > kTileHalves >> is_wide) return false;
  const Shape shape{is_wide, count, head >> 12 & 31};
  if (shape.words(unary_bits, 0) > words) return false;
  const unsigned each = (count + kWarpLanes - 1) / kWarpLanes, per_value = 1 + shape.has_gaps;
  const unsigned first = min(count, own_lane() * each), end = min(count, first + each);
  UnaryReader start{};
  if (!seek(coding, unary_bits, per_value * count, per_value * first, start)) return false;
  const auto for_each_number = [&](auto visit) {
    UnaryReader reader = start;
    for (unsigned i = first; i < end; ++i) {
      unsigned gap = 0;
      if (shape.has_gaps)
        gap = reader.next(coding) << shape.k | coding.get(unary_bits + i * shape.k, shape.k);
      visit(gap, reader.next(coding));
    }
  };

  unsigned values = 0, bits = 0, longest = 0;
  for_each_number([&](unsigned gap, unsigned length) {
    values += gap + 1;
    bits += shape.binary_width(length);
    longest = max(longest, length);
  });
  unsigned long long all = 0;
  const auto lower = sum_of_lower_lanes(static_cast<unsigned long long>(values) << 32 | bits, all);
  if (__any_sync(kAllLanes, shape.m + longest > 32) || all >> 32 > shape.values() ||
      shape.words(unary_bits, static_cast<unsigned>(all)) != words)
    return false;

#pragma unroll
  for (unsigned row = 0; row < kRows; ++row) coding.row(row) = {};
  __syncwarp();
  unsigned value = static_cast<unsigned>(lower >> 32);
  unsigned binary = unary_bits + count * shape.k + static_cast<unsigned>(lower);
  for_each_number([&](unsigned gap, unsigned length) {
    const unsigned width = shape.binary_width(length);
    const unsigned difference = coding.get(binary, width) | unsigned{length > 0} << width;
    value += gap;
    coding.set_folded(value++ << is_wide, is_wide, difference + shape.has_gaps);
    binary += width;
  });
  __syncwarp();
  return true;
}

}  // namespace tersum::gpu::weights
