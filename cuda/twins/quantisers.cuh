// Twins of compressors/methods/quantisers, whose files state operators and layouts. A body is scales,
// then codes. A rule says what these are; Quantiser makes the passes.
#pragma once

#include <bit>
#include <cfloat>

#include "compressors/kernels/small_floats.hpp"
#include "compressors/wire/block_scales.hpp"
#include "compressors/wire/wire_ids.hpp"
#include "cuda/twins/numbers.cuh"

namespace tersum::gpu::twins {

// ---- what a code means; it is 0 where the scale is 0 or NaN ----

/// Whole numbers from -levels to levels, in two's complement.
struct Levels {
  unsigned bits;
  float levels;
  bool stochastic;

  TERSUM_PASS std::uint32_t code(float x, float scale, Draws& draws, std::size_t i) const {
    if (!(scale > 0)) return 0;
    const float y = x / scale * levels;
    return static_cast<std::uint32_t>(
        static_cast<int>(stochastic ? floorf(y + draws.part(i)) : rintf(y)));
  }
  TERSUM_PASS float value(std::uint32_t code, float scale) const {
    const int half = 1 << (bits - 1);
    return static_cast<float>((static_cast<int>(code) ^ half) - half) * (1 / levels) * scale;
  }
};

/// Small floating-point numbers, of which `top` stands for the scale.
struct Floats {
  compressors::SmallFloat format;
  float top;
  bool stochastic;

  TERSUM_PASS std::uint32_t code(float x, float scale, Draws& draws, std::size_t i) const {
    if (!(scale > 0)) return 0;
    const float size = fminf(fabsf(x) / scale * top, format.largest);
    const int exponent =
        clamped(static_cast<int>(bits_of(size) >> 23) - 127, format.min_exponent, 127);
    const float units = size * power(format.mantissa_bits - exponent);
    const int code = static_cast<int>(stochastic ? floorf(units + draws.part(i)) : rintf(units)) +
                     ((exponent - format.min_exponent) << format.mantissa_bits);
    return code == 0 ? 0 : static_cast<std::uint32_t>(code) | sign_of(x) << (format.bits - 1);
  }
  TERSUM_PASS float value(std::uint32_t code, float scale) const {
    const int size = static_cast<int>(code) & ((1 << (format.bits - 1)) - 1);
    const int steps = clamped((size >> format.mantissa_bits) - 1, 0, 127);
    const float number = static_cast<float>(size - (steps << format.mantissa_bits)) *
                         power(steps + format.min_exponent - format.mantissa_bits);
    return flipped(number, code >> (format.bits - 1)) * (1 / top) * scale;
  }
  TERSUM_PASS static float power(int exponent) {
    return float_of(static_cast<std::uint32_t>(exponent + 127) << 23);
  }
};

// ---- rules ----

/// One block of a body of `count` elements.
struct Block {
  std::size_t count, index;
  const float* x;
  std::size_t size;
};

TERSUM_PASS inline float* floats_at(Byte* body) {
  return reinterpret_cast<float*>(body);
}
TERSUM_PASS inline const float* floats_at(const Byte* body) {
  return reinterpret_cast<const float*>(body);
}
TERSUM_PASS inline bool is_scale(float scale) {
  return sign_of(scale) == 0 && bits_of(scale) != kInfinity;
}

/// An fp32 scale for each block.
struct FloatScales {
  std::size_t block;

  constexpr std::size_t scale_bytes(std::size_t count) const {
    return groups_of(count, block) * sizeof(float);
  }
  TERSUM_PASS float scale_at(const Byte* body, std::size_t i) const {
    return floats_at(body)[i / block];
  }
  TERSUM_PASS bool is_valid(const Byte* body, std::size_t, std::size_t i) const {
    return is_scale(scale_at(body, i));
  }
};

/// qint, fp8, qsgd, ecq, nuqsgd, 3lc: the scale is the largest magnitude times `factor`, or the norm.
template <class Codes>
struct Scaled : FloatScales {
  Codes codes;
  bool euclidean = false;
  float factor = 1;

