// sketchml: the largest elements, each as one of a few values whose numbers are in a small table.
//
// Operator   Of the k largest magnitudes those that are not zero are sent (k and ties as for topk). The
//            positive ones, sorted by magnitude, are cut into 4 groups of equal size, each group of n
//            elements into L = min(buckets / 8, n) buckets of equal size; the negative ones alike. An
//            element stands for the mean of a bucket of its group. Which one is in a MinMaxSketch: T[j][h_j(i)]
//            is the smallest bucket number of all elements of the group with this place in row j, and the
//            largest of an element's numbers counts. So magnitudes can become smaller, never larger than
//            those of the own bucket.
// Source     Jiang et al., "SketchML: accelerating distributed machine learning with data sketches",
//            SIGMOD 2018: 256 buckets, 8 groups, 2 rows, 0.3 columns an element.
// Deviation  quantiles are exact; indices are in the shortest of three codes. Infinities and NaN are sent
//            alone.
// Hash       h_j(i) = mix_bits(i ^ w) c / 2^32 with the first word w of group j of the IndexSet stream, and
//            c = ceil(columns * n)
// Wire       byte 0    PayloadHeader (16 bytes), flags 0
//            byte 16   for each group, first the positive ones, small magnitudes first: uint32 n, and if that
//                      is not 0: L means, fp32; n indices (IndexCode); rows * c bucket numbers, row by
//                      row, in as many bits as L - 1 has, filled up to a byte
// Size       about 1.9 bytes an element at ratio 0.01
// Bias       neither
// Exchange   sparse merge
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <numeric>

#include "compressors/methods.hpp"
#include "compressors/selection/largest.hpp"
#include "compressors/sparse_method.hpp"
#include "compressors/text.hpp"
#include "compressors/wire/bit_stream.hpp"
#include "compressors/wire/body_reader.hpp"
#include "compressors/wire/hash.hpp"
#include "compressors/wire/index_code.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kGroups = 8;

struct SketchOptions {
  std::size_t buckets, rows;
  double columns;
};

/// A stable sort by the bytes of a key, which is several times as fast as one that compares.
template <class Key>
void sort_by(std::span<Element> elements, const Key& key) {
  Entries room(elements.size());
  std::span<Element> from = elements, to = room;
  for (unsigned shift = 0; shift < 32; shift += 8, std::swap(from, to)) {
    std::array<std::uint32_t, 256> places{};
    for (const Element& one : from) ++places[key(one) >> shift & 0xff];
    std::exclusive_scan(places.begin(), places.end(), places.begin(), 0u);
    for (const Element& one : from) to[places[key(one) >> shift & 0xff]++] = one;
  }
}

/// Bucket numbers of a group of elements.
class MinMaxSketch {
 public:
  MinMaxSketch(const SketchOptions& options, const DrawStream& stream, std::size_t elements)
      : buckets_(std::min(options.buckets / kGroups, elements)),
        columns_(
            static_cast<std::size_t>(std::ceil(options.columns * static_cast<double>(elements)))),
        bits_(static_cast<unsigned>(std::bit_width(buckets_ - 1))),
        cells_(options.rows * columns_, static_cast<std::uint8_t>(buckets_ - 1)) {
    for (std::size_t row = 0; row < options.rows; ++row) keys_.push_back(draw(stream, row)[0]);
  }

  std::size_t buckets() const noexcept { return buckets_; }
  std::size_t bytes() const noexcept { return (cells_.size() * bits_ + 7) / 8; }

  void insert(std::uint32_t element, std::size_t bucket) {
    for (std::size_t row = 0; row < keys_.size(); ++row) {
      std::uint8_t& cell = cells_[place(element, row)];
      cell = std::min(cell, static_cast<std::uint8_t>(bucket));
    }
  }
  std::size_t find(std::uint32_t element) const {
    std::uint8_t bucket = 0;
    for (std::size_t row = 0; row < keys_.size(); ++row)
      bucket = std::max(bucket, cells_[place(element, row)]);
    return bucket;
  }

