#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/philox.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <algorithm>
#include <bit>
#include <cstring>

#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/philox.hpp"

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

using D64 = hn::ScalableTag<std::uint64_t>;
using V64 = hn::Vec<D64>;

// One product of a Philox round: 32 x 32 -> 64 bits in every lane.
HWY_INLINE V64 wide_product(V64 a, V64 multiplier) {
#if HWY_TARGET == HWY_SCALAR
  return hn::Set(D64(), (hn::GetLane(a) & 0xffffffffu) * hn::GetLane(multiplier));
#else
  const hn::Repartition<std::uint32_t, D64> d32;
  return hn::MulEven(hn::BitCast(d32, a), hn::BitCast(d32, multiplier));
#endif
}

// The high word of every lane in its low one. The rest is of no account.
HWY_INLINE V64 high_words(V64 a) {
#if HWY_TARGET == HWY_SCALAR
  return hn::ShiftRight<32>(a);
#else  // a shift would wait for the unit that multiplies
  return hn::BitCast(D64(), hn::Shuffle2301(hn::BitCast(hn::Repartition<std::uint32_t, D64>(), a)));
#endif
}

// One group per 64-bit lane, its words in the low halves.
struct Groups {
  V64 c0, c1, c2, c3;

  HWY_INLINE void round(const std::uint64_t* key) {
    const D64 d;
    const V64 p0 = wide_product(c0, hn::Set(d, kPhiloxFactor0));
    const V64 p1 = wide_product(c2, hn::Set(d, kPhiloxFactor1));
    c0 = hn::Xor(high_words(p1), hn::Xor(c1, hn::Set(d, key[0])));
    c2 = hn::Xor(high_words(p0), hn::Xor(c3, hn::Set(d, key[1])));
    c1 = p1;
    c3 = p0;
  }

  // First the groups of the even lanes, then those of the odd ones.
  HWY_INLINE void store(std::uint16_t* out) const {
    const D64 d;
    const auto pair = [&](V64 low, V64 high) HWY_ATTR {
      return hn::Or(hn::And(low, hn::Set(d, 0xffffffffu)), hn::ShiftLeft<32>(high));
    };
    const V64 first = pair(c0, c1), second = pair(c2, c3);
#if HWY_TARGET == HWY_SCALAR
    const std::uint64_t words[] = {hn::GetLane(first), hn::GetLane(second)};
    std::memcpy(out, words, sizeof words);
#else
    const hn::Repartition<std::uint16_t, D64> d16;
    hn::StoreU(hn::BitCast(d16, hn::InterleaveLower(d, first, second)), d16, out);
    hn::StoreU(hn::BitCast(d16, hn::InterleaveUpper(d, first, second)), d16, out + hn::Lanes(d16));
#endif
  }
};

// The draws of groups [group, group + groups), whose numbers have the same high word. Whole batches.
void draw_groups(const DrawStream& stream, std::uint64_t group, std::size_t groups,
                 std::uint16_t* HWY_RESTRICT out, const kernels::Ahead& fetch) {
  const D64 d;
  const std::size_t lanes = hn::Lanes(d);
  // Each round waits for its products. Meanwhile other vectors go on, as many as there are registers for.
  constexpr std::size_t kVectors = HWY_TARGET <= HWY_AVX3 && HWY_ARCH_X86 ? 4 : 2;
  std::uint64_t keys[10][2];
  for (std::uint32_t i = 0; i < 10; ++i) {
    keys[i][0] = stream.key[0] + i * kPhiloxStep0;
    keys[i][1] = stream.key[1] + i * kPhiloxStep1;
  }
  HWY_ALIGN std::uint64_t order[HWY_MAX_BYTES / 8];
  for (std::size_t lane = 0; lane < lanes; ++lane) order[lane] = lane / 2 + lane % 2 * (lanes / 2);
  V64 next = hn::Add(hn::Set(d, group), hn::Load(d, order));
  const V64 high = hn::Set(d, group >> 32), rank = hn::Set(d, stream.rank);
  const V64 purpose = hn::Set(d, stream.purpose);
  const kernels::Ahead ahead = fetch;
  for (std::size_t done = 0; done < groups; done += kVectors * lanes) {
    Groups all[kVectors];
    for (Groups& some : all) {
      some = {next, high, rank, purpose};
      next = hn::Add(next, hn::Set(d, lanes));
    }
    const std::size_t lines = kVectors * lanes * kDrawsPerGroup / 16;
#pragma GCC unroll 10
    for (std::size_t round = 0; round < 10; ++round) {
      for (Groups& some : all) some.round(keys[round]);
      for (std::size_t line = round * lines / 10; line < (round + 1) * lines / 10; ++line)
        ahead.fetch(kDrawsPerGroup * done + 16 * line);
    }
    for (std::size_t i = 0; i < kVectors; ++i)
      all[i].store(out + kDrawsPerGroup * (done + i * lanes));
  }
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors {
namespace {

HWY_EXPORT(draw_groups);

static_assert(std::endian::native == std::endian::little);

std::uint32_t low_word(std::uint64_t value) noexcept {
  return static_cast<std::uint32_t>(value);
}
std::uint32_t high_word(std::uint64_t value) noexcept {
  return static_cast<std::uint32_t>(value >> 32);
}

}  // namespace

DrawStream draw_stream(const SliceContext& context, Purpose purpose) noexcept {
  const auto words = philox({low_word(context.key), high_word(context.key), low_word(context.step),
                             high_word(context.step)},
                            {low_word(context.seed), high_word(context.seed)});
  return {
      {words[0], words[1]},
      purpose == Purpose::IndexSet || purpose == Purpose::Rotation || purpose == Purpose::Factors
          ? 0u
          : context.rank,
      static_cast<std::uint32_t>(purpose)};
}

void draw_16(const DrawStream& stream, std::uint64_t first, std::span<std::uint16_t> out) noexcept {
  draw_16(stream, first, out, {});
}

void draw_16(const DrawStream& stream, std::uint64_t first, std::span<std::uint16_t> out,
             const kernels::Ahead& ahead) noexcept {
  constexpr std::size_t kGroups = 32, kBatch = kGroups * kDrawsPerGroup;  // for any vectors
  for (std::size_t done = 0, take = 0; done < out.size(); done += take) {
    const std::uint64_t group = (first + done) / kDrawsPerGroup;
    const std::size_t skip = (first + done) % kDrawsPerGroup;
    const std::uint64_t alike = (std::uint64_t{1} << 32) - low_word(group);  // in the high word
    take = std::min<std::uint64_t>(out.size() - done, alike * kDrawsPerGroup - skip);
    if (skip == 0 && take >= kBatch) {
      take -= take % kBatch;
      HWY_DYNAMIC_DISPATCH(draw_groups)
      (stream, group, take / kDrawsPerGroup, &out[done], ahead.from(done));
    } else {
      alignas(64) std::uint16_t batch[kBatch];
      HWY_DYNAMIC_DISPATCH(draw_groups)(stream, group, kGroups, batch, ahead.from(done));
      take = std::min(take, kBatch - skip);
      std::copy_n(batch + skip, take, &out[done]);
    }
  }
}

}  // namespace tersum::compressors
#endif  // HWY_ONCE
