// chunkedtopk: the largest elements of every chunk, in 14 bits each.
//
// Operator   Of each chunk the k elements of largest magnitude are sent, of a shorter last one of n
//            elements ceil(k n / chunk); ties as for topk. All that are sent fall into four
//            classes: by sign, and by whether |x| is below the mean magnitude of all of them. Each
//            is decoded as the mean of its class.
// Source     Sarfi et al., "Communication efficient LLM pre-training with SparseLoCo" (arXiv
//            2508.15706): top-k in chunks of 64 x 64 with 12-bit indices and 2-bit values.
// Deviation  the four classes; a chunk is a row of elements, not a tile of a matrix.
// Wire       byte 0      PayloadHeader (16 bytes), flags 0
//            byte 16     4 means, fp32; 0 for a class without elements
//            byte 32     for each element that is sent, in the order of their indices: its index in
//                        the chunk in log2(chunk) bits, then its class in 2 (1: negative, 2: not
//                        below the mean magnitude); first bit lowest, filled up with zeros to a
//                        byte
// Size       32 + ceil(K (log2(chunk) + 2) / 8) for K elements, 16 for none; fixed
// Bias       contractive: ||C(x) - x||^2 = ||x||^2 - the sum of n m^2 over the classes
// Exchange   sparse merge
#include <algorithm>
#include <array>
#include <bit>
#include <cmath>

#include "compressors/methods.hpp"
#include "compressors/recipe.hpp"
#include "compressors/selection/largest.hpp"
#include "compressors/sparse_method.hpp"
#include "compressors/wire/bit_stream.hpp"
#include "compressors/wire/block_scales.hpp"

namespace tersum::compressors {
namespace {

using Means = std::array<float, 4>;

class ChunkedTopK final : public SparseMethod<ChunkedTopK>, public HasRecipe {
 public:
  ChunkedTopK(std::size_t chunk, std::size_t k)
      : SparseMethod({.name = "chunkedtopk",
                      .wire_id = wire_id::kChunkedTopK,
                      .wire_version = 1,
                      .bias = Bias::Contractive,
                      .aggregation = Aggregation::SparseMerge,
                      .block_count = 0,
                      .fixed_size = true,
                      .randomised = false,
                      .sparse = true},
                     "chunkedtopk:chunk=" + std::to_string(chunk) + ",k=" + std::to_string(k), {}),
        chunk_(chunk),
        k_(k),
        index_bits_(static_cast<unsigned>(std::bit_width(chunk) - 1)) {}

  std::size_t max_payload_bytes(std::size_t count) const override {
    return kHeaderBytes + body_bytes(count);
  }

  std::size_t compress(std::span<const float> input, const SliceContext&, CompressorState*,
                       std::span<std::byte> payload) const override {
    const auto body = begin_payload(traits(), 0, input.size(), body_bytes(input.size()), payload);
    if (input.empty()) return kHeaderBytes;
    Positions positions;
    positions.reserve(kept_in(input.size()));
    for (std::size_t first = 0; first < input.size(); first += chunk_) {
      const auto chunk = input.subspan(first, std::min(chunk_, input.size() - first));
      for (const std::uint32_t i : select_largest(chunk, kept_in(chunk.size()))) {
        positions.push_back(static_cast<std::uint32_t>(first) + i);
      }
    }
    write(input, positions, body);
    return kHeaderBytes + body.size();
  }

  class Reader {
   public:
    std::size_t kept() const { return kept_; }
    float next(std::size_t& index) {
      // The last chunk may have fewer elements, but nothing follows it.
      index = read_++ / method_->k_ * method_->chunk_ + bits_.get(method_->index_bits_);
      return means_[bits_.get(2)];
    }

   private:
    friend ChunkedTopK;
    Reader(const ChunkedTopK& method, std::size_t kept, std::span<const std::byte> body)
        : method_(&method), kept_(kept), bits_(body.subspan(kept == 0 ? 0 : sizeof(Means))) {
      if (kept > 0) means_ = load<Means>(body.data());
    }