  void write(std::span<std::byte> out) const {
    BitWriter writer(out);
    for (const std::uint8_t cell : cells_) writer.put(cell, bits_);
    writer.finish();
  }
  /// False if a number is that of no bucket.
  bool read(std::span<const std::byte> in) {
    BitReader reader(in);
    for (std::uint8_t& cell : cells_) cell = static_cast<std::uint8_t>(reader.get(bits_));
    return reader.at_end() &&
           std::ranges::all_of(cells_, [&](std::uint8_t cell) { return cell < buckets_; });
  }

 private:
  std::size_t place(std::uint32_t element, std::size_t row) const noexcept {
    return row * columns_ + (std::uint64_t{mix_bits(element ^ keys_[row])} * columns_ >> 32);
  }

  std::size_t buckets_, columns_;
  unsigned bits_;
  std::vector<std::uint8_t> cells_;
  std::vector<std::uint32_t> keys_;
};

class SketchMl final : public SparseMethod<SketchMl>, public SparseCoder {
 public:
  SketchMl(KeepRule rule, const SketchOptions& options)
      : SparseMethod({.name = "sketchml",
                      .wire_id = wire_id::kSketchMl,
                      .bias = Bias::Neither,
                      .aggregation = Aggregation::SparseMerge,
                      .block_count = 0,
                      .fixed_size = false,
                      .randomised = true,
                      .sparse = true},
                     "sketchml:" + to_string(rule) + ",buckets=" + std::to_string(options.buckets) +
                         ",rows=" + std::to_string(options.rows) +
                         ",columns=" + number_text(options.columns),
                     rule),
        options_(options) {}

  std::size_t max_payload_bytes(std::size_t count) const override {
    const std::size_t kept = rule_.kept(count);
    const auto most = static_cast<double>(kept), all = static_cast<double>(count);
    // Elias-Fano codes of n indices have at most n (2 + log2(count / n)) bits: most in groups of one size.
    const double indices = kept == 0 ? 0 : most * (2 + std::log2(kGroups * all / most)) / 8;
    const auto bits = static_cast<double>(std::bit_width(options_.buckets / kGroups - 1));
    const double cells =
        static_cast<double>(options_.rows) * (options_.columns * most + kGroups) * bits / 8;
    constexpr std::size_t kRest = kGroups * (sizeof(std::uint32_t) + 8);
    return kHeaderBytes + kRest + std::min(kept, options_.buckets) * sizeof(float) +
           static_cast<std::size_t>(indices + cells);
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context, CompressorState*,
                       std::span<std::byte> payload) const override {
    return encode_on_host(input, input.data(), context, payload);
  }

  Entries entries_in(std::span<const std::byte> payload, const SliceContext& context,
                     std::size_t count) const override {
    return read_entries(payload, context, count);
  }
  PassLimits limits(std::size_t count) const override { return {rule_.kept(count)}; }

  Rounds encode(Encoding& call) const override {
    const std::size_t count = call.x.size(), most = max_payload_bytes(count) - kHeaderBytes;
    const auto body = begin_payload(traits(), 0, count, most, call.payload);
    Entries chosen;
    call.passes.choose(call.x, ByRank{rule_.kept(count)}, chosen);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    const bool finite = std::ranges::all_of(chosen, is_finite);
    std::erase_if(chosen,
                  [&](const Element& one) { return one.value == 0 || is_finite(one) != finite; });
    const auto negative =
        std::ranges::stable_partition(chosen, [](const Element& one) { return one.value > 0; });
    const DrawStream stream = draw_stream(call.context, Purpose::IndexSet);
    std::size_t bytes = 0;
    const std::array<std::span<Element>, 2> sides{std::span(chosen.begin(), negative.begin()),
                                                  std::span(negative.begin(), negative.end())};
    for (const std::span<Element> side : sides) {
      sort_by(side, [](const Element& one) { return magnitude_bits(one.value); });
      for (std::size_t g = 0; g < kGroups / 2; ++g) {
        const std::size_t first = side.size() * g / (kGroups / 2),
                          end = side.size() * (g + 1) / (kGroups / 2);
        bytes += write(side.subspan(first, end - first), count, stream, body.subspan(bytes));
      }
    }
    begin_payload(traits(), 0, count, bytes, call.payload);
    call.payload = call.payload.first(kHeaderBytes + bytes);
  }

