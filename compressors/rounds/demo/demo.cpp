// demo: the strongest frequencies of each tile of a slow momentum.
//
// Operator   The gradient g is a matrix: its first size above 1 counts the rows, and a vector is one
//            row. It is cut into tiles of 64 x 64, which are smaller at its edges.
//              m = g + beta m
//              c = the orthonormal DCT-II of each tile of m, down the columns and then along the rows
//              of a tile with n elements the ceil(k n / 4096) largest |c| are sent, as bfloat16
//              m = m - alpha * (the inverse transform of what was sent)
//            All ranks add each coefficient in rank order. With average=senders it is multiplied by
//            N / (the ranks that sent it, and not as 0). The result is the inverse transform.
//            A rank whose g is all zeros sends zeros, and its m waits. A tile with an infinity or a
//            NaN becomes NaN. Every sum of a transform is fp32, from 0 on by ascending index.
// Source     Peng, Quesnelle and Kingma, "DeMo: decoupled momentum optimization" (arXiv 2411.19870).
// Deviation  tiles need not divide the matrix, and a small tile sends its share of k, so that every
//            shape is compressed alike. The step by the sign is the optimizer's.
// Rounds     1. to everybody: K values, bfloat16, tile after tile; then their K indices in 12 bits,
//            row * width + column, ascending in each tile; unused bits of the last byte are 0
// Bias       contractive. The momentum is its own error feedback
#include "compressors/rounds/demo/demo.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <mutex>
#include <numbers>
#include <numeric>

#include "compressors/kernels/kernels.hpp"
#include "compressors/kernels/tiles.hpp"
#include "compressors/methods.hpp"
#include "compressors/recipe.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/selection/largest.hpp"
#include "compressors/text.hpp"
#include "compressors/wire/bit_stream.hpp"
#include "compressors/wire/block_scales.hpp"

namespace tersum::compressors {
namespace demo {
namespace {

static_assert(kSide == kernels::kTileSide && kArea == 1U << kIndexBits);

/// cos(pi / 2 * steps / size). Only angles up to a right one are computed, and that one gives 0:
/// libraries need not agree on what they give in place of it.
double cosine(std::size_t steps, std::size_t size) {
  steps %= 4 * size;
  steps = std::min(steps, 4 * size - steps);
  if (steps == size) return 0;
  const auto acute = static_cast<double>(std::min(steps, 2 * size - steps));
  return (steps < size ? 1 : -1) *
         std::cos(std::numbers::pi / 2 * acute / static_cast<double>(size));
}

/// Reads the entries of a message in their order.
class Reader {
 public:
  Reader(const Tiles& tiles, std::span<const std::byte> message)
      : values_(message.data()), indices_(message.subspan(tiles.value_bytes())) {}

  Element next() {
    const std::uint32_t value = load<std::uint16_t>(values_, read_++);
    return {indices_.get(kIndexBits), std::bit_cast<float>(value << 16)};
  }
  bool at_end() const { return indices_.at_end(); }

 private:
  const std::byte* values_;
  BitReader indices_;
  std::size_t read_ = 0;
};

/// Room for the transforms of one tile after the other.
class Transforms {
 public:
  Transforms() { std::ranges::iota(all_, std::uint8_t{0}); }

  /// The coefficients of a tile, row after row. `corner` is its first element.
  std::span<const float> forward(const Tile& tile, const float* corner, std::size_t columns) {
    for (std::size_t r = 0; r < tile.height; ++r)
      std::copy_n(corner + r * columns, tile.width, &values_[r * kSide]);
    kernels::multiply_tiles(cosines_of(tile.height).by_frequency.data(), tile.height,
                            {all_.data(), tile.height}, values_.data(), half_.data());
    kernels::multiply_tiles(half_.data(), tile.height, {all_.data(), tile.width},
                            cosines_of(tile.width).by_place.data(), values_.data());
    for (std::size_t r = 1; r < tile.height && tile.width < kSide; ++r)
      std::copy(&values_[r * kSide], &values_[r * kSide + tile.width], &values_[r * tile.width]);
    const std::span found(values_.data(), tile.size());
    if (!std::isfinite(std::bit_cast<float>(kernels::max_magnitude(found.data(), found.size()))))
      std::ranges::replace_if(found, [](float x) { return !std::isfinite(x); }, kPoisonedScale);
    return found;
  }

