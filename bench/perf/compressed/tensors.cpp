#include "perf/compressed/tensors.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>

#include "compressors/spec.hpp"
#include "perf/elements.hpp"
#include "perf/values.hpp"
#include "tersum/compressor.hpp"

namespace tersum::perf {
namespace {

constexpr double kWeightDeviation = 0.02;
constexpr double kErrorOfSums = 1e-6;  // In fp32, relative to the magnitudes that are added.
constexpr std::uint16_t kFirstForeignWireId = 0x8000;

/// Any method with rounds from outside may look at shapes, for all that we know.
bool looks_at_shapes(const Options& options) {
  if (options.delta) return false;
  const auto compressor = make_compressor(options.compressor);
  const CompressorTraits& traits = compressor->traits();
  return traits.aggregation == Aggregation::Rounds &&
         (traits.wire_id >= kFirstForeignWireId ||
          compressors::needs_of(traits.name).contains("shape"));
}

/// Returns the squarest matrix of `count` elements. If that is far from square, as for a prime
/// number, it returns a square one with slightly fewer elements.
std::vector<std::size_t> matrix_of(std::size_t count) {
  const auto root = static_cast<std::size_t>(std::sqrt(static_cast<double>(count)));
  for (std::size_t rows = root; 2 * rows >= root; --rows) {
    if (count % rows == 0) return {rows, count / rows};
  }
  return {root, count / root};
}

}  // namespace

Layout make_layout(const Options& options, int ranks, std::size_t elements) {
  Layout layout;
  if (options.collective->collective != Collective::AllReduce) {
    layout.parts = static_cast<std::size_t>(ranks);
  }
  layout.part = elements / layout.parts;
  if (layout.part > 0 && looks_at_shapes(options)) {
    layout.shape = matrix_of(layout.part);
    layout.part = layout.shape[0] * layout.shape[1];
  }
  return layout;
}

double gradient_value(int rank, std::size_t index) noexcept {
  const std::uint64_t hash =
      mix_bits(mix_bits(static_cast<std::uint64_t>(rank) + 1) + index * 0x9e3779b97f4a7c15u);
  double sum = 0;  // of four uniform numbers
  for (int part = 0; part < 4; ++part) {
    sum += static_cast<double>(hash >> (16 * part) & 0xffff) / 65536.0;
  }
  return (sum - 2.0) * std::sqrt(3.0);
}

/// A weight of 16 bits that changes moves by one unit in the last place, as most do in a step of
/// training. One in eight moves further, as small weights do: by k units or more with the chance
/// 1 / 4k. In fp32 it moves by as many of bf16's units, less a random part of one.
template <class Element>
typename Element::Raw Tensors::input(int rank, std::size_t index, int version) const {
  if (!options_.delta) return Element::from_double(gradient_value(rank, index));
  auto weight = Element::from_double(kWeightDeviation * gradient_value(rank, index));
  const std::uint64_t hash = mix_bits(mix_bits(index + 1));
  const double draw = std::ldexp(static_cast<double>(hash >> 32), -32);
  if (version == 0 || draw >= options_.changed) return weight;
  const std::uint64_t units = std::max<std::uint64_t>(1, 128 / (1 + (hash >> 1 & 511)));
  const std::uint64_t step = sizeof(weight) == 2 ? units : (units << 16) - (hash >> 10 & 0xffff);
  std::uint64_t bits = 0;
  std::memcpy(&bits, &weight, sizeof(weight));
  const std::uint64_t magnitude = bits & ~std::uint64_t{0} >> (65 - 8 * sizeof(weight));
  const bool shrinks = (hash & 1) != 0 && magnitude > step;
  bits = shrinks ? bits - step : bits + step;
  std::memcpy(&weight, &bits, sizeof(weight));
  return weight;
}

void Tensors::fill(std::byte* data, int version) const {
  with_element(options_.dtype, [&](auto element) {
    using Element = decltype(element);
    for (std::size_t i = 0; i < layout_.elements(); ++i) {
      typename Element::Raw raw{};
      if (!gathers() || owner_of(i) == rank_) raw = input<Element>(rank_, i, version);
      std::memcpy(data + i * sizeof(raw), &raw, sizeof(raw));
    }
  });
}

template <class Element>
Difference Tensors::compare_as(const std::byte* data, int version) const {
  const bool scatters = options_.collective->collective == Collective::ReduceScatter;
  const double scale = !gathers() && options_.op == ReduceOp::Average ? 1.0 / ranks_ : 1.0;
  std::vector<double> norms(static_cast<std::size_t>(ranks_));
  Difference found;
  for (std::size_t i = 0; i < layout_.elements(); ++i) {
    typename Element::Raw raw;
    std::memcpy(&raw, data + i * sizeof(raw), sizeof(raw));
    if (scatters && owner_of(i) != rank_) {
      found.overwritten += raw == input<Element>(rank_, i, version) ? 0 : 1;
      continue;
    }
    const int first = gathers() ? owner_of(i) : 0, end = gathers() ? first + 1 : ranks_;
    double exact = 0, magnitudes = 0;
    for (int rank = first; rank < end; ++rank) {
      const double term = scale * Element::decode(input<Element>(rank, i, version));
      exact += term;
      magnitudes += std::fabs(term);
      norms[static_cast<std::size_t>(rank)] += term * term;
    }
    const double result = Element::decode(raw), error = std::fabs(result - exact);
    found.not_finite += std::isfinite(result) ? 0 : 1;
    found.unequal += result == exact ? 0 : 1;
    found.compressed += error <= (Element::kEpsilon + kErrorOfSums) * magnitudes ? 0 : 1;
    found.error_squared += error * error;
    found.exact_squared += exact * exact;
    found.max_abs_error = std::max(found.max_abs_error, error);
    std::uint64_t bits = 0;
    std::memcpy(&bits, &raw, sizeof(raw));
    found.hash = mix_bits(found.hash ^ bits);
  }
  for (const double norm : norms) found.bound += std::sqrt(norm);
  return found;
}

Difference Tensors::compare(const std::byte* data, int version) const {
  return with_element(options_.dtype,
                      [&](auto element) { return compare_as<decltype(element)>(data, version); });
}

}  // namespace tersum::perf
