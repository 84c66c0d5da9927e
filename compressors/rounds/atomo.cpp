// atomo: some singular vectors of a gradient that is a matrix, drawn so that the average is right.
//
// Operator   M = sum of s_i u_i v_i^T (singular value decomposition, first dimension times all others).
//            The term i is sent with probability p_i, as s_i / p_i u_i v_i^T. The p_i add up to `rank`
//            and make the variance smallest: going from the largest s_i to the smallest, p_i = 1 as long
//            as s_i is more than its share, s_i (rank left) > sum of the s_j left; then
//            p_i = s_i (rank left) / sum of the s_j left.
//            What is no matrix, or no larger than its factors, is summed as it is.
// Source     Wang et al., "ATOMO: communication-efficient learning via atomic sparsification", NeurIPS
//            2018 (arXiv 1806.04090), algorithm 1 and section 4 (spectral-ATOMO).
// Rounds     1. to all: how many terms (uint64), then for each fp32: rows numbers s_i / p_i u_i, columns
//            numbers v_i
// Bias       unbiased. Each step takes a singular value decomposition, which is slow
#include <algorithm>
#include <cmath>
#include <cstring>
#include <functional>
#include <numeric>
#include <utility>

#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/rounds/low_rank.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

/// s u v^T.
struct SingularTerm {
  std::vector<float> left, right;  // s u, and v
  double square = 0;               // of s

  void measure() { square = kernels::dot(left.data(), left.data(), left.size()); }
};

/// Terms with orthonormal `right` whose sum is the matrix. Each takes the direction of the longest row out of all rows,
/// until only rounding errors are left. A layer's gradient needs no more terms than it has seen samples.
std::vector<SingularTerm> orthogonal_terms(std::span<const float> matrix,
                                           const MatrixShape& shape) {
  std::vector<float> rest(matrix.begin(), matrix.end()), squares(shape.rows);
  const auto row = [&](std::size_t i) { return rest.data() + i * shape.columns; };
  const auto total = [&] { return std::accumulate(squares.begin(), squares.end(), 0.0); };
  for (std::size_t i = 0; i < shape.rows; ++i)
    squares[i] = kernels::dot(row(i), row(i), shape.columns);
  const double all = total();
  const SingularTerm empty{std::vector<float>(shape.rows), std::vector<float>(shape.columns), all};
  if (!std::isfinite(all)) return {empty};
  std::vector<SingularTerm> terms;
  while (terms.size() < std::min(shape.rows, shape.columns) && total() > 1e-12 * all) {
    const auto longest =
        static_cast<std::size_t>(std::ranges::max_element(squares) - squares.begin());
    SingularTerm& term = terms.emplace_back(empty);
    kernels::multiply(row(longest), 1 / std::sqrt(squares[longest]), term.right.data(),
                      shape.columns);
    for (std::size_t i = 0; i < shape.rows; ++i) {
      term.left[i] = kernels::dot(row(i), term.right.data(), shape.columns);
      kernels::add_scaled(row(i), -term.left[i], term.right.data(), shape.columns);
      squares[i] = kernels::dot(row(i), row(i), shape.columns);
    }
    term.measure();
  }
  return terms;
}

/// Turns two terms so that their `left` are orthogonal; their sum stays. False if they are, as far as fp32 can tell.
bool turn_apart(SingularTerm& a, SingularTerm& b) {
  const double overlap = kernels::dot(a.left.data(), b.left.data(), a.left.size());
  if (!(std::fabs(overlap) > 1e-6 * std::sqrt(a.square * b.square))) return false;
  const double slope = (b.square - a.square) / (2 * overlap);
  const double tangent = (slope < 0 ? -1 : 1) / (std::fabs(slope) + std::sqrt(1 + slope * slope));
  const double cosine = 1 / std::sqrt(1 + tangent * tangent);
  const auto c = static_cast<float>(cosine), s = static_cast<float>(cosine * tangent);
  for (const auto side : {&SingularTerm::left, &SingularTerm::right})
    for (std::size_t k = 0; k < (a.*side).size(); ++k) {
      const float x = (a.*side)[k], y = (b.*side)[k];
      (a.*side)[k] = c * x - s * y;
      (b.*side)[k] = s * x + c * y;
    }
  a.measure();
  b.measure();
  return true;
}