  class Reader {
   public:
    std::size_t kept() const { return elements_.size(); }
    float next(std::size_t& index) {
      index = elements_[read_].position;
      return elements_[read_++].value;
    }

   private:
    friend SketchMl;
    std::vector<Element> elements_;
    std::size_t read_ = 0;
  };

  Reader open(std::span<const std::byte> payload, const SliceContext& context,
              std::size_t count) const {
    const std::size_t bytes = payload.size() < kHeaderBytes ? 0 : payload.size() - kHeaderBytes;
    BodyReader body(checked_body(traits(), 0, count, bytes, payload));
    const DrawStream stream = draw_stream(context, Purpose::IndexSet);
    Reader reader;
    bool good = true;
    for (std::size_t g = 0; good && g < kGroups; ++g) good = read(body, count, stream, reader);
    if (!good || !body.empty()) refuse_payload(traits(), "its groups do not fit the body");
    return reader;
  }

 private:
  static bool is_finite(const Element& one) { return std::isfinite(one.value); }

  /// One group, sorted by magnitude. Returns the bytes written.
  std::size_t write(std::span<Element> group, std::size_t count, const DrawStream& stream,
                    std::span<std::byte> out) const {
    store(out.data(), 0, static_cast<std::uint32_t>(group.size()));
    if (group.empty()) return sizeof(std::uint32_t);
    MinMaxSketch sketch(options_, stream, group.size());
    std::size_t bytes = sizeof(std::uint32_t);
    for (std::size_t bucket = 0, first = 0; bucket < sketch.buckets(); ++bucket) {
      const std::size_t end = group.size() * (bucket + 1) / sketch.buckets();
      double sum = 0;
      for (std::size_t i = first; i < end; ++i) {
        sum += static_cast<double>(group[i].value);
        sketch.insert(group[i].position, bucket);
      }
      store(out.data() + bytes, 0, static_cast<float>(sum / static_cast<double>(end - first)));
      bytes += sizeof(float);
      first = end;
    }
    sort_by(group, [](const Element& one) { return one.position; });
    const Positions positions = positions_of(group);
    const IndexCode code(count, positions.size());
    code.write(positions, out.data() + bytes);
    bytes += code.bytes();
    sketch.write(out.subspan(bytes, sketch.bytes()));
    return bytes + sketch.bytes();
  }

  bool read(BodyReader& body, std::size_t count, const DrawStream& stream, Reader& reader) const {
    std::uint32_t size = 0;
    if (!body.take(size) || size > count) return false;
    if (size == 0) return true;
    const IndexCode code(count, size);
    if (code.bytes() > body.size()) return false;
    MinMaxSketch sketch(options_, stream, size);
    std::span<const std::byte> means, indices, cells;
    Positions positions;
    if (!body.take(sketch.buckets() * sizeof(float), means) || !body.take(code.bytes(), indices) ||
        !code.read(indices, positions) || !body.take(sketch.bytes(), cells) || !sketch.read(cells))
      return false;
    for (const std::uint32_t position : positions)
      reader.elements_.push_back({position, load<float>(means.data(), sketch.find(position))});
    return true;
  }

  SketchOptions options_;
};

}  // namespace

std::shared_ptr<const Compressor> make_sketchml(SpecParameters& parameters) {
  const KeepRule rule = get_keep_rule(parameters);
  SketchOptions options;
  options.buckets = static_cast<std::size_t>(parameters.get_integer("buckets", 256, 16, 2048));
  options.rows = static_cast<std::size_t>(parameters.get_integer("rows", 2, 1, 8));
  options.columns = parameters.get_double("columns", 0.3, 0.01, 4);
  if (options.buckets % kGroups != 0) {
    throw Error(Code::InvalidArgument,
                "buckets=" + std::to_string(options.buckets) +
                    " is not a multiple of 8; try buckets=" +
                    std::to_string(options.buckets / kGroups * kGroups + kGroups));
  }
  return std::make_shared<SketchMl>(rule, options);
}

}  // namespace tersum::compressors
