// Every instruction set of this machine against plain loops: the same bits.
#include "compressors/kernels/kernels.hpp"

#include <gtest/gtest.h>
#include <hwy/highway.h>

#include <array>
#include <bit>
#include <cmath>
#include <limits>

#include "compressors/kernels/convert.hpp"
#include "compressors/kernels/small_floats.hpp"
#include "compressors/kernels/streams.hpp"
#include "compressors/kernels/words.hpp"
#include "compressors/wire/bit_stream.hpp"
#include "compressors/wire/philox.hpp"
#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

namespace kernels = compressors::kernels;

const std::size_t kCounts[] = {0, 1, 3, 7, 8, 15, 16, 17, 31, 32, 33, 63, 64, 100, 1000, 1024};

class Kernels : public testing::TestWithParam<std::int64_t> {
 protected:
  void SetUp() override {
    hwy::SetSupportedTargetsForTest(GetParam());
    hwy::GetChosenTarget().Update(hwy::SupportedTargets());
  }
  void TearDown() override {
    hwy::SetSupportedTargetsForTest(0);
    hwy::GetChosenTarget().Update(hwy::SupportedTargets());
  }
};

// Gaussian values with every special kind strewn in.
Floats mixed(std::size_t count, unsigned seed) {
  Floats values = gaussian(count, seed);
  const float specials[] = {0.0f,
                            -0.0f,
                            std::numeric_limits<float>::infinity(),
                            -std::numeric_limits<float>::infinity(),
                            std::numeric_limits<float>::quiet_NaN(),
                            std::bit_cast<float>(0xff812345u),
                            std::numeric_limits<float>::denorm_min(),
                            -1e-40f,
                            std::numeric_limits<float>::max(),
                            65519.0f,
                            65520.0f,
                            -6e-8f};
  for (std::size_t i = 0; i < count; i += 5) values[i] = specials[(i / 5 + seed) % 12];
  return values;
}

TEST_P(Kernels, Arithmetic) {
  for (const std::size_t n : kCounts) {
    const Floats a = mixed(n, 1);
    const Floats b = gaussian(n, 2);
    const Floats c = gaussian(n, 3, 1e-3f);
    Floats out(n);
    Floats expected(n);
    kernels::add(a.data(), 1, b.data(), out.data(), n);
    for (std::size_t i = 0; i < n; ++i) expected[i] = a[i] + b[i];
    ASSERT_EQ(bits(out), bits(expected));
    Floats sum(n);
    EXPECT_EQ(kernels::add_and_measure(a.data(), 1, b.data(), sum.data(), n),
              kernels::max_magnitude(expected.data(), n));
    ASSERT_EQ(bits(sum), bits(expected));
    out = b;
    kernels::add_scaled(out.data(), 0.37f, c.data(), n);
    for (std::size_t i = 0; i < n; ++i) {
      volatile const float product = 0.37f * c[i];  // rounded on its own
      expected[i] = b[i] + product;
    }
    ASSERT_EQ(bits(out), bits(expected));
    kernels::zero_nonfinite((out = a).data(), n);
    for (std::size_t i = 0; i < n; ++i) expected[i] = std::isfinite(a[i]) ? a[i] : 0.0f;
    ASSERT_EQ(bits(out), bits(expected));
    alignas(64) std::array<float, 1024> rest;  // in its place, so that it may go past the cache
    for (const bool past_cache : {false, true}) {
      for (const float* taken : {b.data(), static_cast<const float*>(nullptr)}) {
        rest.fill(5);
        kernels::subtract_finite(a.data(), taken, rest.data(), n, past_cache);
        kernels::finish_past_cache();
        for (std::size_t i = 0; i < n; ++i)
          expected[i] = !std::isfinite(a[i]) ? 0.0f : taken == nullptr ? a[i] : a[i] - taken[i];
        ASSERT_EQ(bits(std::span(rest).first(n)), bits(expected));
        ASSERT_TRUE(n == rest.size() || rest[n] == 5);
      }
    }
  }
}