  TERSUM_PASS void measure(Warp warp, const Block& b, Draws, Byte* body) const {
    const std::uint32_t largest = largest_magnitude(warp, b.x, b.size);
    float scale = factor * float_of(largest);
    if (euclidean) {  // as norm_of()
      const float unit = float_of(compressors::normalising_bits(largest));
      scale = sqrtf(warp.sum(b.size,
                             [&](std::size_t i) { return (b.x[i] * unit) * (b.x[i] * unit); })) /
              unit;
    }
    scale = largest < kInfinity ? clamped(scale, float_of(largest), FLT_MAX) : float_of(kNan);
    warp.once([&] { floats_at(body)[b.index] = scale; });
  }
  TERSUM_PASS std::uint32_t code(const Byte* body, std::size_t, std::size_t i, float x,
                                 Draws& draws) const {
    return codes.code(x, scale_at(body, i), draws, i);
  }
  TERSUM_PASS float value(const Byte* body, std::size_t, std::size_t i, std::uint32_t code) const {
    return codes.value(code, scale_at(body, i));
  }
};

struct Sign : FloatScales {
  TERSUM_PASS void measure(Warp warp, const Block& b, Draws, Byte* body) const {
    const float mean =
        warp.sum(b.size, [&](std::size_t i) { return fabsf(b.x[i]); }) / static_cast<float>(b.size);
    warp.once([&] { floats_at(body)[b.index] = is_finite(mean) ? mean : float_of(kNan); });
  }
  TERSUM_PASS std::uint32_t code(const Byte* body, std::size_t, std::size_t i, float x,
                                 Draws&) const {
    return is_finite(scale_at(body, i)) ? sign_of(x) : 0;
  }
  TERSUM_PASS float value(const Byte* body, std::size_t, std::size_t i, std::uint32_t code) const {
    return flipped(scale_at(body, i), code);
  }
};

struct OneBit {
  std::size_t block;

  constexpr std::size_t scale_bytes(std::size_t count) const {
    return groups_of(count, block) * 2 * sizeof(float);
  }
  TERSUM_PASS static float mean(Warp warp, const Block& b, std::uint32_t sign) {
    const int members =
        warp.sum(b.size, [&](std::size_t i) { return int{sign_of(b.x[i]) == sign}; });
    float sum = 0;
    for (std::size_t run = 0; run < groups_of(b.size, compressors::kChunk); ++run) {
      const float* const x = b.x + run * compressors::kChunk;
      sum += warp.sum(size_of_group(run, b.size, compressors::kChunk),
                      [&](std::size_t i) { return sign_of(x[i]) == sign ? fabsf(x[i]) : 0.0f; });
    }
    return members == 0 ? 0 : sum / static_cast<float>(members);
  }
  TERSUM_PASS void measure(Warp warp, const Block& b, Draws, Byte* body) const {
    const float others = mean(warp, b, 0), negative = 0.0f - mean(warp, b, 1);
    const bool finite = is_finite(others) && is_finite(negative);
    warp.once([&] {
      floats_at(body)[2 * b.index] = finite ? others : float_of(kNan);
      floats_at(body)[2 * b.index + 1] = finite ? negative : float_of(kNan);
    });
  }
  TERSUM_PASS std::uint32_t code(const Byte*, std::size_t, std::size_t, float x, Draws&) const {
    return sign_of(x);
  }
  TERSUM_PASS float value(const Byte* body, std::size_t, std::size_t i, std::uint32_t code) const {
    return floats_at(body)[i / block * 2 + code];
  }
  TERSUM_PASS bool is_valid(const Byte* body, std::size_t count, std::size_t i) const {
    const float others = value(body, count, i, 0), negative = value(body, count, i, 1);
    return !(others < 0 || negative > 0 || others > FLT_MAX || negative < -FLT_MAX);
  }
};

struct TwoBit {
  std::size_t block;