  /// Adds a coefficient to those that inverse() takes.
  void add(const Tile& tile, Element one) {
    if (one.value == 0) return;
    const std::size_t r = one.position / tile.width, c = one.position % tile.width;
    sums_[r * kSide + c] += one.value;
    senders_[r * kSide + c] += 1;
    present_[r] |= std::uint64_t{1} << c;
  }

  /// The elements that the added coefficients stand for, in rows of kSide. Each coefficient is
  /// multiplied by `ranks` over its senders, unless `ranks` is 0. Leaving out zeros changes no bit.
  const float* inverse(const Tile& tile, int ranks = 0) {
    const float* const along = cosines_of(tile.width).by_frequency.data();
    std::array<std::uint8_t, kSide> rows{}, places{};
    std::size_t row_count = 0;
    for (std::size_t r = 0; r < tile.height; ++r) {
      float *const sums = &sums_[r * kSide], *const senders = &senders_[r * kSide];
      std::size_t count = 0;
      for (std::uint64_t& left = present_[r]; left != 0; left &= left - 1)
        places[count++] = static_cast<std::uint8_t>(std::countr_zero(left));
      if (count == 0) continue;
      const std::span found(places.data(), count);
      for (const std::size_t c : found)
        if (ranks != 0) sums[c] *= static_cast<float>(ranks) / senders[c];
      kernels::multiply_tiles(sums, 1, found, along, &half_[r * kSide]);
      for (const std::size_t c : found) sums[c] = senders[c] = 0;
      rows[row_count++] = static_cast<std::uint8_t>(r);
    }
    kernels::multiply_tiles(cosines_of(tile.height).by_place.data(), tile.height,
                            {rows.data(), row_count}, half_.data(), values_.data());
    return values_.data();
  }

 private:
  alignas(64) std::array<float, kArea> values_{}, half_{}, sums_{}, senders_{};
  std::array<std::uint64_t, kSide> present_{};  // a bit for each of sums_
  std::array<std::uint8_t, kSide> all_{};
};

/// The message of a rank that has nothing to say.
std::vector<std::byte> silence(const Tiles& tiles) {
  std::vector<std::byte> message(tiles.bytes());
  BitWriter indices{std::span(message).subspan(tiles.value_bytes())};
  for (std::size_t t = 0; t < tiles.count(); ++t)
    for (std::uint32_t n = 0; n < tiles.at(t).entries; ++n) indices.put(n, kIndexBits);
  indices.finish();
  return message;
}

/// The message about `momentum`, which then loses `alpha` times what is sent.
std::vector<std::byte> encode(const Tiles& tiles, float* momentum, float alpha) {
  std::vector<std::byte> message(tiles.bytes());
  BitWriter indices{std::span(message).subspan(tiles.value_bytes())};
  const auto transforms = std::make_unique<Transforms>();
  for (std::size_t t = 0, entry = 0; t < tiles.count(); ++t) {
    const Tile tile = tiles.at(t);
    float* const corner = momentum + tile.top * tiles.columns + tile.left;
    for (const Element& one :
         select_elements(transforms->forward(tile, corner, tiles.columns), tile.entries)) {
      const std::uint32_t value = rounded(std::bit_cast<std::uint32_t>(one.value));
      store(message.data(), entry++, static_cast<std::uint16_t>(value));
      indices.put(one.position, kIndexBits);
      transforms->add(tile, {one.position, std::bit_cast<float>(value << 16)});
    }
    const float* const sent = transforms->inverse(tile);
    for (std::size_t r = 0; r < tile.height; ++r) {
      kernels::add_scaled(corner + r * tiles.columns, -alpha, sent + r * kSide, tile.width);
      kernels::zero_nonfinite(corner + r * tiles.columns, tile.width);
    }
  }
  indices.finish();
  return message;
}

void decode(const Tiles& tiles, std::span<Reader> messages, bool over_senders, float* sum) {
  const auto transforms = std::make_unique<Transforms>();
  for (std::size_t t = 0; t < tiles.count(); ++t) {
    const Tile tile = tiles.at(t);
    for (Reader& message : messages)
      for (std::size_t n = 0; n < tile.entries; ++n) transforms->add(tile, message.next());
    const float* const values =
        transforms->inverse(tile, over_senders ? static_cast<int>(messages.size()) : 0);
    for (std::size_t r = 0; r < tile.height; ++r)
      std::copy_n(values + r * kSide, tile.width, sum + (tile.top + r) * tiles.columns + tile.left);
  }
}

class Demo final : public RoundsMethod, public HasRecipe {
 public:
  Demo(const Options& options, std::string spec)
      : RoundsMethod({.name = "demo",
                      .wire_id = wire_id::kDemo,
                      .bias = Bias::Contractive,
                      .keeps_gradients = true,
                      .counts_ranks = true,
                      .defines_update = true},
                     std::move(spec)),
        options_(options) {}

  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const override {
    return std::make_unique<StepBuffers>(1, element_count(shape), nullptr);
  }

