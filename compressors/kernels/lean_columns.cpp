#include "compressors/kernels/lean_columns.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>

#include "compressors/wire/payload.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/lean_columns.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
// These must come second.
#include <hwy/highway.h>

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {
namespace {

using lean::kBaseColumns;
using lean::kSums;
using lean::kWordColumns;

/// Columns whose sums are made together. Those stay in the nearest cache.
constexpr std::uint32_t kStrip = 1024;
/// Rows that are read side by side, so that a sum is loaded and stored less often.
constexpr std::size_t kRowsAtOnce = 4;

using Sums = std::array<std::array<float, kStrip>, kSums>;

/// Adds the squares of kRows rows to `sums`, one row after the other.
template <std::size_t kRows>
HWY_INLINE void add_rows(const float* __restrict first, std::size_t stride, float* __restrict sums,
                         std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) {
    float sum = sums[i];
#pragma GCC unroll 4
    for (std::size_t row = 0; row < kRows; ++row) sum += lean::square_of(first[row * stride + i]);
    sums[i] = sum;
  }
}

/// The columns that share a base.
struct Group {
  std::array<float, kBaseColumns> squares;
  std::array<std::int32_t, kBaseColumns> bulks;
  lean::ColumnGroup sums;

  lean::Column operator[](std::size_t c) const { return {squares[c], bulks[c]}; }
};

/// Returns the group that begins at `column`. `sums` has zeros behind its last column.
HWY_INLINE Group group_at(const Sums& sums, std::size_t column) {
  Group group;
  std::int32_t count = 0, logs = 0, excess = 0;
  for (std::size_t c = 0; c < kBaseColumns; ++c) {
    const std::size_t at = column + c;
    const auto own = lean::Column::of(sums[0][at], sums[1][at], sums[2][at], sums[3][at]);
    group.squares[c] = own.squares;
    group.bulks[c] = own.bulk;
    count += own.count();
    logs += own.log();
    excess += own.excess();
  }
  auto squares = group.squares;
#pragma GCC unroll 5
  for (std::size_t distance = kBaseColumns / 2; distance > 0; distance /= 2)
    for (std::size_t c = 0; c < distance; ++c) squares[c] += squares[c + distance];
  group.sums = {squares[0], count, logs, excess};
  return group;
}

/// Writes the words of a group with `count` columns, and returns its base.
HWY_INLINE std::byte write_words(const Group& group, std::uint32_t count, std::byte* words) {
  const std::int32_t mean_excess = group.sums.mean_of(group.sums.excess);
  const std::int32_t mean_squares = group.sums.mean_squares();
  std::array<std::uint32_t, kBaseColumns> exponents;
  std::uint32_t largest = 0;
  for (std::size_t c = 0; c < kBaseColumns; ++c) {
    exponents[c] = lean::exponent_for(group[c], mean_excess, mean_squares);
    largest = std::max(largest, exponents[c]);
  }
  const std::uint32_t base = lean::base_for(largest);
  for (std::uint32_t first = 0; first < count; first += kWordColumns) {
    std::uint32_t word = 0;
    for (std::uint32_t c = 0; c < kWordColumns; ++c)
      word |= lean::part_of_word(exponents[first + c], base, c);
    store(words, first / kWordColumns, word);
  }
  return static_cast<std::byte>(base);
}

/// Returns the word of a group in a thin matrix.
HWY_INLINE std::uint32_t thin_word(const Group& group) {
  const std::int32_t mean_log = group.sums.mean_of(group.sums.logs);
  std::uint32_t word = 0;
  for (std::uint32_t c = 0; c < kBaseColumns; ++c)
    word |= (lean::is_small(group[c], mean_log) ? 1U : 0U) << c;
  return word;
}

}  // namespace

void measure_columns(std::span<const float> input, const lean::Layout& layout, std::size_t tile,
                     std::byte* body) {
  const std::uint32_t columns = layout.columns;
  std::byte* const words = body + layout.scale_words_at(tile);
  std::byte* const bases = body + layout.scale_bases_at(tile);
  const std::size_t rows = input.size() / columns, in_last_row = input.size() % columns;
  alignas(64) Sums sums;
  for (std::uint32_t strip = 0; strip < columns; strip += kStrip) {
    const std::uint32_t width = std::min(kStrip, columns - strip);
    for (auto& one : sums) std::fill_n(one.begin(), lean::bases_for(width) * kBaseColumns, 0.0F);
    const auto start = [&](std::size_t row) { return &input[row * columns + strip]; };
    std::size_t row = 0;
    for (; row + kSums * kRowsAtOnce <= rows; row += kSums * kRowsAtOnce) {
      for (std::size_t i = 0; i < kSums; ++i)
        add_rows<kRowsAtOnce>(start(row + i), kSums * columns, sums[i].data(), width);
    }
    for (; row < rows; ++row) add_rows<1>(start(row), 0, sums[row % kSums].data(), width);
    if (in_last_row > strip)
      add_rows<1>(start(row), 0, sums[row % kSums].data(),
                  std::min<std::size_t>(width, in_last_row - strip));
    for (std::uint32_t c = 0; c < width; c += kBaseColumns) {
      const Group group = group_at(sums, c);
      if (layout.is_thin())
        store(words, (strip + c) / kBaseColumns, thin_word(group));
      else
        bases[(strip + c) / kBaseColumns] =
            write_words(group, std::min(kBaseColumns, width - c),
                        words + (strip + c) / kWordColumns * sizeof(std::uint32_t));
    }
  }
}

void read_factors(const std::byte* body, const lean::Layout& layout, std::size_t tile, bool inverts,
                  float* __restrict factors) {
  const std::byte* const words = body + layout.scale_words_at(tile);
  const std::byte* const bases = body + layout.scale_bases_at(tile);
  const auto factor_of = [inverts](std::uint32_t exponent) HWY_ATTR {
    return std::bit_cast<float>((inverts ? lean::kExponentsOfOne - exponent : exponent) << 23);
  };
  const std::uint32_t columns = layout.columns;
  if (layout.is_thin()) {
    for (std::size_t first = 0; first < columns; first += kBaseColumns) {
      const auto word = load<std::uint32_t>(words, first / kBaseColumns);
      for (std::uint32_t c = 0; c < kBaseColumns; ++c)
        factors[first + c] = factor_of(lean::thin_exponent_in(word, c));
    }
    return;
  }
  for (std::size_t first = 0; first < columns; first += kWordColumns) {
    const auto word = load<std::uint32_t>(words, first / kWordColumns);
    const auto base = std::to_integer<std::uint32_t>(bases[first / kBaseColumns]);
#pragma GCC unroll 1
    for (std::uint32_t c = 0; c < kWordColumns; ++c)
      factors[first + c] = factor_of(lean::exponent_in(word, base, c));
  }
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(measure_columns);
HWY_EXPORT(read_factors);
}  // namespace

void measure_columns(std::span<const float> input, const lean::Layout& layout, std::size_t tile,
                     std::byte* body) {
  HWY_DYNAMIC_DISPATCH(measure_columns)(input, layout, tile, body);
}

void ColumnFactors::read(const std::byte* body, const lean::Layout& layout, std::size_t tile,
                         bool inverts) {
  const std::uint32_t columns = layout.columns;
  factors_.resize(std::max(factors_.size(), columns + lean::kBlock));
  HWY_DYNAMIC_DISPATCH(read_factors)(body, layout, tile, inverts, factors_.data());
  for (std::size_t i = 0; i < lean::kBlock; ++i) factors_[columns + i] = factors_[i];
}

}  // namespace tersum::compressors::kernels
#endif
