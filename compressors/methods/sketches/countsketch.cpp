// countsketch: a table of sums, from which the largest elements can be estimated.
//
// Operator   T[j][h_j(i)] += s_j(i) x_i in fp32, in the order of i, for `rows` rows j of c columns;
//            hash h_j and sign s_j are the same on all ranks. Of every element the median over j of
//            s_j(i) T[j][h_j(i)] is an estimate; the k of largest magnitude are decoded as their
//            estimates (k and ties as for topk), the others as 0. Tables of all ranks are added
//            before that.
// Source     Charikar et al., "Finding frequent items in data streams", ICALP 2002; Ivkin et al.,
//            "Communication-efficient distributed SGD with sketching", NeurIPS 2019 (arXiv
//            1903.04488); one round, as in FetchSGD, Rothchild et al., ICML 2020 (arXiv
//            2007.07682).
// Hash       With the words w0, w1 of group j of the IndexSet stream and mix = mix_bits() of hash.hpp:
//            a = mix(i ^ w0), column = a c / 2^32, sign = the lowest bit of mix(a ^ w1).
// Wire       byte 0    PayloadHeader (16 bytes), flags = rows
//            byte 16   rows * c sums, fp32, row by row; c = max(1, table * count / rows, rounded
//                      half up)
// Size       16 + 4 rows c; fixed
// Bias       neither; an estimate is off by about ||x|| / sqrt(c)
// Exchange   linear: tables are summed in fp32
#include <algorithm>
#include <array>
#include <cmath>

#include "compressors/kernels/sketch.hpp"
#include "compressors/methods.hpp"
#include "compressors/selection/largest.hpp"
#include "compressors/sparse_method.hpp"
#include "compressors/text.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kMostRows = 9;

/// Where an element is in a row of the table, and with which sign.
class RowHash {
 public:
  RowHash() = default;
  RowHash(const DrawStream& stream, std::size_t row, std::size_t columns)
      : columns_(static_cast<std::uint32_t>(columns)) {
    const auto words = draw(stream, row);
    keys_ = {words[0], words[1]};
  }

  /// Finds the places of the run of elements from `first` on.
  void operator()(std::size_t first, kernels::SketchPlaces& places) const noexcept {
    kernels::find_places(keys_.data(), columns_, static_cast<std::uint32_t>(first), places);
  }

 private:
  std::array<std::uint32_t, 2> keys_{};
  std::uint32_t columns_ = 1;
};

class CountSketch final : public SparseMethod<CountSketch> {
 public:
  CountSketch(KeepRule rule, std::size_t rows, double table)
      : SparseMethod({.name = "countsketch",
                      .wire_id = wire_id::kCountSketch,
                      .wire_version = 1,
                      .bias = Bias::Neither,
                      .aggregation = Aggregation::Linear,
                      .block_count = 0,
                      .fixed_size = true,
                      .randomised = true,
                      .sparse = true,
                      .payload_dtype = DType::Float32,
                      .feeds_back = false},
                     "countsketch:" + to_string(rule) + ",rows=" + std::to_string(rows) +
                         ",table=" + number_text(table),
                     rule),
        rows_(rows),
        table_(table) {}

  std::size_t max_payload_bytes(std::size_t count) const override {
    return kHeaderBytes + table_bytes(count);
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context, CompressorState*,
                       std::span<std::byte> payload) const override {
    const auto body =
        begin_payload(traits(), flags(), input.size(), table_bytes(input.size()), payload);
    std::fill(body.begin(), body.end(), std::byte{0});
    const DrawStream stream = draw_stream(context, Purpose::IndexSet);
    const std::size_t columns = columns_of(input.size());
    kernels::SketchPlaces places{};
    for (std::size_t row = 0; row < rows_ && !input.empty(); ++row) {
      const RowHash hash(stream, row, columns);
      std::byte* const sums = body.data() + row * columns * sizeof(float);
      for (std::size_t first = 0; first < input.size(); first += kernels::kSketchRun) {
        hash(first, places);
        for (std::size_t i = 0; i < std::min(kernels::kSketchRun, input.size() - first); ++i) {
          const std::size_t column = places.columns[i];
          store(sums, column, load<float>(sums, column) + places.signs[i] * input[first + i]);
        }
      }
    }
    return kHeaderBytes + body.size();
  }

  class Reader {
   public:
    std::size_t kept() const { return positions_.size(); }
    float next(std::size_t& index) {
      index = positions_[read_];
      return estimates_[positions_[read_++]];
    }

   private:
    friend CountSketch;
    std::vector<float> estimates_;
    Positions positions_;
    std::size_t read_ = 0;
  };

  Reader open(std::span<const std::byte> payload, const SliceContext& context,
              std::size_t count) const {
    const auto body = checked_body(traits(), flags(), count, table_bytes(count), payload);
    Reader reader;
    reader.estimates_.resize(count);
    const DrawStream stream = draw_stream(context, Purpose::IndexSet);
    const std::size_t columns = columns_of(count);
    std::array<RowHash, kMostRows> hashes;
    for (std::size_t row = 0; row < rows_; ++row) hashes[row] = RowHash(stream, row, columns);
    kernels::SketchPlaces places{};
    std::array<kernels::SketchValues, kMostRows> found{};
    for (std::size_t first = 0; first < count; first += kernels::kSketchRun) {
      for (std::size_t row = 0; row < rows_; ++row) {
        hashes[row](first, places);
        const std::byte* const sums = body.data() + row * columns * sizeof(float);
        for (std::size_t i = 0; i < kernels::kSketchRun; ++i)
          found[row][i] = places.signs[i] * load<float>(sums, places.columns[i]);
      }
      kernels::sort_rows(found.data(), rows_);
      std::copy_n(found[rows_ / 2].begin(), std::min(kernels::kSketchRun, count - first),
                  &reader.estimates_[first]);
    }
    reader.positions_ = select_largest(reader.estimates_, rule_.kept(count));
    return reader;
  }

 private:
  std::uint8_t flags() const { return static_cast<std::uint8_t>(rows_); }
  std::size_t columns_of(std::size_t count) const {
    const double wanted = table_ * static_cast<double>(count) / static_cast<double>(rows_);
    return std::max<std::size_t>(1, static_cast<std::size_t>(wanted + 0.5));
  }
  std::size_t table_bytes(std::size_t count) const {
    return count == 0 ? 0 : rows_ * columns_of(count) * sizeof(float);
  }

  std::size_t rows_;
  double table_;
};

}  // namespace

std::shared_ptr<const Compressor> make_countsketch(SpecParameters& parameters) {
  const KeepRule rule = get_keep_rule(parameters);
  const auto rows = static_cast<std::size_t>(parameters.get_integer("rows", 5, 1, kMostRows));
  if (rows % 2 == 0) {
    throw Error(Code::InvalidArgument,
                "rows=" + std::to_string(rows) +
                    " has no middle one; try rows=" + std::to_string(rows + 1));
  }
  return std::make_shared<CountSketch>(rule, rows, parameters.get_double("table", 0.2, 1e-6, 1));
}

}  // namespace tersum::compressors