  constexpr std::size_t scale_bytes(std::size_t count) const { return 2 * groups_of(count, block); }
  TERSUM_PASS std::uint32_t stored_at(const Byte* body, std::size_t i) const {
    return reinterpret_cast<const std::uint16_t*>(body)[i / block];
  }
  TERSUM_PASS void measure(Warp warp, const Block& b, Draws, Byte* body) const {
    const std::uint32_t largest = largest_magnitude(warp, b.x, b.size);
    const float factor = float_of(compressors::normalising_bits(largest));
    const auto size = [&](std::size_t i) { return fabsf(b.x[i]) * factor; };
    const float squares = warp.sum(b.size, [&](std::size_t i) { return size(i) * size(i); });
    const float border = sqrtf(squares / static_cast<float>(b.size));
    const auto level = [&](std::size_t i) { return size(i) > border ? 3.0f : 1.0f; };
    const float with_size = warp.sum(b.size, [&](std::size_t i) { return level(i) * size(i); });
    const float fit =
        with_size / warp.sum(b.size, [&](std::size_t i) { return level(i) * level(i); });
    const std::uint32_t unit =
        largest < kInfinity ? compressors::two_bit_unit(bits_of(fit / factor)) : kNan;
    warp.once([&] {
      reinterpret_cast<std::uint16_t*>(body)[b.index] = static_cast<std::uint16_t>(unit >> 16);
    });
  }
  TERSUM_PASS std::uint32_t code(const Byte* body, std::size_t, std::size_t i, float x,
                                 Draws&) const {
    const float unit = float_of(stored_at(body, i) << 16);
    return unit > 0 ? std::uint32_t{fabsf(x) > 2 * unit} ^ 3 * sign_of(x) : 0;
  }
  TERSUM_PASS float value(const Byte* body, std::size_t, std::size_t i, std::uint32_t code) const {
    return static_cast<float>(2 * (static_cast<int>(code) ^ 2) - 3) *
           float_of(stored_at(body, i) << 16);
  }
  TERSUM_PASS bool is_valid(const Byte* body, std::size_t, std::size_t i) const {
    return compressors::is_two_bit_unit(stored_at(body, i));
  }
};

struct Microscaling {
  static constexpr std::size_t block = compressors::kMxBlock;
  Floats codes;

  constexpr std::size_t scale_bytes(std::size_t count) const { return groups_of(count, block); }
  TERSUM_PASS static float scale_at(const Byte* body, std::size_t i) {
    const std::uint32_t exponent = body[i / block];
    return float_of(exponent == 255 ? kNan : exponent << 23);
  }
  TERSUM_PASS void measure(Warp warp, const Block& b, Draws, Byte* body) const {
    const std::uint32_t largest = largest_magnitude(warp, b.x, b.size),
                        top = bits_of(codes.format.largest) >> 23;
    const std::uint32_t exponent = clamped((largest >> 23) + 127, top + 1, ~0u) - top;
    warp.once([&] {
      body[b.index] = static_cast<Byte>(largest == 0 ? 0 : largest < kInfinity ? exponent : 255);
    });
  }
  TERSUM_PASS std::uint32_t code(const Byte* body, std::size_t, std::size_t i, float x,
                                 Draws& draws) const {
    return codes.code(x, scale_at(body, i), draws, i);
  }
  TERSUM_PASS float value(const Byte* body, std::size_t, std::size_t i, std::uint32_t code) const {
    return codes.value(code, scale_at(body, i));
  }
  TERSUM_PASS bool is_valid(const Byte*, std::size_t, std::size_t) const { return true; }
};

struct NvFp4 {
  static constexpr std::size_t block = 4096, kSmall = 16;
  Floats codes;
  Floats scales{compressors::kE4M3, compressors::kE4M3.largest, false};

