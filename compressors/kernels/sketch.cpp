#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/sketch.cpp"
#include "compressors/kernels/sketch.hpp"

#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <bit>

#include "compressors/wire/hash.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors::HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

/// The compiler vectorises this loop, for each instruction set.
void hash_run(std::uint32_t column_key, std::uint32_t sign_key, std::uint32_t columns,
              std::uint32_t first, kernels::SketchPlaces& places) {
  for (std::uint32_t i = 0; i < kernels::kSketchRun; ++i) {
    const std::uint32_t hash = mix_bits((first + i) ^ column_key);
    places.columns[i] = static_cast<std::uint32_t>(std::uint64_t{hash} * columns >> 32);
    places.signs[i] =
        std::bit_cast<float>(std::bit_cast<std::uint32_t>(1.0f) | mix_bits(hash ^ sign_key) << 31);
  }
}

/// An odd-even transposition sort, which has no branch that depends on the values.
void sort_runs(kernels::SketchValues* rows, std::size_t count) {
  const hn::CappedTag<float, 16> d;
  const hn::RebindToSigned<decltype(d)> di;
  for (std::size_t pass = 0; pass < count; ++pass) {
    for (std::size_t row = pass % 2; row + 1 < count; row += 2) {
      for (std::size_t i = 0; i < kernels::kSketchRun; i += hn::Lanes(d)) {
        const auto a = hn::LoadU(d, &rows[row][i]), b = hn::LoadU(d, &rows[row + 1][i]);
        const auto order = [&](auto value) HWY_ATTR {
          const auto bits = hn::BitCast(di, value);
          return hn::Xor(bits, hn::And(hn::ShiftRight<31>(bits), hn::Set(di, 0x7fffffff)));
        };
        const auto swaps = hn::RebindMask(d, hn::Lt(order(b), order(a)));
        hn::StoreU(hn::IfThenElse(swaps, b, a), d, &rows[row][i]);
        hn::StoreU(hn::IfThenElse(swaps, a, b), d, &rows[row + 1][i]);
      }
    }
  }
}

}  // namespace tersum::compressors::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors {
namespace {

HWY_EXPORT(hash_run);
HWY_EXPORT(sort_runs);

}  // namespace

void kernels::find_places(const std::uint32_t* keys, std::uint32_t columns, std::uint32_t first,
                          SketchPlaces& places) {
  HWY_DYNAMIC_DISPATCH(hash_run)(keys[0], keys[1], columns, first, places);
}

void kernels::sort_rows(SketchValues* rows, std::size_t count) {
  HWY_DYNAMIC_DISPATCH(sort_runs)(rows, count);
}

}  // namespace tersum::compressors
#endif  // HWY_ONCE