  Rounds exchange(Contribution part) const override {
    const Tiles tiles(part.shape, options_.k);
    const std::vector<std::byte> own = message_of(part, tiles);
    Mail mail;
    mail.gather(part, own, own.size());
    co_yield mail.round();
    std::vector<Reader> messages;
    for (int r = 0; r < part.ranks; ++r) {
      if (r != part.rank) check(tiles, mail.from(r), r);
      messages.emplace_back(tiles, r == part.rank ? own : mail.from(r));
    }
    decode(tiles, messages, options_.over_senders, part.sum.data());
  }

  void describe(Recipe& recipe) const override { recipe.transform = options_; }

 private:
  std::vector<std::byte> message_of(const Contribution& part, const Tiles& tiles) const {
    const std::size_t count = part.input.size();
    StepBuffers& state = buffers(part, count);
    if (std::ranges::all_of(part.input, [](float x) { return x == 0; })) return silence(tiles);
    kernels::add(part.input.data(), options_.beta, state.current(0, 0), state.next(0, 0), count);
    state.mark_written(0, count);
    return encode(tiles, state.next(0, 0), options_.alpha);
  }

  Options options_;
};

}  // namespace

Tiles::Tiles(std::span<const std::size_t> shape, std::size_t of_whole_tile) : k(of_whole_tile) {
  const auto first = std::ranges::find_if(shape, [](std::size_t size) { return size != 1; });
  if (first == shape.end()) return;
  rows = *first;
  columns = element_count({first + 1, shape.end()});
  if (columns == 1) std::swap(rows, columns);
}

const Cosines& cosines_of(std::size_t size) {
  static std::array<std::once_flag, kSide + 1> made;
  static std::array<Cosines, kSide + 1> all;  // sizes that nobody asks for take no pages
  std::call_once(made.at(size), [size] {
    for (std::size_t u = 0; u < size; ++u) {
      const double length = std::sqrt((u == 0 ? 1 : 2) / static_cast<double>(size));
      for (std::size_t x = 0; x < size; ++x)
        all[size].by_frequency[u * kSide + x] = all[size].by_place[x * kSide + u] =
            static_cast<float>(length * cosine((2 * x + 1) * u, size));
    }
  });
  return all[size];
}

void check(const Tiles& tiles, std::span<const std::byte> message, int rank) {
  const auto refuse = [rank](const std::string& what) {
    throw Error(Code::Protocol, "demo payload: a message of rank " + std::to_string(rank) + what);
  };
  if (message.size() != tiles.bytes())
    refuse(" has " + std::to_string(message.size()) + " bytes, expected " +
           std::to_string(tiles.bytes()));
  Reader reader(tiles, message);
  for (std::size_t t = 0; t < tiles.count(); ++t) {
    const Tile tile = tiles.at(t);
    for (std::size_t n = 0, least = 0; n < tile.entries; ++n) {
      const std::size_t index = reader.next().position;
      if (index < least || index >= tile.size())
        refuse(" has indices that are not increasing numbers within their tile");
      least = index + 1;
    }
  }
  if (!reader.at_end()) refuse(" has unused bits set in its last byte");
}

}  // namespace demo

std::shared_ptr<const Compressor> make_demo(SpecParameters& parameters) {
  const auto k = static_cast<std::size_t>(parameters.get_integer("k", 32, 1, demo::kArea));
  const double beta = parameters.get_double("beta", 0.999, 0, 1);
  const double alpha = parameters.get_double("alpha", 1, 0, 1);
  const std::string average = parameters.get_choice("average", "senders", {"senders", "all"});
  return std::make_shared<demo::Demo>(
      demo::Options{k, static_cast<float>(beta), static_cast<float>(alpha), average == "senders"},
      "demo:k=" + std::to_string(k) + ",beta=" + number_text(beta) +
          ",alpha=" + number_text(alpha) + ",average=" + average);
}

}  // namespace tersum::compressors