TEST_P(Kernels, AddAndSelectInOnePass) {
  for (const std::size_t n : kCounts)
    for (const float least : {0.0f, 0.1f, 2.5f})
      for (const std::size_t shift : {0, 1}) {  // only the first goes past the cache
        const Floats a = mixed(n, 1), b = gaussian(n, 2);
        Floats expected(n), sum(n);
        kernels::add(a.data(), 0.9f, b.data(), expected.data(), n);
        std::vector<std::uint32_t> reaching, found(n);
        for (std::uint32_t i = 0; i < n; ++i)
          if (!(std::fabs(expected[i]) < least)) reaching.push_back(i);
        alignas(64) std::array<float, 1026> rest;
        rest.fill(5);
        found.resize(kernels::add_and_select(a.data(), 0.9f, b.data(), sum.data(),
                                             std::bit_cast<std::uint32_t>(least), found.data(), n,
                                             {rest.data() + shift, true, {a.data(), b.data()}}));
        kernels::finish_past_cache();
        ASSERT_EQ(found, reaching);
        ASSERT_EQ(bits(sum), bits(expected));
        kernels::zero_nonfinite(expected.data(), n);
        expected.push_back(5);
        ASSERT_EQ(bits(std::span(rest).subspan(shift, n + 1)), bits(expected));
      }
}

TEST_P(Kernels, NibblesAreDecodedInOnePass) {
  for (const std::size_t n : kCounts)
    for (const float scale : {0.0f, 1e-42f, 0.3f, 3e38f}) {
      std::vector<std::int8_t> codes(n);  // each of them in each place of a word
      for (std::size_t i = 0; i < n; ++i) codes[i] = static_cast<std::int8_t>((i + i / 8) % 16 - 8);
      std::vector<std::byte> packed((n + 1) / 2);
      kernels::pack_codes(codes.data(), 4, packed.data(), n);
      Floats expected(n), out(n);
      kernels::dequantise(codes.data(), scale, 7, expected.data(), n);
      kernels::dequantise_nibbles(packed.data(), scale, out.data(), n);
      ASSERT_EQ(bits(out), bits(expected));
    }
}

TEST_P(Kernels, Reductions) {
  for (const std::size_t n : kCounts) {
    Floats x = gaussian(n, 4);
    std::uint32_t largest = 0;
    float lanes[32] = {};
    for (std::size_t i = 0; i < n; ++i) {
      largest = std::max(largest, std::bit_cast<std::uint32_t>(std::fabs(x[i])));
      lanes[i % 32] += std::fabs(x[i]);
    }
    for (std::size_t half = 16; half > 0; half /= 2) {
      for (std::size_t l = 0; l < half; ++l) lanes[l] += lanes[l + half];
    }
    ASSERT_EQ(kernels::max_magnitude(x.data(), n), largest) << n;
    ASSERT_EQ(kernels::absolute_sum(x.data(), n), lanes[0]) << n;
    for (std::size_t i = 0; i < n; i += 7) {
      Floats y = x;
      y[i] = std::bit_cast<float>(0xffc00001u);
      ASSERT_EQ(kernels::max_magnitude(y.data(), n), 0x7fc00001u);
      ASSERT_TRUE(std::isnan(kernels::absolute_sum(y.data(), n)));
    }
  }
}

