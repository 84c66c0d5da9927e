#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/philox.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

#include <Random123/philox.h>

#include <algorithm>
#include <bit>
#include <cstring>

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

// Groups [group, group + groups), four words each. One group per 64-bit lane, its words in the low
// halves. Two vectors go side by side, since each round waits for its products. So it may write up to
// 2 * Lanes - 1 groups more than asked for.
void draw_groups(const DrawStream& stream, std::uint64_t group, std::size_t groups,
                 std::uint64_t* HWY_RESTRICT out) {
  const D64 d;
  const std::size_t lanes = hn::Lanes(d);
  std::uint64_t keys[10][2];
  for (std::uint32_t i = 0; i < 10; ++i) {
    keys[i][0] = stream.key[0] + i * 0x9E3779B9u;
    keys[i][1] = stream.key[1] + i * 0xBB67AE85u;
  }
  const auto round = [&](const std::uint64_t* key, V64& c0, V64& c1, V64& c2, V64& c3) HWY_ATTR {
    const V64 p0 = wide_product(c0, hn::Set(d, 0xD2511F53u));
    const V64 p1 = wide_product(c2, hn::Set(d, 0xCD9E8D57u));
    c0 = hn::Xor(hn::ShiftRight<32>(p1), hn::Xor(c1, hn::Set(d, key[0])));
    c2 = hn::Xor(hn::ShiftRight<32>(p0), hn::Xor(c3, hn::Set(d, key[1])));
    c1 = p1;
    c3 = p0;
  };
  const auto pair = [&](V64 low, V64 high) HWY_ATTR {
    return hn::Or(hn::And(low, hn::Set(d, 0xffffffffu)), hn::ShiftLeft<32>(high));
  };
  for (std::size_t done = 0; done < groups; done += 2 * lanes) {
    V64 a0 = hn::Add(hn::Set(d, group + done), hn::Iota(d, 0)), b0 = hn::Add(a0, hn::Set(d, lanes));
    V64 a1 = hn::ShiftRight<32>(a0), b1 = hn::ShiftRight<32>(b0);
    V64 a2 = hn::Set(d, stream.rank), b2 = a2, a3 = hn::Set(d, stream.purpose), b3 = a3;
    for (const std::uint64_t* key : keys) {
      round(key, a0, a1, a2, a3);
      round(key, b0, b1, b2, b3);
    }
    hn::StoreInterleaved2(pair(a0, a1), pair(a2, a3), d, out + 2 * done);
    hn::StoreInterleaved2(pair(b0, b1), pair(b2, b3), d, out + 2 * (done + lanes));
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
constexpr std::size_t kDrawsPerGroup = 8;
constexpr std::size_t kGroupsAtOnce = 64;

std::uint32_t low_word(std::uint64_t value) noexcept {
  return static_cast<std::uint32_t>(value);
}
std::uint32_t high_word(std::uint64_t value) noexcept {
  return static_cast<std::uint32_t>(value >> 32);
}

std::array<std::uint32_t, 4> philox(std::array<std::uint32_t, 4> counter,
                                    std::array<std::uint32_t, 2> key) noexcept {
  const philox4x32_ctr_t c = {{counter[0], counter[1], counter[2], counter[3]}};
  const philox4x32_key_t k = {{key[0], key[1]}};
  const philox4x32_ctr_t r = philox4x32(c, k);
  return {r.v[0], r.v[1], r.v[2], r.v[3]};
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

std::array<std::uint32_t, 4> draw(const DrawStream& stream, std::uint64_t group) noexcept {
  return philox({low_word(group), high_word(group), stream.rank, stream.purpose}, stream.key);
}

void draw_16(const DrawStream& stream, std::uint64_t first, std::span<std::uint16_t> out) noexcept {
  alignas(64) std::uint64_t words[2 * kGroupsAtOnce];  // whole pairs of any vectors
  std::size_t done = 0;
  while (done < out.size()) {
    const std::uint64_t element = first + done;
    const std::size_t skip = element % kDrawsPerGroup;
    const std::size_t take = std::min(out.size() - done, kGroupsAtOnce * kDrawsPerGroup - skip);
    const std::size_t groups = (skip + take + kDrawsPerGroup - 1) / kDrawsPerGroup;
    HWY_DYNAMIC_DISPATCH(draw_groups)(stream, element / kDrawsPerGroup, groups, words);
    // Little-endian words are already the draws in order.
    std::memcpy(out.data() + done, reinterpret_cast<const std::byte*>(words) + 2 * skip, 2 * take);
    done += take;
  }
}

}  // namespace tersum::compressors
#endif  // HWY_ONCE
