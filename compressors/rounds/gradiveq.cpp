// gradiveq: projections of a gradient's slices on the directions in which these vary most.
//
// Operator   The gradient is cut into slices of K elements. In the first steps of a period all elements
//            are summed. From slices s of the sums come their second moment, the sum of s s^T, and the
//            `kept` leading eigenvectors U of it. In the other steps C(s) = U U^T s.
// Source     Yu et al., "GradiVeQ: vector quantization for bandwidth-efficient gradient aggregation in
//            distributed CNN training", NeurIPS 2018 (arXiv 1811.03617), algorithm 1. The eigenvectors
//            come from 30 orthogonal iterations, which begin with those of the period before.
// Rounds     1. sum of n fp32 in steps that learn; else of `kept` fp32 for each slice. What is left
//            beyond whole slices is summed as it is
// Bias       contractive: a projection
#include <algorithm>

#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/rounds/low_rank.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/state/common_state.hpp"

namespace tersum::compressors {
namespace {

struct GradiVeqOptions {
  std::size_t slice, kept;
  std::uint64_t learn, use;  ///< steps
};

class GradiVeq final : public RoundsMethod {
 public:
  explicit GradiVeq(const GradiVeqOptions& options)
      : RoundsMethod({.name = "gradiveq", .wire_id = wire_id::kGradiVeq, .bias = Bias::Contractive},
                     "gradiveq:slice=" + std::to_string(options.slice) + ",kept=" +
                         std::to_string(options.kept) + ",learn=" + std::to_string(options.learn) +
                         ",use=" + std::to_string(options.use)),
        options_(options) {}

  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const override {
    if (element_count(shape) < options_.slice) return nullptr;
    return make_common_state(state_count());
  }

  Rounds exchange(Contribution part) const override {
    const std::size_t count = part.input.size(), slices = count / options_.slice;
    const std::uint64_t place = part.context.step % (options_.learn + options_.use);
    StepBuffers* const state = slices > 0 ? &buffers(part, state_count()) : nullptr;
    const std::span<float> next(state ? state->next(0, 0) : nullptr, state ? state_count() : 0);
    if (state) std::copy_n(state->current(0, 0), next.size(), next.data());
    const auto moment = next.first(state ? options_.slice * options_.slice : 0);
    const auto basis = next.subspan(moment.size());
    if (slices == 0 || place < options_.learn || is_empty(basis)) {
      std::ranges::copy(part.input, part.sum.begin());
      co_yield Reduce(part.sum);
      std::ranges::fill(part.rest, 0.0f);
      if (state) learn(part, place, moment, basis);
    } else {
      const std::size_t whole = slices * options_.slice;
      std::vector<float> sent(slices * options_.kept + count - whole);
      for (std::size_t s = 0; s < slices; ++s)
        for (std::size_t k = 0; k < options_.kept; ++k)
          sent[s * options_.kept + k] =
              kernels::dot(part.input.data() + s * options_.slice,
                           basis.data() + k * options_.slice, options_.slice);
      std::ranges::copy(part.input.subspan(whole), sent.end() - static_cast<long>(count - whole));
      co_yield Reduce(std::span(sent));
      std::ranges::fill(part.sum, 0.0f);
      for (std::size_t s = 0; s < slices; ++s)
        for (std::size_t k = 0; k < options_.kept; ++k)
          kernels::add_scaled(part.sum.data() + s * options_.slice, sent[s * options_.kept + k],
                              basis.data() + k * options_.slice, options_.slice);
      std::copy(sent.end() - static_cast<long>(count - whole), sent.end(),
                part.sum.begin() + static_cast<long>(whole));
      part.take_off_share();
    }
    if (state) state->mark_written(0, next.size());
  }

 private:
  /// The second moment, then the basis.
  std::size_t state_count() const noexcept {
    return options_.slice * (options_.slice + options_.kept);
  }
  static bool is_empty(std::span<const float> basis) {
    return std::ranges::all_of(basis, [](float x) { return x == 0; });
  }

  /// From the sums, which are the same on all ranks.
  void learn(const Contribution& part, std::uint64_t place, std::span<float> moment,
             std::span<float> basis) const {
    const std::size_t size = options_.slice;
    if (place == 0) std::ranges::fill(moment, 0.0f);
    for (std::size_t first = 0; first + size <= part.sum.size(); first += size)
      for (std::size_t i = 0; i < size; ++i)
        kernels::add_scaled(moment.data() + i * size, part.sum[first + i], part.sum.data() + first,
                            size);
    if (place + 1 < options_.learn) return;
    MatrixShape shape({}, 0);
    shape.rows = shape.columns = size;
    shape.rank = options_.kept;
    fill_empty_columns(basis.data(), size, shape.rank, part.context);
    std::vector<float> product(basis.size());
    for (int iteration = 0; iteration < 30; ++iteration) {
      orthonormalise(basis.data(), size, shape.rank);
      multiply_right(shape, moment.data(), basis.data(), product.data());
      std::ranges::copy(product, basis.begin());
    }
    orthonormalise(basis.data(), size, shape.rank);
  }

  GradiVeqOptions options_;
};

}  // namespace

std::shared_ptr<const Compressor> make_gradiveq(SpecParameters& parameters) {
  GradiVeqOptions options;
  const auto get = [&](const char* key, std::int64_t usual, std::int64_t most) {
    return static_cast<std::size_t>(parameters.get_integer(key, usual, 1, most));
  };
  options.slice = get("slice", 256, 4096);
  options.kept = get("kept", 32, static_cast<std::int64_t>(options.slice));
  options.learn = get("learn", 10, 1'000'000);
  options.use = get("use", 90, 1'000'000'000);
  return std::make_shared<GradiVeq>(options);
}

}  // namespace tersum::compressors