TEST_P(Kernels, Quantisation) {
  for (const std::size_t n : kCounts) {
    for (const float scale : {3.5f, 1e-44f, 3.4e38f}) {
      for (const int levels : {1, 7, 127}) {
        Floats x = gaussian(n, 5, scale / 3);
        for (std::size_t i = 0; i < n; ++i) x[i] = std::clamp(x[i], -scale, scale);
        if (n > 2) x[1] = scale, x[2] = -scale;
        for (std::size_t i = 4; i < n; i += 3) {  // at and beside the middle between two levels
          const float middle = (static_cast<float>(i % static_cast<unsigned>(levels)) + 0.5f) /
                               static_cast<float>(levels) * scale;
          x[i] = i % 2 == 0 ? middle : std::nextafter(middle, i % 4 == 1 ? 0.0f : scale);
        }
        std::vector<std::uint16_t> draws(n);
        compressors::draw_16({{1, 2}, 3, 4}, 5, draws);
        if (n > 3) draws[1] = draws[2] = 0xffff, draws[3] = 0;
        std::vector<std::int8_t> nearest(n);
        std::vector<std::int8_t> stochastic(n);
        kernels::quantise(x.data(), scale, levels, nullptr, nearest.data(), n);
        kernels::quantise(x.data(), scale, levels, draws.data(), stochastic.data(), n);
        Floats decoded(n);
        kernels::dequantise(nearest.data(), scale, levels, decoded.data(), n);
        for (std::size_t i = 0; i < n; ++i) {
          const float y = x[i] / scale * static_cast<float>(levels);
          ASSERT_EQ(nearest[i], static_cast<std::int8_t>(std::nearbyint(y)));
          const float draw = (static_cast<float>(draws[i]) + 0.5f) * 0x1p-16f;
          ASSERT_EQ(stochastic[i], static_cast<std::int8_t>(std::floor(y + draw)));
          ASSERT_LE(std::abs(stochastic[i]), levels);
          const float ratio = static_cast<float>(nearest[i]) * (1.0f / static_cast<float>(levels));
          ASSERT_EQ(decoded[i], ratio * scale);
        }
        alignas(64) std::array<float, 1024> rest;
        for (const bool past_cache : {false, true}) {
          rest.fill(5);
          std::vector<std::int8_t> codes(n);
          kernels::quantise(x.data(), scale, levels, nullptr, codes.data(), n,
                            {rest.data(), past_cache, {x.data(), decoded.data()}});
          kernels::finish_past_cache();
          ASSERT_EQ(codes, nearest);
          for (std::size_t i = 0; i < n; ++i) ASSERT_EQ(rest[i], x[i] - decoded[i]);
          ASSERT_TRUE(n == rest.size() || rest[n] == 5);
        }
      }
    }
  }
}

TEST_P(Kernels, CodesOfEveryWidthPackBitByBit) {
  std::mt19937 generator(6);
  for (const std::size_t n : kCounts) {
    for (unsigned width = 2; width <= 8; ++width) {
      std::vector<std::int8_t> codes(n);
      const int half = 1 << (width - 1);
      for (auto& code : codes) {
        code = static_cast<std::int8_t>(static_cast<int>(generator() % (2u * half)) - half);
      }
      Bytes packed((n * width + 7) / 8, std::byte{0xff});
      kernels::pack_codes(codes.data(), static_cast<int>(width), packed.data(), n);
      Bytes expected(packed.size());
      for (std::size_t bit = 0; bit < n * width; ++bit) {
        const auto code = static_cast<unsigned>(codes[bit / width]);
        if (code >> (bit % width) & 1) expected[bit / 8] |= std::byte{1} << (bit % 8);
      }
      ASSERT_EQ(packed, expected) << n << " " << width;
      std::vector<std::int8_t> back(n);
      kernels::unpack_codes(packed.data(), static_cast<int>(width), back.data(), n);
      ASSERT_EQ(back, codes) << n << " " << width;
    }
  }
}

TEST_P(Kernels, Signs) {
  for (const std::size_t n : kCounts) {
    const Floats x = mixed(n, 7);
    Bytes packed((n + 7) / 8, std::byte{0xff});
    ASSERT_EQ(kernels::pack_signs(x.data(), packed.data(), n),
              std::ranges::count_if(x, [](float value) { return std::signbit(value); }));
    Bytes expected(packed.size());
    for (std::size_t i = 0; i < n; ++i) {
      if (std::signbit(x[i])) expected[i / 8] |= std::byte{1} << (i % 8);
    }
    ASSERT_EQ(packed, expected) << n;
    Floats unpacked(n);
    kernels::unpack_signs(packed.data(), 2.5f, unpacked.data(), n);
    for (std::size_t i = 0; i < n; ++i) ASSERT_EQ(unpacked[i], std::copysign(2.5f, x[i])) << i;
  }
}

