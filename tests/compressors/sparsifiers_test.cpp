// The sparse methods but topk and randomk, and what joins them with quantisers.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <random>

#include "compressors/wire/index_code.hpp"
#include "conformance/compressors_support.hpp"

namespace tersum::test {
namespace {

using compressors::IndexCode;

std::size_t sent(const Floats& values) {
  return values.size() - static_cast<std::size_t>(std::count(values.begin(), values.end(), 0.0f));
}

TEST(IndexCode, ChoosesByDensityAndReadsBack) {
  std::mt19937 generator(1);
  for (const std::size_t count : {1u, 2u, 9u, 1000u, 4096u, 100'001u}) {
    for (const std::size_t kept :
         {std::size_t{0}, std::size_t{1}, count / 100, count / 5, count / 2, count}) {
      std::vector<std::uint32_t> all(count), indices, decoded;
      for (std::size_t i = 0; i < count; ++i) all[i] = static_cast<std::uint32_t>(i);
      std::sample(all.begin(), all.end(), std::back_inserter(indices), kept, generator);
      const IndexCode code(count, kept);
      Bytes out(code.bytes());
      code.write(indices, out.data());
      ASSERT_TRUE(code.read(out, decoded)) << count << " " << kept;
      ASSERT_EQ(decoded, indices);
      ASSERT_LE(code.bytes(), (count + 7) / 8);
      ASSERT_LE(code.bytes(), IndexCode::most_bytes(count, std::min(count, kept + kept / 3)));
    }
  }
  EXPECT_EQ(IndexCode(1024, 1).bytes(), 2u);               // a list: 10 bits
  EXPECT_EQ(IndexCode(100'000, 1000).bytes(), 1071u);      // Elias-Fano: 8.6 bits each
  EXPECT_EQ(IndexCode(100'000, 40'000).bytes(), 12'500u);  // a bitmap
}

TEST(Threshold, GoldenPayload) {
  // 0.5 = 0x3f000000 at 1 (a list of 3 bits), -0.5 at 4.
  const auto threshold = make_compressor("threshold:tau=0.5");
  const Floats x = {0.0f, 5.0f, -0.4f, 0.0f, -0.5f, 0.3f, 0.0f, 0.0f};
  const Bytes payload = encode(*threshold, x);
  EXPECT_EQ(payload, bytes({19, 0, 1, 0, 22,   0,    0,    0,    8,    0, 0, 0, 0, 0, 0, 0,  //
                            0,  0, 0, 0,                                                     //
                            1,  0, 0, 0, 0x00, 0x00, 0x00, 0x3f, 0x02,                       //
                            1,  0, 0, 0, 0x00, 0x00, 0x00, 0xbf, 0x10}));
  EXPECT_EQ(decode(*threshold, payload, 8), (Floats{0, 0.5f, 0, 0, -0.5f, 0, 0, 0}));
}

TEST(Dryden, SendsTheMeanOfEitherSign) {
  const auto dryden = make_compressor("dryden:k=2");
  EXPECT_EQ(round_trip(*dryden, Floats{1, 5, -2, 3, -4, 0, -8, -1}),
            (Floats{0, 4, 0, 4, -6, 0, -6, 0}));
  EXPECT_EQ(round_trip(*dryden, Floats{1, 2, 3}), (Floats{0, 2.5f, 2.5f}));
  // A tenth of 500 positive and of 100 negative elements.
  Floats x(600, 1.0f);
  for (std::size_t i = 0; i < 100; ++i) x[6 * i] = -1.0f;
  const Floats output = round_trip(*make_compressor("dryden:ratio=0.1"), x);
  EXPECT_EQ(std::count(output.begin(), output.end(), 1.0f), 50);
  EXPECT_EQ(std::count(output.begin(), output.end(), -1.0f), 10);
}

TEST(Dryden, CountsZerosForNeitherSign) {
  EXPECT_EQ(round_trip(*make_compressor("dryden:ratio=0.5"), Floats{4, 2, 0, 0, -1, -3}),
            (Floats{4, 0, 0, 0, 0, -3}));
}

TEST(Sbc, SendsTheSideWithTheLargerMean) {
  const auto sbc = make_compressor("sbc:k=2");
  const Floats x = {1, 5, -2, 3, -4, 0, -8, -1};
  const Bytes payload = encode(*sbc, x);
  // -6 = 0xc0c00000 at 4 and 6.
  EXPECT_EQ(payload, bytes({27, 0, 1, 0, 13, 0, 0, 0, 8,    0,    0,    0,    0,   0, 0, 0,  //
                            0,  0, 0, 0, 2,  0, 0, 0, 0x00, 0x00, 0xc0, 0xc0, 0x50}));
  EXPECT_EQ(decode(*sbc, payload, 8), (Floats{0, 0, 0, 0, -6, 0, -6, 0}));
  EXPECT_EQ(round_trip(*sbc, Floats{1, 9, -2, 5}), (Floats{0, 7, 0, 7}));
}

TEST(Sbc, CostsAFewBitsAnElement) {
  const Bytes payload = encode(*make_compressor("sbc:ratio=0.01"), gaussian(100'000, 1));
  EXPECT_LE(static_cast<double>(payload.size() - 28) * 8 / 1000, 8.7);
}

TEST(Wangni, SendsAsManyAsAskedForOnAverage) {
  const auto wangni = make_compressor("wangni:k=50");
  const Floats x = gaussian(2000, 3);
  double total = 0;
  Floats sizes;
  for (std::uint64_t step = 0; step < 400; ++step) {
    const Floats output = round_trip(*wangni, x, {.step = step});
    total += static_cast<double>(sent(output));
    for (const float value : output) {
      if (value != 0) sizes.push_back(std::fabs(value));
    }
  }
  EXPECT_NEAR(total / 400, 50, 1.5);
  std::sort(sizes.begin(), sizes.end());
  EXPECT_EQ(sizes.front(), sizes[sizes.size() / 2]);  // all but the largest have one size
}

TEST(Wangni, LargeElementsAreAlwaysSentAsTheyAre) {
  Floats x = gaussian(1000, 4, 0.01f);
  x[17] = 100;
  x[600] = -90;
  for (std::uint64_t step = 0; step < 20; ++step) {
    const Floats output = round_trip(*make_compressor("wangni:k=10"), x, {.step = step});
    EXPECT_EQ(output[17], 100);
    EXPECT_EQ(output[600], -90);
  }
}

TEST(AdaComp, SendsWhatComesNearTheLargestOfItsBin) {
  // Bins {4, 1, 2.5}, {-1, 0.25, 0.75} with largest 4 and 1, mean 2.5. Twice the gradient reaches
  // them at 4, 2.5 and -1, 0.75.
  const auto adacomp = make_compressor("adacomp:bin=3");
  const auto state = adacomp->make_state(6);
  const Floats x = {4, 1, 2.5f, -1, 0.25f, 0.75f};
  EXPECT_EQ(decode(*adacomp, encode(*adacomp, x, {}, state.get()), 6),
            (Floats{2.5f, 0, 2.5f, -2.5f, 0, 2.5f}));
  state->commit();
  // The residual is {1.5, 1, 0, 1.5, 0.25, -1.75}. Without a gradient only the largest are sent, as
  // the mean of 1.5 and 1.75.
  EXPECT_EQ(decode(*adacomp, encode(*adacomp, Floats(6, 0.0f), {}, state.get()), 6),
            (Floats{1.625f, 0, 0, 0, 0, -1.625f}));
}

TEST(AdaComp, TheFactorSaysHowNearAnElementMustCome) {
  const auto sent = [](const char* spec) {
    const auto adacomp = make_compressor(spec);
    const auto state = adacomp->make_state(3);
    return decode(*adacomp, encode(*adacomp, Floats{4, 1.5f, 2}, {}, state.get()), 3);
  };
  EXPECT_EQ(sent("adacomp:bin=3,factor=2"), (Floats{4, 0, 4}));
  EXPECT_EQ(sent("adacomp:bin=3,factor=3"), (Floats{4, 4, 4}));
}

TEST(SketchMl, GoldenPayload) {
  // 4 and 5 are groups 1 and 3 of the positive elements, -2 is group 3 of the others. Their indices are
  // bitmaps; groups of one element need no table.
  const auto sketchml = make_compressor("sketchml:k=3");
  const Floats x = {0, 5, -2, 0, 4, 0, 1, 0};
  const Bytes payload = encode(*sketchml, x);
  EXPECT_EQ(payload, bytes({31, 0, 1, 0, 47,   0,    0,    0,    8,    0, 0, 0, 0, 0, 0, 0,  //
                            0,  0, 0, 0,                                                     //
                            1,  0, 0, 0, 0x00, 0x00, 0x80, 0x40, 0x10,                       //
                            0,  0, 0, 0,                                                     //
                            1,  0, 0, 0, 0x00, 0x00, 0xa0, 0x40, 0x02,                       //
                            0,  0, 0, 0, 0,    0,    0,    0,    0,    0, 0, 0,              //
                            1,  0, 0, 0, 0x00, 0x00, 0x00, 0xc0, 0x04}));
  EXPECT_EQ(decode(*sketchml, payload, 8), (Floats{0, 5, -2, 0, 4, 0, 0, 0}));
}

TEST(SketchMl, MagnitudesShrinkByLittle) {
  const Floats x = gaussian(100'000, 1);
  const Floats chosen = round_trip(*make_compressor("topk:ratio=0.01"), x);
  // With a place for each element in the table hardly any is taken for a smaller one.
  const auto roomy = make_compressor("sketchml:rows=8,columns=4"),
             small = make_compressor("sketchml");
  EXPECT_LE(squared_distance(round_trip(*roomy, x), chosen), 1e-4 * squared_norm(chosen));
  const Bytes payload = encode(*small, x);
  const Floats output = decode(*small, payload, x.size());
  EXPECT_LE(squared_distance(output, chosen), 0.01 * squared_norm(chosen));
  EXPECT_LT(squared_norm(output), squared_norm(chosen));
  EXPECT_LE(payload.size(), 1000u * 3);
  for (std::size_t i = 0; i < x.size(); ++i) ASSERT_GE(output[i] * chosen[i], 0) << i;
}

TEST(FittedThresholds, FindAboutAsManyAsAskedFor) {
  const Floats normal = gaussian(100'000, 1);
  Floats laplace(100'000);
  std::mt19937 generator(5);
  std::exponential_distribution<float> draw(1.0f);
  for (float& value : laplace) value = draw(generator) * (generator() % 2 == 0 ? 1.0f : -1.0f);
  for (const char* spec : {"sidco", "sidco:fit=pareto", "gaussiank"}) {
    for (const std::string ratio : {"0.1", "0.01", "0.001"}) {
      const std::string text = std::string(spec) + (std::string(spec).find(':') < 99 ? "," : ":");
      const auto compressor = make_compressor(text + "ratio=" + ratio);
      for (const Floats* x : std::initializer_list<const Floats*>{&normal, &laplace}) {
        const double wanted = 100'000 * std::stod(ratio);
        const Floats output = round_trip(*compressor, *x);
        EXPECT_GE(static_cast<double>(sent(output)), 0.5 * wanted) << text << ratio;
        EXPECT_LE(static_cast<double>(sent(output)), 2.0 * wanted) << text << ratio;
        // The largest ones, as they are.
        float smallest_sent = kInfinity, largest_left = 0;
        for (std::size_t i = 0; i < x->size(); ++i) {
          const float magnitude = std::fabs((*x)[i]);
          if (output[i] == 0) {
            largest_left = std::max(largest_left, magnitude);
          } else {
            ASSERT_EQ(output[i], (*x)[i]);
            smallest_sent = std::min(smallest_sent, magnitude);
          }
        }
        EXPECT_GE(smallest_sent, largest_left);
      }
    }
  }
}

TEST(Sidco, IsExactOnTheDistributionThatItFits) {
  Floats laplace(200'000);
  std::mt19937 generator(5);
  std::exponential_distribution<float> draw(1.0f);
  for (float& value : laplace) value = draw(generator);
  for (const char* spec : {"sidco:ratio=0.01", "sidco:ratio=0.01,fit=pareto"}) {
    EXPECT_NEAR(static_cast<double>(sent(round_trip(*make_compressor(spec), laplace))), 2000, 200);
  }
}

TEST(RandomBlock, SendsARowThatGoesOnAtTheStart) {
  const auto block = make_compressor("randomblock:k=3");
  Floats x(10);
  for (std::size_t i = 0; i < 10; ++i) x[i] = static_cast<float>(i + 1);
  std::vector<int> seen(10);
  for (std::uint64_t step = 0; step < 3000; ++step) {
    const Floats output = round_trip(*block, x, {.step = step, .rank = 7});
    ASSERT_EQ(output, round_trip(*block, x, {.step = step, .rank = 8}));
    std::size_t starts = 0;
    for (std::size_t i = 0; i < 10; ++i) {
      if (output[i] != 0) {
        ASSERT_EQ(output[i], x[i]);
        ++seen[i];
        starts += output[(i + 9) % 10] == 0 ? 1 : 0;
      }
    }
    ASSERT_EQ(sent(output), 3u);
    ASSERT_EQ(starts, 1u);
  }
  for (const int times : seen) EXPECT_NEAR(times, 900, 5 * std::sqrt(3000 * 0.3 * 0.7));
}

TEST(ChunkedTopK, GoldenPayload) {
  // Chunks of 16, two of each: 3 at 1 and 5 at 9; -1 at 0 and 7 at 15. Their mean magnitude is 4,
  // so the classes are 3, -1, and 5 and 7 as 6. Six bits each: 1 | 0 << 4, 9 | 2 << 4, 0 | 1 << 4,
  // 15 | 2 << 4.
  const auto chunked = make_compressor("chunkedtopk:chunk=16,k=2");
  Floats x(32, 0.5f);
  x[1] = 3, x[9] = 5, x[16] = -1, x[31] = 7;
  const Bytes payload = encode(*chunked, x);
  const unsigned word = 0x01u | 0x29u << 6 | 0x10u << 12 | 0x2fu << 18;
  EXPECT_EQ(payload, bytes({26,
                            0,
                            1,
                            0,
                            19,
                            0,
                            0,
                            0,
                            32,
                            0,
                            0,
                            0,
                            0,
                            0,
                            0,
                            0,  //
                            0x00,
                            0x00,
                            0x40,
                            0x40,
                            0x00,
                            0x00,
                            0x80,
                            0xbf,
                            0x00,
                            0x00,
                            0xc0,
                            0x40,
                            0,
                            0,
                            0,
                            0,
                            word & 0xff,
                            word >> 8 & 0xff,
                            word >> 16 & 0xff}));
  Floats expected(32, 0.0f);
  expected[1] = 3, expected[9] = 6, expected[16] = -1, expected[31] = 6;
  EXPECT_EQ(decode(*chunked, payload, 32), expected);
}

TEST(ChunkedTopK, CostsFourteenBitsAnElement) {
  EXPECT_EQ(make_compressor("chunkedtopk")->max_payload_bytes(4096 * 100), 32 + 64 * 100 * 14 / 8);
}

TEST(Values, AreThoseOfTheQuantiser) {
  const Floats x = gaussian(5000, 1);
  const auto topk = make_compressor("topk:ratio=0.05");
  const Floats exact = round_trip(*topk, x);
  Floats values;
  for (const float value : exact) {
    if (value != 0) values.push_back(value);
  }
  for (const std::string quantiser : {"qint:bits=4", "fp16", "sign", "qsgd"}) {
    const auto both = make_compressor("topk:ratio=0.05|" + quantiser);
    const Floats expected = round_trip(*make_compressor(quantiser), values);
    const Floats output = round_trip(*both, x);
    std::size_t next = 0;
    for (std::size_t i = 0; i < x.size(); ++i) {
      ASSERT_EQ(output[i], exact[i] == 0 ? 0 : expected[next++]) << quantiser;
    }
  }
  EXPECT_LT(make_compressor("topk|qint:bits=4")->max_payload_bytes(1'000'000),
            make_compressor("topk")->max_payload_bytes(1'000'000) * 34 / 100);
}

TEST(Values, SomePairsAreRefused) {
  for (const char* spec : {"qint|qint", "topk|topk", "topk|ecq", "dryden|qint", "adacomp|qint",
                           "topk|", "topk|qint|qint", "topk|qint:bits=99", "topk|nothing"}) {
    EXPECT_THROW(make_compressor(spec), Error) << spec;
  }
}

TEST(CountSketch, GoldenPayload) {
  // One element: it is in the only column of every row, with the sign of the row.
  const auto sketch = make_compressor("countsketch:rows=3,k=1");
  const Bytes payload = encode(*sketch, Floats{2.0f});
  ASSERT_EQ(payload.size(), 16 + 12u);
  EXPECT_EQ(Bytes(payload.begin(), payload.begin() + 16),
            bytes({30, 0, 1, 3, 12, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0}));
  for (std::size_t row = 0; row < 3; ++row) {
    float sum = 0;
    std::memcpy(&sum, payload.data() + 16 + 4 * row, 4);
    EXPECT_EQ(std::fabs(sum), 2.0f);
  }
  EXPECT_EQ(decode(*sketch, payload, 1), (Floats{2.0f}));
}

// What no rank could tell by itself: the largest elements of the sum.
TEST(CountSketch, FindsTheLargestOfTheSum) {
  const auto sketch = make_compressor("countsketch:k=5,rows=7,table=0.2");
  Floats one = gaussian(20'000, 1), two = gaussian(20'000, 2);
  for (std::size_t i = 0; i < 5; ++i) one[4000 * i + 7] = two[4000 * i + 7] = 300;
  for (std::size_t i = 0; i < 5; ++i) one[4000 * i + 9] = 400, two[4000 * i + 9] = -400;
  Bytes sum = encode(*sketch, one);
  const Bytes other = encode(*sketch, two, {.rank = 1});
  for (std::size_t at = 16; at < sum.size(); at += 4) {
    float a = 0, b = 0;
    std::memcpy(&a, sum.data() + at, 4);
    std::memcpy(&b, other.data() + at, 4);
    a += b;
    std::memcpy(sum.data() + at, &a, 4);
  }
  const Floats output = decode(*sketch, sum, 20'000);
  EXPECT_EQ(sent(output), 5u);
  for (std::size_t i = 0; i < 5; ++i) EXPECT_NEAR(output[4000 * i + 7], 600, 30);
}

// One large element beside small ones: what is left of them after one bit each.
TEST(Hadamard, SpreadsWhatStandsOut) {
  Floats x = gaussian(4096, 1);
  for (std::size_t i = 0; i < x.size(); i += 64) x[i] *= 30;
  const auto error = [&](const char* spec) {
    return squared_distance(round_trip(*make_compressor(spec), x), x) / squared_norm(x);
  };
  EXPECT_GT(error("sign:block=4096"), 0.7);
  // 1 - 2 / pi for normal numbers, which DRIVE has for every gradient; unbiased: pi / 2 - 1.
  EXPECT_NEAR(error("sign:block=4096+hadamard"), 0.363, 0.03);
  EXPECT_NEAR(error("sign:block=4096+hadamard=unbiased"), 0.571, 0.05);
  EXPECT_LE(error("qint:bits=2,block=4096+hadamard=nearest"),
            error("qint:bits=2,block=4096+hadamard"));
}

TEST(Hadamard, UnbiasedScaleIsRightOnAverage) {
  const auto drive = make_compressor("sign:block=1024+hadamard=unbiased");
  const Floats x = gaussian(1024, 8);
  Floats mean(1024, 0.0f);
  constexpr int kTrials = 2000;
  for (std::uint64_t step = 0; step < kTrials; ++step) {
    const SliceContext context{.step = step};
    drive->decompress_add(encode(*drive, x, context), context, 1.0f / kTrials, mean);
  }
  EXPECT_NEAR(squared_distance(mean, x) / squared_norm(x), 0.571 / kTrials, 0.2 / kTrials);
}

TEST(Hadamard, RefusesWhatItDoesNotSuit) {
  for (const char* spec : {"topk+hadamard", "ecq+hadamard", "sign+hadamard=often",
                           "sign+hadamard+hadamard", "sign+hadamard=unbiased+ef"}) {
    EXPECT_THROW(make_compressor(spec), Error) << spec;
  }
}

TEST(Lossless, ChangesBytesOnly) {
  const Floats x = gaussian(100'000, 1, 1e-3f);
  const auto size = [&](const std::string& spec) {
    return static_cast<double>(encode(*make_compressor(spec), x).size());
  };
  for (const std::string spec : {"none", "fp16", "bf16", "topk", "qint", "randomk:ratio=0.1"}) {
    const auto plain = make_compressor(spec);
    const auto packed = make_compressor(spec + "+lossless");
    EXPECT_EQ(bits(round_trip(*packed, x)), bits(round_trip(*plain, x))) << spec;
    EXPECT_LT(size(spec + "+lossless"), size(spec)) << spec;
  }
  // The exponents of normal numbers have 2.6 bits of entropy, in place of 8.
  EXPECT_NEAR(size("none+lossless") * 8 / 100'000, 32 - 8 + 2.6, 0.15);
  EXPECT_NEAR(size("bf16+lossless") * 8 / 100'000, 16 - 8 + 2.6, 0.15);
}

TEST(Lossless, LeavesWhatItCannotMakeSmaller) {
  const Floats few = gaussian(10, 1);
  EXPECT_EQ(encode(*make_compressor("none+lossless"), few), encode(*make_compressor("none"), few));
  EXPECT_LT(encode(*make_compressor("none+lossless"), Floats(10'000, 0.5f)).size(), 300u);
  EXPECT_THROW(make_compressor("qsgd+lossless"), Error);
  EXPECT_THROW(make_compressor("none+lossless+ef"), Error);
  EXPECT_THROW(make_compressor("bf16+lossless=9"), Error);
}

}  // namespace
}  // namespace tersum::test
