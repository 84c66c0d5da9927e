// nonzeros: the elements that are not zero.
//
// Operator   C(x) = x; -0 becomes 0
// Wire       byte 0     PayloadHeader (16 bytes), flags: 0, or 1 if all elements are sent
//            flags 0    one bit for each block of 64 elements: 1 if one of them is not zero; the
//                       last byte is filled up with zeros. Then 64 bits for each such block, 1 for
//                       an element that is not zero, first element in the lowest bit. Then those
//                       elements, fp32
//            flags 1    all elements, fp32
// Size       16 + ceil(B / 8) + 8 M + 4 K for K elements in M of B = ceil(count / 64) blocks;
//            at most 16 + 4 count
// Bias       none
// Exchange   of sums: see src/exchange/sparse_merge.cpp
#include "compressors/nonzeros.hpp"

#include <algorithm>
#include <array>
#include <bit>

#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/payload.hpp"
#include "compressors/wire/wire_ids.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kBlock = 64;
constexpr std::size_t kScan = 4096;  // elements at once: whole blocks
constexpr std::uint8_t kAll = 1;     // flags

/// Calls visit(index) in order for every element that is not zero.
template <class Visit>
void visit_nonzeros(std::span<const float> x, const Visit& visit) {
  std::array<std::uint32_t, kScan> positions;
  for (std::size_t first = 0; first < x.size(); first += kScan) {
    const std::size_t found = kernels::select_at_least(x.data() + first, 1, positions.data(),
                                                       std::min(kScan, x.size() - first));
    for (std::size_t i = 0; i < found; ++i) visit(first + positions[i]);
  }
}

/// Where the parts of a body are.
struct Layout {
  std::size_t count;         ///< elements in all
  std::size_t blocks = 0;    ///< with elements that are not zero
  std::size_t elements = 0;  ///< that are not zero

  std::size_t mark_bytes() const { return ((count + kBlock - 1) / kBlock + 7) / 8; }
  std::size_t values_at() const { return mark_bytes() + blocks * sizeof(std::uint64_t); }
  std::size_t bytes() const { return values_at() + elements * sizeof(float); }
};

Layout layout_of(std::span<const float> x) {
  Layout layout{x.size()};
  std::size_t last = x.size();  // no block
  visit_nonzeros(x, [&](std::size_t index) {
    layout.blocks += index / kBlock != last ? 1 : 0;
    last = index / kBlock;
    ++layout.elements;
  });
  return layout;
}

class Nonzeros final : public Compressor {
 public:
  const CompressorTraits& traits() const noexcept override { return traits_; }
  std::string spec() const override { return std::string(traits_.name); }
  std::size_t max_payload_bytes(std::size_t count) const override {
    return kHeaderBytes + count * sizeof(float);
  }

  std::size_t compress(std::span<const float> input, const SliceContext&, CompressorState*,
                       std::span<std::byte> payload) const override {
    const Layout layout = layout_of(input);
    const std::size_t all = input.size_bytes();
    const bool packed = layout.bytes() < all;
    const auto body = begin_payload(traits_, packed ? 0 : kAll, input.size(),
                                    packed ? layout.bytes() : all, payload);
    if (packed)
      pack(input, layout, body.data());
    else if (all > 0)
      std::memcpy(body.data(), input.data(), all);
    return kHeaderBytes + body.size();
  }

  void decompress(std::span<const std::byte> payload, const SliceContext&,
                  std::span<float> output) const override {
    const Body body = open(payload, output.size());
    if (body.all) {
      if (!output.empty()) std::memcpy(output.data(), body.bytes, output.size_bytes());
      return;
    }
    std::ranges::fill(output, 0.0f);
    visit(body, [&](std::size_t index, float value) { output[index] = value; });
  }

  void decompress_add(std::span<const std::byte> payload, const SliceContext&, float scale,
                      std::span<float> accumulator) const override {
    const Body body = open(payload, accumulator.size());
    if (body.all) {
      for (std::size_t i = 0; i < accumulator.size(); ++i)
        accumulator[i] += scale * load<float>(body.bytes, i);
      return;
    }
    visit(body, [&](std::size_t index, float value) { accumulator[index] += scale * value; });
  }