TEST_P(Kernels, ThreesPackAndBytesAreMarked) {
  std::mt19937 generator(13);
  for (const std::size_t n : kCounts) {
    std::vector<std::int8_t> codes(5 * n);
    Bytes expected(n), packed(n), marked((n + 7) / 8), marks(marked.size(), std::byte{0xff});
    for (std::size_t i = 0; i < n; ++i) {
      unsigned byte = 0;
      const bool is_zero = generator() % 2 == 0;
      for (std::int8_t& code : std::span(codes).subspan(5 * i, 5)) {
        code = static_cast<std::int8_t>(is_zero ? 0 : static_cast<int>(generator() % 3) - 1);
        byte = 3 * byte + static_cast<unsigned>(code + 1);
      }
      expected[i] = static_cast<std::byte>(byte);
      if (byte == 121) marked[i / 8] |= std::byte{1} << i % 8;
    }
    kernels::pack_threes(codes.data(), packed.data(), n);
    ASSERT_EQ(packed, expected) << n;
    kernels::mark_bytes(packed.data(), std::byte{121}, marks.data(), n);
    ASSERT_EQ(marks, marked) << n;
  }
}

TEST_P(Kernels, WordsOfAnyLengthFollowEachOther) {
  std::mt19937 generator(14);
  for (const std::size_t n : {0u, 1u, 63u, 64u, 200u, 2500u})
    for (const unsigned longest : {1u, 7u, 8u, 16u})
      for (const unsigned position : {0u, 7u, 11u}) {
        kernels::Words words;
        for (kernels::Word& word : words) {
          word.length = static_cast<std::uint16_t>(longest - generator() % longest / 2);
          word.bits = static_cast<std::uint16_t>(generator() % (1u << word.length));
        }
        Bytes expected(2 * n + 11), out(expected.size(), std::byte{0xff});
        compressors::BitWriter writer(expected);
        writer.put(0x555 % (1u << position), position);
        std::copy_n(expected.begin(), (position + 7) / 8, out.begin());
        std::vector<std::int8_t> codes(n);
        std::size_t end = position;
        for (std::int8_t& code : codes) {
          code =
              static_cast<std::int8_t>(generator() % 30 == 0 ? generator() : generator() % 15 - 7);
          const kernels::Word word = words[static_cast<std::uint8_t>(code)];
          writer.put(word.bits, word.length);
          end += word.length;
        }
        ASSERT_EQ(kernels::write_words(words, codes.data(), n, out.data(), position), end);
        expected.resize(writer.finish());
        out.resize(expected.size());
        ASSERT_EQ(out, expected) << n << " " << longest << " " << position;
      }
}

TEST_P(Kernels, SumsInPlaceLeaveTheirCopies) {
  for (const std::size_t n : kCounts)
    for (const std::size_t number : {1u, 2u, 3u})
      for (const bool past_cache : {false, true}) {
        const Floats before = number == 1 ? mixed(n, 16) : gaussian(n, 16), other = gaussian(n, 17);
        Floats out = before, expected = before;
        std::vector terms(number, reinterpret_cast<const std::byte*>(other.data()));
        terms[0] = reinterpret_cast<const std::byte*>(out.data());
        for (std::size_t i = 0; i < n && number > 1; ++i)
          expected[i] = number == 2 ? (out[i] + other[i]) / 2 : (out[i] + other[i] + other[i]) / 3;
        alignas(64) std::array<float, 1024> copy, backup;
        kernels::sum_floats(terms, static_cast<float>(number), out.data(), n,
                            {copy.data(), backup.data(), past_cache});
        ASSERT_EQ(bits(out), bits(expected));
        ASSERT_EQ(bits(std::span(copy).first(n)), bits(expected));
        ASSERT_EQ(bits(std::span(backup).first(n)), bits(before));
        kernels::copy_past_cache(terms[0], reinterpret_cast<std::byte*>(backup.data()), 4 * n);
        ASSERT_EQ(bits(std::span(backup).first(n)), bits(expected));
      }
}

