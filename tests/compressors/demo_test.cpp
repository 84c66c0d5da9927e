// demo, against its mathematics in double precision. twins_test.cpp holds the GPU's form to its bits.
#include "compressors/rounds/demo/demo.hpp"

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <numbers>
#include <numeric>

#include "conformance/rounds_together.hpp"

namespace tersum::test {
namespace {

/// Ranks with a matrix each, by the textbook's formulas.
class DemoByTheBook {
 public:
  DemoByTheBook(std::size_t rows, std::size_t columns, int ranks,
                compressors::demo::Options options)
      : rows_(rows),
        columns_(columns),
        options_(options),
        momenta_(static_cast<std::size_t>(ranks), Doubles(rows * columns)) {}

  Floats step(const std::vector<Floats>& gradients) {
    for (std::size_t r = 0; r < momenta_.size(); ++r)
      for (std::size_t i = 0; i < rows_ * columns_; ++i)
        momenta_[r][i] = options_.beta * momenta_[r][i] + gradients[r][i];
    Doubles sum(rows_ * columns_);
    for (top_ = 0; top_ < rows_; top_ += 64)
      for (left_ = 0; left_ < columns_; left_ += 64) add_tile(sum);
    return {sum.begin(), sum.end()};
  }

 private:
  using Doubles = std::vector<double>;

  static Doubles wave(std::size_t frequency, std::size_t size) {
    const auto n = static_cast<double>(size);
    Doubles values;
    for (std::size_t x = 0; x < size; ++x)
      values.push_back(
          std::sqrt((frequency == 0 ? 1 : 2) / n) *
          std::cos(std::numbers::pi * static_cast<double>((2 * x + 1) * frequency) / (2 * n)));
    return values;
  }
  std::size_t height() const { return std::min<std::size_t>(64, rows_ - top_); }
  std::size_t width() const { return std::min<std::size_t>(64, columns_ - left_); }

  /// visit(element of the matrix, that of basis function `index`) for the present tile.
  template <class Visit>
  void along_basis(std::size_t index, const Visit& visit) const {
    const Doubles down = wave(index / width(), height()), along = wave(index % width(), width());
    for (std::size_t r = 0; r < down.size(); ++r)
      for (std::size_t c = 0; c < along.size(); ++c)
        visit((top_ + r) * columns_ + left_ + c, down[r] * along[c]);
  }

  void add_tile(Doubles& sum) {
    const std::size_t size = height() * width();
    Doubles total(size), senders(size);
    for (Doubles& momentum : momenta_) {
      Doubles found(size);
      for (std::size_t f = 0; f < size; ++f)
        along_basis(f, [&](std::size_t i, double b) { found[f] += b * momentum[i]; });
      std::vector<std::size_t> order(size);
      std::iota(order.begin(), order.end(), 0);
      std::ranges::stable_sort(order, {}, [&](std::size_t f) { return -std::fabs(found[f]); });
      order.resize((options_.k * size + 4095) / 4096);
      for (const std::size_t f : order) {
        const int last_place = std::ilogb(found[f]) - 7;
        const double sent = std::ldexp(std::rint(std::ldexp(found[f], -last_place)), last_place);
        along_basis(f, [&](std::size_t i, double b) { momentum[i] -= options_.alpha * sent * b; });
        total[f] += sent;
        senders[f] += 1;
      }
    }
    for (std::size_t f = 0; f < size; ++f) {
      if (senders[f] == 0) continue;
      if (options_.over_senders) total[f] *= static_cast<double>(momenta_.size()) / senders[f];
      along_basis(f, [&](std::size_t i, double b) { sum[i] += total[f] * b; });
    }
  }