    const ChunkedTopK* method_;
    std::size_t kept_;
    std::size_t read_ = 0;
    Means means_{};
    BitReader bits_;
  };

  Reader open(std::span<const std::byte> payload, const SliceContext&, std::size_t count) const {
    const auto body = checked_body(traits(), 0, count, body_bytes(count), payload);
    const Reader reader(*this, kept_in(count), body);
    Reader check = reader;
    std::size_t next = 0;  // the smallest index that may follow
    for (std::size_t i = 0; i < check.kept(); ++i) {
      std::size_t index = 0;
      check.next(index);
      if (index < next || index >= count) {
        refuse_payload(traits(), "indices are not ascending numbers below count");
      }
      next = index + 1;
    }
    if (count > 0 && !check.bits_.at_end()) refuse_payload(traits(), "unused bits are set");
    return reader;
  }

  void describe(Recipe& recipe) const override {
    recipe.chunk = chunk_;
    recipe.keep.k = k_;
  }

 private:
  std::size_t kept_in(std::size_t count) const {
    return count / chunk_ * k_ + (count % chunk_ * k_ + chunk_ - 1) / chunk_;
  }
  std::size_t body_bytes(std::size_t count) const {
    return count == 0 ? 0 : sizeof(Means) + (kept_in(count) * (index_bits_ + 2) + 7) / 8;
  }

  void write(std::span<const float> x, const Positions& positions,
             std::span<std::byte> body) const {
    // Sums are made chunk by chunk, so that a GPU can have the same bits.
    const auto chunk_from = [&](std::size_t n) {
      return std::span(positions).subspan(n, std::min(k_, positions.size() - n));
    };
    double magnitudes = 0;
    for (std::size_t n = 0; n < positions.size(); n += k_) {
      double own = 0;
      for (const std::uint32_t i : chunk_from(n)) own += std::fabs(static_cast<double>(x[i]));
      magnitudes += own;
    }
    const double mean = magnitudes / static_cast<double>(positions.size());
    std::array<double, 4> sums{};
    std::array<std::size_t, 4> members{};
    BitWriter bits(body.subspan(sizeof(Means)));
    for (std::size_t n = 0; n < positions.size(); n += k_) {
      std::array<double, 4> own{};
      for (const std::uint32_t i : chunk_from(n)) {
        const double value = static_cast<double>(x[i]);
        const unsigned kind = (std::signbit(value) ? 1u : 0u) + (std::fabs(value) < mean ? 0u : 2u);
        own[kind] += value;
        ++members[kind];
        bits.put(i % static_cast<std::uint32_t>(chunk_), index_bits_);
        bits.put(kind, 2);
      }
      for (std::size_t kind = 0; kind < sums.size(); ++kind) sums[kind] += own[kind];
    }
    bits.finish();
    Means means{};
    for (std::size_t kind = 0; kind < means.size(); ++kind) {
      if (members[kind] > 0) {
        means[kind] =
            with_usual_nan(static_cast<float>(sums[kind] / static_cast<double>(members[kind])));
      }
    }
    store(body.data(), 0, means);
  }

  std::size_t chunk_;
  std::size_t k_;
  unsigned index_bits_;
};

}  // namespace

std::shared_ptr<const Compressor> make_chunkedtopk(SpecParameters& parameters) {
  const auto chunk = static_cast<std::size_t>(parameters.get_integer("chunk", 4096, 16, 65536));
  if (!std::has_single_bit(chunk)) {
    throw Error(Code::InvalidArgument,
                "chunk=" + std::to_string(chunk) +
                    " is not a power of two; try chunk=" + std::to_string(std::bit_ceil(chunk)));
  }
  const std::int64_t most = static_cast<std::int64_t>(chunk);
  const auto k = parameters.get_integer("k", std::max<std::int64_t>(1, most / 64), 1, most);
  return std::make_shared<ChunkedTopK>(chunk, static_cast<std::size_t>(k));
}

}  // namespace tersum::compressors
