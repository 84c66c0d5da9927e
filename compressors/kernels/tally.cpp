// Plain loops, so that GPUs can share their terms. The compiler makes each target's vector code.
#include "compressors/wire/tally_terms.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "compressors/kernels/tally.cpp"
#include <hwy/foreach_target.h>  // IWYU pragma: keep
#include <hwy/highway.h>

HWY_BEFORE_NAMESPACE();
namespace tersum::compressors {
namespace HWY_NAMESPACE {

template <Term kTerm>
float sum_term(const float* x, float threshold, std::size_t count) {
  constexpr std::size_t kLanes = 32;
  float lanes[kLanes] = {};
  for (; count >= kLanes; count -= kLanes, x += kLanes) {
#pragma GCC unroll 4  // of vectors: unrolled at once, the loop would stay scalar
    for (std::size_t lane = 0; lane < kLanes; ++lane)
      lanes[lane] += term_of<kTerm>(x[lane], threshold);
  }
  for (std::size_t lane = 0; lane < count; ++lane)
    lanes[lane] += term_of<kTerm>(x[lane], threshold);
  for (std::size_t step = kLanes / 2; step > 0; step /= 2)
    for (std::size_t lane = 0; lane < step; ++lane) lanes[lane] += lanes[lane + step];
  return lanes[0];
}

float sum_terms(Term term, const float* x, float threshold, std::size_t count) {
  static constexpr std::array<float (*)(const float*, float, std::size_t), kTerms> kSums{
      sum_term<Term::Value>,    sum_term<Term::Excess>,   sum_term<Term::ExcessSquare>,
      sum_term<Term::Below>,    sum_term<Term::Reaches>,  sum_term<Term::Positive>,
      sum_term<Term::Negative>, sum_term<Term::Nonfinite>};
  return kSums[static_cast<unsigned>(term)](x, threshold, count);
}

}  // namespace HWY_NAMESPACE
}  // namespace tersum::compressors
HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tersum::compressors::kernels {
namespace {
HWY_EXPORT(sum_terms);
}  // namespace

float sum_terms(Term term, const float* x, float threshold, std::size_t count) {
  return HWY_DYNAMIC_DISPATCH(sum_terms)(term, x, threshold, count);
}

}  // namespace tersum::compressors::kernels
#endif