  std::size_t rows_, columns_, top_ = 0, left_ = 0;
  compressors::demo::Options options_;
  std::vector<Doubles> momenta_;
};

TEST(Demo, GoldenMessage) {
  // The transform of (1 2; 3 5) is (5.5 -1.5; -2.5 0.5), and half of it is sent:
  // 5.5 = 0x40b0 at index 0, and -2.5 = 0xc020 at index 2.
  RanksTogether ranks(make_compressor("demo:k=2048"), 2, {2, 2});
  const Floats sum = ranks.step({{1, 2, 3, 5}, {1, 2, 3, 5}}, {}).front();
  ASSERT_EQ(ranks.records().size(), 1U);
  EXPECT_EQ(ranks.records()[0][0].bytes, bytes({0xb0, 0x40, 0x20, 0xc0, 0x00, 0x20, 0x00}));
  EXPECT_LT(squared_distance(sum, Floats{3, 3, 8, 8}), 1e-10);
}

TEST(Demo, EqualsItsMathematicsForEveryShape) {
  struct Case {
    std::vector<std::size_t> shape;
    std::size_t rows, columns;
  };
  for (const auto& [shape, rows, columns] :
       {Case{{67, 70}, 67, 70}, Case{{200}, 1, 200}, Case{{130, 1}, 1, 130}, Case{{1}, 1, 1},
        Case{{9, 8, 3, 3}, 9, 72}, Case{{1, 70, 5}, 70, 5}, Case{{0, 7}, 0, 7}, Case{{7, 0}, 7, 0}})
    for (const bool senders : {true, false}) {
      if (rows == 67 && !senders) continue;  // the book is slow
      const std::string spec = "demo:k=200,beta=0.9,alpha=0.25,average=";
      RanksTogether ranks(make_compressor(spec + (senders ? "senders" : "all")), 3, shape);
      DemoByTheBook book(rows, columns, 3, {200, 0.9F, 0.25F, senders});
      for (unsigned step = 0; step < 3; ++step) {
        const std::vector<Floats> gradients = gaussians(3, rows * columns, step);
        const std::vector<Floats> sums = ranks.step(gradients, {});
        ranks.commit();
        const Floats expected = book.step(gradients);
        // fp32 may round a rare value to the neighbouring bfloat16 number.
        EXPECT_LE(squared_distance(sums[0], expected), 1e-6 * squared_norm(expected))
            << rows << " x " << columns << ", step " << step;
        for (const Floats& sum : sums) EXPECT_EQ(bits(sum), bits(sums[0]));
      }
    }
}

TEST(Demo, SendsThreeAndAHalfBytesForEachCoefficient) {
  const std::vector<std::size_t> embedding{50257, 768};
  // 785 rows of 12 whole tiles, and one row of tiles of 17 x 64, which send 9 each.
  EXPECT_EQ(compressors::demo::Tiles(embedding, 32).bytes(), (785U * 32 + 9) * 12 * 7 / 2);
}

// Ranks get the same bits only if their libraries give the same cosines.
TEST(Demo, CosinesAreTheSameOnEveryMachine) {
  std::uint64_t hash = 0;
  for (std::size_t size = 1; size <= 64; ++size)
    for (const float value : compressors::demo::cosines_of(size).by_frequency)
      hash = hash * 1000003 + std::bit_cast<std::uint32_t>(value);
  EXPECT_EQ(hash, 13747945641252336192U);
}

TEST(Demo, ARankWithoutAGradientSendsNothingAndItsMomentumWaits) {
  RanksTogether two(make_compressor("demo:k=4096,alpha=0.5"), 2, {8, 8});
  RanksTogether alone(make_compressor("demo:k=4096,alpha=0.5"), 1, {8, 8});
  two.step(gaussians(2, 64, 0), {});
  alone.step(gaussians(1, 64, 0), {});
  two.commit();
  alone.commit();
  const Bytes waiting = two.states()[1]->save();
  Floats expected = alone.step({gaussian(64, 5)}, {}).front();
  for (float& value : expected) value *= 2;  // the exchange divides by all ranks
  EXPECT_EQ(two.step({gaussian(64, 5), Floats(64, 0)}, {}).back(), expected);
  two.commit();
  EXPECT_EQ(two.states()[1]->save(), waiting);
}

TEST(Demo, RefusesMessagesThatNoRankSends) {
  // One entry for each of two tiles of 64 and one of 2: 6 bytes of values, and 36 bits of indices.
  const auto code_with = [](std::size_t k,
                            const std::function<void(std::span<std::byte>&)>& change) {
    RanksTogether ranks(make_compressor("demo:k=" + std::to_string(k)), 2, {130});
    ranks.tamper = change;
    try {
      ranks.step(gaussians(2, 130, 0), {});
    } catch (const Error& error) {
      return error.code();
    }
    return Code::Ok;
  };
  EXPECT_EQ(code_with(1, [](auto& m) { m[9] = std::byte{1}; }), Code::Ok);
  EXPECT_EQ(code_with(1, [](auto& m) { m[9] = std::byte{2}; }), Code::Protocol);
  EXPECT_EQ(code_with(1, [](auto& m) { m[10] = std::byte{0x10}; }), Code::Protocol);
  EXPECT_EQ(code_with(1, [](auto& m) { m = m.first(10); }), Code::Protocol);
  EXPECT_EQ(code_with(128, [](auto& m) { m[10] = m[11] = m[12] = std::byte{0}; }), Code::Protocol);
}

}  // namespace
}  // namespace tersum::test
