#include "compressors/kernels/tiles.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/tiles.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

// Four vectors side by side, since each sum waits for the one before.
void multiply_tiles(const float* a, std::size_t rows, std::span<const std::uint8_t> inner,
                    const float* b, float* out) {
  constexpr std::size_t kSide = kernels::kTileSide;
  const hn::CappedTag<float, kSide / 4> d;
  const std::size_t lanes = hn::Lanes(d);
  for (std::size_t c = 0; c < kSide; c += 4 * lanes) {
    for (std::size_t r = 0; r < rows; ++r) {
      auto first = hn::Zero(d), second = first, third = first, fourth = first;
      for (const std::size_t j : inner) {
        const auto weight = hn::Set(d, a[r * kSide + j]);
        const float* const row = b + j * kSide + c;
        first = hn::Add(first, hn::Mul(weight, hn::LoadU(d, row)));
        second = hn::Add(second, hn::Mul(weight, hn::LoadU(d, row + lanes)));
        third = hn::Add(third, hn::Mul(weight, hn::LoadU(d, row + 2 * lanes)));
        fourth = hn::Add(fourth, hn::Mul(weight, hn::LoadU(d, row + 3 * lanes)));
      }
      float* const to = out + r * kSide + c;
      hn::StoreU(first, d, to);
      hn::StoreU(second, d, to + lanes);
      hn::StoreU(third, d, to + 2 * lanes);
      hn::StoreU(fourth, d, to + 3 * lanes);
    }
  }
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(multiply_tiles);
}  // namespace

void multiply_tiles(const float* a, std::size_t rows, std::span<const std::uint8_t> inner,
                    const float* b, float* out) {
  HWY_DYNAMIC_DISPATCH(multiply_tiles)(a, rows, inner, b, out);
}

}  // namespace tersum::compressors::kernels
#endif
