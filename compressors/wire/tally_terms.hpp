// The sums over a gradient by which sparse methods find their thresholds, on CPUs and GPUs.
//
// All have one shape. Runs of kTallyRun elements are added in fp32, as kernels::absolute_sum() does
// it. Their sums are added in fp64, in 32 lanes likewise.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <initializer_list>

namespace tersum::compressors {

inline constexpr std::size_t kTallyRun = 1024;

/// Magnitudes are compared as these bits: NaN is larger than infinity.
constexpr std::uint32_t magnitude_bits(float x) noexcept {
  return __builtin_bit_cast(std::uint32_t, x) & 0x7fffffffu;
}

/// What an element x adds to a sum, given a threshold t.
enum class Term : unsigned {
  Value,         ///< x
  Excess,        ///< |x| - t if it reaches t
  ExcessSquare,  ///< the square of that
  Below,         ///< |x| if it does not
  Reaches,       ///< 1 if it does
  Positive,      ///< 1 if x > 0
  Negative,      ///< 1 if x < 0
  Nonfinite,     ///< 1 for infinities and NaN
};
inline constexpr unsigned kTerms = 8;

/// It has no jumps, so that loops over it become vector code.
template <Term kTerm>
constexpr float term_of(float x, float threshold) noexcept {
  const auto only_if = [](bool holds, float value) {
    const std::uint32_t mask = 0u - static_cast<std::uint32_t>(holds);
    return __builtin_bit_cast(float, __builtin_bit_cast(std::uint32_t, value) & mask);
  };
  const auto bits = static_cast<std::int32_t>(magnitude_bits(x));
  const bool reaches = bits >= static_cast<std::int32_t>(magnitude_bits(threshold));
  const float magnitude = __builtin_bit_cast(float, bits);
  const float excess = only_if(reaches, magnitude - threshold);
  switch (kTerm) {
    case Term::Value:
      return x;
    case Term::Excess:
      return excess;
    case Term::ExcessSquare:
      return excess * excess;
    case Term::Below:
      return only_if(!reaches, magnitude);
    case Term::Reaches:
      return only_if(reaches, 1);
    case Term::Positive:
      return only_if(x > 0, 1);
    case Term::Negative:
      return only_if(x < 0, 1);
    case Term::Nonfinite:
      break;
  }
  return only_if(bits >= 0x7f800000, 1);
}

namespace kernels {
/// Sum of term_of() over x in fp32, in the shape of absolute_sum(). SIMD; any thread.
float sum_terms(Term term, const float* x, float threshold, std::size_t count);
}  // namespace kernels

/// A set of terms.
class Terms {
 public:
  constexpr Terms(std::initializer_list<Term> terms) noexcept {
    for (const Term term : terms) add(term);
  }
  constexpr void add(Term term) noexcept { bits_ |= 1u << static_cast<unsigned>(term); }
  constexpr bool has(Term term) const noexcept {
    return (bits_ >> static_cast<unsigned>(term) & 1) != 0;
  }

 private:
  unsigned bits_ = 0;
};

/// The sums of the terms that were asked for; 0 for the others. Counts are exact.
struct Tally {
  double operator[](Term term) const noexcept { return sums[static_cast<unsigned>(term)]; }
  std::size_t count(Term term) const noexcept { return static_cast<std::size_t>((*this)[term]); }

  std::array<double, kTerms> sums{};
};

}  // namespace tersum::compressors