TEST_P(Kernels, LargestOfRuns) {
  for (const std::size_t n : kCounts)
    for (const std::size_t run : {16u, 32u}) {
      const Floats x = gaussian(n, 15);
      Floats expected((n + run - 1) / run), found(expected.size());
      for (std::size_t i = 0; i < n; ++i)
        expected[i / run] = std::max(expected[i / run], std::fabs(x[i]));
      kernels::largest_of_runs(x.data(), run, found.data(), n);
      ASSERT_EQ(found, expected) << n << " " << run;
    }
}

TEST_P(Kernels, SelectionOfLargeMagnitudes) {
  for (const std::size_t n : kCounts) {
    const Floats x = mixed(n, 8);
    for (const std::uint32_t threshold : {0u, 1u, 0x3f000000u, 0x7f800000u, 0x7fc00000u}) {
      std::vector<std::uint32_t> found(n);
      found.resize(kernels::select_at_least(x.data(), threshold, found.data(), n));
      std::vector<std::uint32_t> expected;
      for (std::uint32_t i = 0; i < n; ++i) {
        if ((std::bit_cast<std::uint32_t>(x[i]) & 0x7fffffffu) >= threshold) expected.push_back(i);
      }
      ASSERT_EQ(found, expected) << n << " " << threshold;
    }
  }
}

TEST_P(Kernels, CastsInVectorsEqualCastsOneByOne) {
  for (const DType dtype : {DType::Float16, DType::BFloat16}) {
    for (const std::size_t n : kCounts) {
      const Floats x = mixed(n, 9);
      std::vector<std::uint16_t> together(n);
      std::vector<std::uint16_t> single(n);
      compressors::from_float(x.data(), dtype, together.data(), n);
      for (std::size_t i = 0; i < n; ++i) compressors::from_float(&x[i], dtype, &single[i], 1);
      ASSERT_EQ(together, single);
      Floats wide(n);
      Floats wide_single(n);
      compressors::to_float(dtype, together.data(), wide.data(), n);
      for (std::size_t i = 0; i < n; ++i) {
        compressors::to_float(dtype, &single[i], &wide_single[i], 1);
      }
      ASSERT_EQ(bits(wide), bits(wide_single));
    }
  }
}

TEST_P(Kernels, SumsAreCastAndTheRestIsKept) {
  for (const DType dtype : {DType::Float16, DType::BFloat16}) {
    for (const std::size_t n : kCounts) {
      const Floats a = mixed(n, 10), b = gaussian(n, 11);
      Floats sum = a, arrived(n);
      std::vector<std::uint16_t> expected(n), codes(n);
      kernels::add_scaled(sum.data(), 0.37f, b.data(), n);
      compressors::from_float(sum.data(), dtype, expected.data(), n);
      compressors::to_float(dtype, expected.data(), arrived.data(), n);
      kernels::subtract_finite(sum.data(), arrived.data(), sum.data(), n, false);
      alignas(64) std::array<float, 1024> rest;
      for (const bool past_cache : {false, true}) {
        compressors::sum_from_float(a.data(), 0.37f, b.data(), dtype, codes.data(), rest.data(), n,
                                    past_cache);
        kernels::finish_past_cache();
        ASSERT_EQ(codes, expected);
        ASSERT_EQ(bits(std::span(rest).first(n)), bits(sum));
      }
    }
  }
}