  /// Where the 8-bit scale of element i is.
  static constexpr std::size_t place(std::size_t count, std::size_t i) {
    return groups_of(count, block) * sizeof(float) + i / kSmall;
  }
  constexpr std::size_t scale_bytes(std::size_t count) const {
    return place(count, count + kSmall - 1);
  }
  TERSUM_PASS float scale_at(const Byte* body, std::size_t count, std::size_t i) const {
    return scales.value(body[place(count, i)], floats_at(body)[i / block]);
  }
  TERSUM_PASS void measure(Warp warp, const Block& b, Draws draws, Byte* body) const {
    const std::uint32_t magnitude = largest_magnitude(warp, b.x, b.size);
    const float largest = float_of(magnitude < kInfinity ? magnitude : kNan);
    warp.once([&] { floats_at(body)[b.index] = largest; });
    warp.each(groups_of(b.size, kSmall), [&](std::size_t small) {
      float top = 0;
      for (std::size_t j = 0; j < size_of_group(small, b.size, kSmall); ++j)
        top = fmaxf(top, fabsf(b.x[small * kSmall + j]));
      std::uint32_t scale = scales.code(top, largest, draws, 0);
      if (codes.stochastic && scales.value(scale, largest) < top) ++scale;
      body[place(b.count, b.index * block) + small] = static_cast<Byte>(scale);
    });
  }
  TERSUM_PASS std::uint32_t code(const Byte* body, std::size_t count, std::size_t i, float x,
                                 Draws& draws) const {
    return codes.code(x, scale_at(body, count, i), draws, i);
  }
  TERSUM_PASS float value(const Byte* body, std::size_t count, std::size_t i,
                          std::uint32_t code) const {
    return codes.value(code, scale_at(body, count, i));
  }
  TERSUM_PASS bool is_valid(const Byte* body, std::size_t count, std::size_t i) const {
    return is_scale(floats_at(body)[i / block]) && body[place(count, i)] <= 0x7e;
  }
};

/// Each element has a scale of its own, its exponent; the code is its sign.
struct Natural {
  static constexpr std::size_t block = 8 * kLanes;

  constexpr std::size_t scale_bytes(std::size_t count) const { return count; }
  TERSUM_PASS void measure(Warp warp, const Block& b, Draws draws, Byte* body) const {
    const Packed exponents{b.size, 8};
    warp.each(exponents.groups(), [&](std::size_t group) {
      exponents.write(body + b.index * block, group, [&](std::size_t i) {
        return (clamped(magnitude_of(b.x[i]), 0u, kInfinity) + (draws(b.index * block + i) << 7) +
                64) >>
               23;
      });
    });
  }
  TERSUM_PASS std::uint32_t code(const Byte*, std::size_t, std::size_t, float x, Draws&) const {
    return sign_of(x);
  }
  TERSUM_PASS float value(const Byte* body, std::size_t, std::size_t i, std::uint32_t code) const {
    return flipped(float_of(std::uint32_t{body[i]} << 23), code);
  }
  TERSUM_PASS bool is_valid(const Byte*, std::size_t, std::size_t) const { return true; }
};

/// As Packed, for 3lc: five of the codes -1, 0 and 1 are the digits of a byte.
struct Ternary {
  std::size_t count;
  unsigned bits;

  constexpr std::size_t groups() const { return groups_of(count, 5); }
  constexpr std::size_t bytes() const { return groups(); }
  template <class Code>
  TERSUM_PASS void write(Byte* codes, std::size_t group, Code code) const {
    std::uint32_t byte = 0;
    for (std::size_t i = 5 * group; i < 5 * group + 5; ++i)
      byte = 3 * byte + (i < count ? code(i) + 1 : 1);
    codes[group] = static_cast<Byte>(byte);
  }
  TERSUM_PASS std::uint32_t at(const Byte* codes, std::size_t i) const {
    std::uint32_t byte = codes[i / 5];
    for (std::size_t j = i % 5; j < 4; ++j) byte /= 3;
    return (byte % 3 - 1) & 3;
  }
  TERSUM_PASS bool is_valid(const Byte* codes, std::size_t group) const {
    for (std::size_t i = count; i < 5 * group + 5; ++i)
      if (at(codes, i) != 0) return false;
    return codes[group] < 243;
  }
};

// ---- passes ----

template <class Rule, class Packing>
class Quantiser final : public Coder {
 public:
  Quantiser(std::uint16_t wire_id, unsigned flags, unsigned bits, Rule rule)
      : Coder(wire_id, flags), rule_(rule), bits_(bits) {}

  std::size_t body_bytes(std::size_t count) const override {
    return rule_.scale_bytes(count) + Packing{count, bits_}.bytes();
  }

  void encode_body(const Call& call, const float* input, Byte* body) const override {
    const Rule rule = rule_;
    const Packing packing{call.count, bits_};
    const Draws draws(call.context, Purpose::Rounding);
    Byte* const codes = body + rule.scale_bytes(call.count);
    for_each_by_warp(call.stream, groups_of(call.count, rule.block),
                     [=] TERSUM_PASS(std::size_t b) {
                       rule.measure(Warp{},
                                    {packing.count, b, input + b * rule.block,
                                     size_of_group(b, packing.count, rule.block)},
                                    draws, body);
                     });
    for_each(call.stream, packing.groups(), [=] TERSUM_PASS(std::size_t group) {
      Draws own = draws;
      packing.write(codes, group, [&](std::size_t i) {
        return rule.code(body, packing.count, i, input[i], own);
      });
    });
  }

