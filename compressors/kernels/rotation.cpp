#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/rotation.cpp"
#include "compressors/kernels/rotation.hpp"

#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <limits>

#include "compressors/kernels/lean-inl.hpp"
#include "compressors/kernels/simd-inl.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {

using Floats = hn::CappedTag<float, 16>;
constexpr std::size_t kWidth = hn::MaxLanes(Floats());

/// The butterflies of kCount vectors that lie `distance` elements apart, all over the piece.
/// With kFirst also those inside each vector, which come first.
template <std::size_t kCount, bool kFirst>
HWY_INLINE void mix_at(float* x, std::size_t count, std::size_t distance) {
  const Floats d;
  for (std::size_t first = 0; first < count; first += kCount * distance) {
    for (float* at = x + first; at < x + first + distance; at += kWidth) {
      std::array<hn::Vec<Floats>, kCount> v;
#pragma GCC unroll 8
      for (std::size_t i = 0; i < kCount; ++i) {
        v[i] = hn::LoadU(d, at + i * distance);
        if constexpr (kFirst) v[i] = mix_lanes(d, v[i]);
      }
      mix_vectors<kCount>(v);
#pragma GCC unroll 8
      for (std::size_t i = 0; i < kCount; ++i) hn::StoreU(v[i], d, at + i * distance);
    }
  }
}

/// All butterflies of a piece, from the shortest distance up, three distances in each pass.
HWY_INLINE void mix_piece(float* x, std::size_t count) {
  std::size_t distance = 1;
  if (count >= 8 * kWidth) {
    mix_at<8, true>(x, count, kWidth);
    for (distance = 8 * kWidth; 8 * distance <= count; distance *= 8)
      mix_at<8, false>(x, count, distance);
    for (; distance < count; distance *= 2) mix_at<2, false>(x, count, distance);
  }
  for (; distance < count; distance *= 2) {
    for (std::size_t low = 0; low < count; ++low) {
      if ((low & distance) != 0) continue;
      const float a = x[low], b = x[low + distance];
      x[low] = a + b;
      x[low + distance] = a - b;
    }
  }
}

/// Flips the sign where the draw is odd.
template <class D>
HWY_INLINE hn::VFromD<D> flipped(D d, hn::VFromD<D> value, const std::uint16_t* draws) {
  const hn::RebindToUnsigned<D> du;
  const auto draw = hn::PromoteTo(du, hn::LoadU(hn::Rebind<std::uint16_t, D>(), draws));
  return hn::Xor(value, hn::BitCast(d, hn::ShiftLeft<31>(draw)));
}

void rotate_piece(const float* x, const std::uint16_t* draws, float* out, std::size_t count) {
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    hn::StoreU(flipped(d, hn::LoadU(d, x + i), draws + i), d, out + i);
  });
  mix_piece(out, count);
  const float factor = 1 / std::sqrt(static_cast<float>(count));
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    const auto value = hn::Mul(hn::Set(d, factor), hn::LoadU(d, out + i));
    const auto usual = hn::Set(d, std::numeric_limits<float>::quiet_NaN());
    hn::StoreU(hn::IfThenElse(hn::Eq(value, value), value, usual), d, out + i);
  });
}

void rotate_piece_back(float* x, const std::uint16_t* draws, std::size_t count) {
  mix_piece(x, count);
  const float factor = 1 / std::sqrt(static_cast<float>(count));
  for_each_vector(count, [=](auto d, std::size_t i) HWY_ATTR {
    hn::StoreU(flipped(d, hn::Mul(hn::Set(d, factor), hn::LoadU(d, x + i)), draws + i), d, x + i);
  });
}

/// Calls op(d, i) for whole vectors of doubles, and then for single ones.
template <class Op>
HWY_INLINE void for_each_double(std::size_t count, const Op& op) {
  const hn::CappedTag<double, 8> d;
  std::size_t i = 0;
  for (; i + hn::Lanes(d) <= count; i += hn::Lanes(d)) op(d, i);
  for (; i < count; ++i) op(hn::CappedTag<double, 1>(), i);
}