 private:
  struct Body {
    const std::byte* bytes;
    Layout layout;
    bool all;
  };

  static void pack(std::span<const float> x, const Layout& layout, std::byte* body) {
    std::memset(body, 0, layout.values_at());
    std::byte* const values = body + layout.values_at();
    std::size_t last = x.size(), block = 0, element = 0;
    std::uint64_t bits = 0;
    visit_nonzeros(x, [&](std::size_t index) {
      if (index / kBlock != last) {
        if (bits != 0) store(body + layout.mark_bytes(), block++, bits);
        bits = 0;
        last = index / kBlock;
        body[last / 8] |= std::byte{1} << last % 8;
      }
      bits |= std::uint64_t{1} << index % kBlock;
      store(values, element++, x[index]);
    });
    if (bits != 0) store(body + layout.mark_bytes(), block, bits);
  }

  /// Calls found(block, bits) for each mark, in order.
  template <class Found>
  static void visit_blocks(const std::byte* body, const Layout& layout, const Found& found) {
    std::size_t read = 0;
    for (std::size_t i = 0; i < layout.mark_bytes(); ++i)
      for (auto marks = std::to_integer<unsigned>(body[i]); marks != 0; marks &= marks - 1)
        found(8 * i + static_cast<std::size_t>(std::countr_zero(marks)),
              load<std::uint64_t>(body + layout.mark_bytes(), read++));
  }

  template <class Visit>
  static void visit(const Body& body, const Visit& visit) {
    std::size_t read = 0;
    visit_blocks(body.bytes, body.layout, [&](std::size_t block, std::uint64_t bits) {
      for (; bits != 0; bits &= bits - 1)
        visit(block * kBlock + static_cast<std::size_t>(std::countr_zero(bits)),
              load<float>(body.bytes + body.layout.values_at(), read++));
    });
  }

  Body open(std::span<const std::byte> payload, std::size_t count) const {
    const bool all = payload.size() >= kHeaderBytes && payload[3] == std::byte{kAll};
    const std::size_t bytes =
        all ? count * sizeof(float) : std::max(payload.size(), kHeaderBytes) - kHeaderBytes;
    const auto body = checked_body(traits_, all ? kAll : 0, count, bytes, payload);
    Layout layout{count};
    if (all) return {body.data(), layout, true};
    if (bytes < layout.mark_bytes()) refuse_payload(traits_, "marks are cut off");
    for (std::size_t i = 0; i < layout.mark_bytes(); ++i)
      layout.blocks += static_cast<std::size_t>(std::popcount(std::to_integer<unsigned>(body[i])));
    if (bytes < layout.values_at()) refuse_payload(traits_, "blocks are cut off");
    visit_blocks(body.data(), layout, [&](std::size_t block, std::uint64_t bits) {
      if (block * kBlock + static_cast<std::size_t>(std::bit_width(bits)) > count)
        refuse_payload(traits_, "an element is beyond the last one");
      layout.elements += static_cast<std::size_t>(std::popcount(bits));
    });
    if (bytes != layout.bytes())
      refuse_payload(traits_, "there are more or fewer values than bits");
    return {body.data(), layout, false};
  }

  const CompressorTraits traits_{.name = "nonzeros",
                                 .wire_id = wire_id::kNonzeros,
                                 .wire_version = 1,
                                 .bias = Bias::Unbiased,
                                 .aggregation = Aggregation::Recompress,
                                 .block_count = kBlock,
                                 .fixed_size = false,
                                 .randomised = false,
                                 .sparse = false,
                                 .payload_dtype = DType::Float32,
                                 .feeds_back = false};
};

}  // namespace

std::shared_ptr<const Compressor> nonzeros() {
  return std::make_shared<const Nonzeros>();
}

}  // namespace tersum::compressors