  void check_body(const Call& call, const Byte* body, std::uint32_t* fault) const override {
    const Rule rule = rule_;
    const Packing packing{call.count, bits_};
    const Byte* const codes = body + rule.scale_bytes(call.count);
    for_each(call.stream, packing.groups(), [=] TERSUM_PASS(std::size_t group) {
      const std::size_t i =
          NvFp4::kSmall * group;  // no fewer elements share a scale that can be wrong
      if (i < packing.count && !rule.is_valid(body, packing.count, i)) *fault = kScale;
      if (!packing.is_valid(codes, group)) *fault = kPadding;
    });
  }

  void decode_body(const Call& call, const Byte* body, const Target& target) const override {
    const Rule rule = rule_;
    const Packing packing{call.count, bits_};
    const Byte* const codes = body + rule.scale_bytes(call.count);
    for_each(call.stream, call.count, [=] TERSUM_PASS(std::size_t i) {
      if (!is_stopped(target))
        put(target, i, rule.value(body, packing.count, i, packing.at(codes, i)));
    });
  }

 private:
  Rule rule_;
  unsigned bits_;
};

template <class Packing = Packed, class Rule>
std::unique_ptr<Coder> quantiser(std::uint16_t wire_id, unsigned flags, unsigned bits, Rule rule) {
  return std::make_unique<Quantiser<Rule, Packing>>(wire_id, flags, bits, rule);
}

/// Null if the recipe's method is no quantiser.
inline std::unique_ptr<Coder> make_quantiser(const Recipe& recipe) {
  namespace id = compressors::wire_id;
  using compressors::kE2M1;
  const CompressorTraits& traits = recipe.method->traits();
  const FloatScales blocks{traits.block_count};
  const unsigned bits = recipe.bits;
  const bool stochastic = traits.randomised, wide = recipe.wide_range;
  const compressors::SmallFloat byte = wide ? compressors::kE5M2 : compressors::kE4M3;
  switch (const std::uint16_t method = traits.wire_id) {
    case id::kSign:
      return quantiser(method, 0, 1, Sign{blocks});
    case id::kOneBit:
      return quantiser(method, 0, 1, OneBit{blocks.block});
    case id::kTwoBit:
      return quantiser(method, 0, 2, TwoBit{blocks.block});
    case id::kNatural:
      return quantiser(method, 0, 1, Natural{});
    case id::kFp8:
      return quantiser(method, wide, 8, Scaled<Floats>{blocks, {byte, byte.largest, false}});
    case id::kMxFp8:
      return quantiser(method, wide, 8, Microscaling{{byte, 1, false}});
    case id::kMxFp4:
      return quantiser(method, 0, 4, Microscaling{{kE2M1, 1, false}});
    case id::kNvFp4:
      return quantiser(method, 0, 4, NvFp4{{kE2M1, kE2M1.largest, stochastic}});
    case id::kQInt: {
      const Levels levels{bits, static_cast<float>((1 << (bits - 1)) - 1), stochastic};
      return quantiser(method, bits, bits, Scaled<Levels>{blocks, levels});
    }
    case id::kNuqsgd: {
      const Floats powers{{static_cast<int>(bits), 0, 2 - (1 << (bits - 1)), 1}, 1, true};
      return quantiser(method, bits, bits, Scaled<Floats>{blocks, powers, true});
    }
    case id::kQsgd:
    case id::kEcq: {
      const unsigned top = recipe.levels;
      const Levels levels{static_cast<unsigned>(std::bit_width(2 * top)), static_cast<float>(top),
                          true};
      return quantiser(method, top, levels.bits, Scaled<Levels>{blocks, levels, recipe.euclidean});
    }
    case id::kThreeLc:
      return quantiser<Ternary>(method, 0, 2,
                                Scaled<Levels>{blocks, {2, 1, false}, false, recipe.sparsity});
    default:
      return nullptr;
  }
}

}  // namespace tersum::gpu::twins