/// `cells` has for each whole number the point below it, the distance to the next, and the code,
/// in a byte each.
void round_in_cells(const float* x, double limit, int steps, const std::int32_t* cells,
                    const std::uint16_t* draws, std::int8_t* codes, std::int32_t* chosen,
                    std::size_t count) {
  for_each_double(count, [=](auto d, std::size_t i) HWY_ATTR {
    using D = decltype(d);
    const hn::Rebind<std::int32_t, D> di;
    const hn::Rebind<float, D> df;
    const auto one = hn::Set(d, 1.0);
    const auto share = hn::Div(hn::PromoteTo(d, hn::LoadU(df, x + i)), hn::Set(d, limit));
    auto place = hn::Mul(hn::Add(share, one), hn::Set(d, steps / 2.0));
    place = hn::Min(hn::IfThenElseZero(hn::Gt(place, hn::Zero(d)), place), hn::Set(d, steps * 1.0));
    const auto cell = hn::GatherIndex(di, cells, hn::DemoteTo(di, place));
    const auto from = hn::And(cell, hn::Set(di, 255));
    const auto width = hn::And(hn::ShiftRight<8>(cell), hn::Set(di, 255));
    const auto part = hn::Div(hn::Sub(place, hn::PromoteTo(d, from)), hn::PromoteTo(d, width));
    const auto goes_up = hn::Lt(hn::PromoteTo(d, part_of(df, draws + i)), part);
    const auto up = hn::DemoteTo(di, hn::IfThenElseZero(goes_up, one));
    const hn::Rebind<std::int8_t, D> d8;
    hn::StoreU(hn::DemoteTo(d8, hn::Add(hn::ShiftRight<16>(cell), up)), d8, codes + i);
    hn::StoreU(hn::Add(from, hn::And(width, hn::Neg(up))), di, chosen + i);
  });
}

void values_of_sums(const std::int32_t* sums, double limit, int steps, int ranks, float* out,
                    std::size_t count) {
  for_each_double(count, [=](auto d, std::size_t i) HWY_ATTR {
    const hn::Rebind<float, decltype(d)> df;
    const auto sum = hn::PromoteTo(d, hn::LoadU(hn::Rebind<std::int32_t, decltype(d)>(), sums + i));
    const auto share = hn::Div(hn::Add(sum, sum), hn::Set(d, steps * 1.0));
    const auto value = hn::Mul(hn::Set(d, limit), hn::Sub(share, hn::Set(d, ranks * 1.0)));
    hn::StoreU(hn::DemoteTo(df, value), df, out + i);
  });
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors {
namespace {

HWY_EXPORT(rotate_piece);
HWY_EXPORT(rotate_piece_back);
HWY_EXPORT(round_in_cells);
HWY_EXPORT(values_of_sums);

/// Calls turn(first, count, draws) for each piece of `all` elements.
template <class Turn>
void for_each_piece(const kernels::Rotation& rotation, std::size_t all, const Turn& turn) {
  alignas(64) std::array<std::uint16_t, kernels::Rotation::kLargestPiece> draws;
  for (std::size_t first = 0, count = 0; first < all; first += count) {
    count = std::min(rotation.piece, std::bit_floor(all - first));
    draw_16(rotation.signs, rotation.first_draw + first, std::span(draws).first(count));
    turn(first, count, draws.data());
  }
}

}  // namespace

void kernels::rotate(const Rotation& rotation, std::span<const float> x, float* out) {
  for_each_piece(rotation, x.size(), [&](std::size_t first, std::size_t count, const auto* draws) {
    HWY_DYNAMIC_DISPATCH(rotate_piece)(&x[first], draws, out + first, count);
  });
}

void kernels::rotate_back(const Rotation& rotation, std::span<float> x) {
  for_each_piece(rotation, x.size(), [&](std::size_t first, std::size_t count, const auto* draws) {
    HWY_DYNAMIC_DISPATCH(rotate_piece_back)(&x[first], draws, count);
  });
}

void kernels::round_to_points(std::span<const float> x, double limit,
                              std::span<const std::int16_t> points, const std::uint16_t* draws,
                              std::int8_t* codes, std::int32_t* chosen) {
  std::array<std::int32_t, 32> cells{};
  for (std::size_t code = 0; code + 1 < points.size(); ++code) {
    const int from = points[code], to = points[code + 1];
    std::fill(cells.begin() + from, cells.begin() + to + 1,
              from | (to - from) << 8 | static_cast<int>(code) << 16);
  }
  HWY_DYNAMIC_DISPATCH(round_in_cells)
  (x.data(), limit, points.back(), cells.data(), draws, codes, chosen, x.size());
}

void kernels::values_of_points(std::span<const std::int32_t> sums, double limit, int steps,
                               int ranks, float* out) {
  HWY_DYNAMIC_DISPATCH(values_of_sums)(sums.data(), limit, steps, ranks, out, sums.size());
}

}  // namespace tersum::compressors
#endif  // HWY_ONCE