// Rounding by itself has a test of its own: here it gets x / scale * top.
TEST_P(Kernels, SmallFloatsOfAnyScale) {
  using compressors::SmallFloat;
  for (const SmallFloat& format : {compressors::kE4M3, compressors::kE5M2, compressors::kE2M1}) {
    for (const float scale : {3.5f, 0.3f, 1e-44f, 3.4e38f}) {
      for (const std::size_t n : kCounts) {
        Floats x = gaussian(n, 12, scale / 3), y(n), arrived(n);
        for (std::size_t i = 0; i < n; ++i) {
          x[i] = std::clamp(x[i], -scale, scale);
          if (i % 3 == 1) {  // between two numbers, and beside that
            const float middle = (static_cast<float>(i % 16) + 0.5f) / 16 * scale;
            x[i] = i % 2 == 0 ? -middle : std::nextafter(middle, i % 4 == 1 ? 0.0f : scale);
          }
          if (i % 7 == 6) x[i] = i % 2 == 0 ? -0.0f : -scale;
          const float ratio = x[i] / scale;
          y[i] = ratio * format.largest;
        }
        std::vector<std::int8_t> expected(n), codes(n);
        kernels::to_small_floats(format, y.data(), 1, 1, nullptr, expected.data(), n);
        kernels::to_small_floats(format, x.data(), scale, format.largest, nullptr, codes.data(), n);
        ASSERT_EQ(codes, expected) << scale;
        kernels::from_small_floats(format, codes.data(), scale, format.largest, arrived.data(), n);
        kernels::subtract_finite(x.data(), arrived.data(), arrived.data(), n, false);
        alignas(64) std::array<float, 1024> rest;
        for (const bool past_cache : {false, true}) {
          std::ranges::fill(codes, std::int8_t{55});
          kernels::to_small_floats(format, x.data(), scale, format.largest, nullptr, codes.data(),
                                   n, {rest.data(), past_cache, {x.data(), y.data()}});
          kernels::finish_past_cache();
          ASSERT_EQ(codes, expected);
          ASSERT_EQ(bits(std::span(rest).first(n)), bits(arrived));
        }
      }
    }
  }
}

TEST_P(Kernels, DrawsEqualTheScalarGenerator) {
  std::vector<std::uint16_t> draws(3000);
  const compressors::DrawStream stream{{0x12345678, 0x9abcdef0}, 5, 1};
  compressors::draw_16(stream, (std::uint64_t{1} << 35) - 800, draws);
  for (std::size_t i = 0; i < draws.size(); ++i) {
    const std::uint64_t element = (std::uint64_t{1} << 35) - 800 + i;
    const std::uint32_t word = compressors::draw(stream, element / 8)[element % 8 / 2];
    ASSERT_EQ(draws[i], static_cast<std::uint16_t>(word >> (16 * (element % 2))));
  }
}

// Whole methods: payloads of the best instruction set and of this one are equal.
TEST_P(Kernels, PayloadsDoNotDependOnTheInstructionSet) {
  const Floats x = gaussian(5003, 10);
  for (const std::string& spec : all_specs()) {
    const auto compressor = make_compressor(spec);
    const Bytes here = encode(*compressor, x, {.seed = 3});
    const Floats decoded_here = decode(*compressor, here, x.size(), {.seed = 3});
    TearDown();
    const Bytes best = encode(*compressor, x, {.seed = 3});
    const Floats decoded_best = decode(*compressor, best, x.size(), {.seed = 3});
    SetUp();
    ASSERT_EQ(here, best) << spec;
    ASSERT_EQ(bits(decoded_here), bits(decoded_best)) << spec;
  }
}

INSTANTIATE_TEST_SUITE_P(OnTarget, Kernels, testing::ValuesIn(hwy::SupportedAndGeneratedTargets()),
                         [](const testing::TestParamInfo<std::int64_t>& target) {
                           return std::string(hwy::TargetName(target.param));
                         });

}  // namespace
}  // namespace tersum::test