/// One-sided Jacobi; in no order.
std::vector<SingularTerm> singular_terms(std::span<const float> matrix, const MatrixShape& shape) {
  std::vector<SingularTerm> terms = orthogonal_terms(matrix, shape);
  bool turned = true;
  for (int sweep = 0; sweep < 30 && std::exchange(turned, false); ++sweep)
    for (std::size_t i = 0; i < terms.size(); ++i)
      for (std::size_t j = i + 1; j < terms.size(); ++j) turned |= turn_apart(terms[i], terms[j]);
  return terms;
}

/// `values` descend.
std::vector<double> probabilities(std::span<const double> values, double budget) {
  std::vector<double> result(values.size());
  double left = std::accumulate(values.begin(), values.end(), 0.0);
  std::size_t i = 0;
  for (; i < values.size() && budget >= 1 && values[i] * budget > left; ++i, --budget) {
    result[i] = 1;
    left -= values[i];
  }
  for (; i < values.size() && left > 0; ++i)
    result[i] = std::min(1.0, values[i] * std::max(0.0, budget) / left);
  return result;
}

class Atomo final : public RoundsMethod {
 public:
  explicit Atomo(std::size_t rank)
      : RoundsMethod({.name = "atomo",
                      .wire_id = wire_id::kAtomo,
                      .bias = Bias::Unbiased,
                      .fixed_size = false,
                      .randomised = true,
                      .feeds_back = false},
                     "atomo:rank=" + std::to_string(rank)),
        rank_(rank) {}

  Rounds exchange(Contribution part) const override {
    const MatrixShape shape(part.shape, rank_);
    if (shape.rank == 0) {
      std::ranges::copy(part.input, part.sum.begin());
      co_yield Reduce(part.sum);
      co_return;
    }
    const std::size_t term = (shape.rows + shape.columns) * sizeof(float);
    const std::vector<std::byte> own = draw_terms(part, shape);
    Mail mail;
    mail.gather(part, own, sizeof(std::uint64_t) + std::min(shape.rows, shape.columns) * term);
    co_yield mail.round();
    std::ranges::fill(part.sum, 0.0f);
    std::vector<float> factors(shape.rows + shape.columns);
    for (int r = 0; r < part.ranks; ++r) {
      const std::span<const std::byte> message = r == part.rank ? own : mail.from(r);
      if (message.size() < sizeof(std::uint64_t) ||
          load<std::uint64_t>(message.data()) != (message.size() - sizeof(std::uint64_t)) / term ||
          (message.size() - sizeof(std::uint64_t)) % term != 0)
        refuse_payload(traits(), "its size is not that of as many terms as it says");
      for (std::size_t at = sizeof(std::uint64_t); at < message.size(); at += term) {
        std::memcpy(factors.data(), message.data() + at, term);
        for (std::size_t i = 0; i < shape.rows; ++i)
          kernels::add_scaled(part.sum.data() + i * shape.columns, factors[i],
                              factors.data() + shape.rows, shape.columns);
      }
    }
  }

 private:
  std::vector<std::byte> draw_terms(const Contribution& part, const MatrixShape& shape) const {
    std::vector<SingularTerm> terms = singular_terms(part.input, shape);
    const bool is_finite =
        std::ranges::all_of(terms, [](const auto& term) { return std::isfinite(term.square); });
    if (is_finite) std::ranges::stable_sort(terms, std::greater(), &SingularTerm::square);
    std::vector<double> values;
    for (const SingularTerm& term : terms) values.push_back(std::sqrt(term.square));
    const std::vector<double> chances = probabilities(values, static_cast<double>(rank_));

    const DrawStream stream = draw_stream(part.context, Purpose::Rounding);
    std::vector<std::byte> bytes(sizeof(std::uint64_t));
    std::uint64_t sent = 0;
    for (std::size_t i = 0; i < terms.size(); ++i) {
      // Of a gradient that is not finite the first term is, so that all ranks hear of it.
      if (is_finite ? (draw(stream, i)[0] + 0.5) * 0x1p-32 >= chances[i] : i > 0) continue;
      const double scale = is_finite ? 1 / chances[i] : std::nan("");
      for (float& value : terms[i].left) value = static_cast<float>(value * scale);
      for (const std::vector<float>* side : {&terms[i].left, &terms[i].right}) {
        const auto factor = std::as_bytes(std::span(*side));
        bytes.insert(bytes.end(), factor.begin(), factor.end());
      }
      ++sent;
    }
    store(bytes.data(), 0, sent);
    return bytes;
  }

  std::size_t rank_;
};

}  // namespace

std::shared_ptr<const Compressor> make_atomo(SpecParameters& parameters) {
  return std::make_shared<Atomo>(
      static_cast<std::size_t>(parameters.get_integer("rank", 3, 1, 1024)));
}

}  // namespace tersum::compressors
