// The passes of the twins with rounds. All memory is the device's.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "tersum/compressor.hpp"

namespace tersum::gpu::twins {

/// Of kMeasured elements, as compressors/rounds/moments.hpp adds them.
struct Moments {
  float sum, squares;
  std::uint32_t largest;  ///< bits of a magnitude
};
inline constexpr std::size_t kMeasured = 4096;
void measure(tersum::Stream stream, const float* x, std::size_t count, Moments* moments);

/// out = a * x + b * y; `out` may be either.
void combine(tersum::Stream stream, float a, const float* x, float b, const float* y, float* out,
             std::size_t count);

// ---- between the owners of shares: see compressors/rounds/code_sums.hpp ----

struct CodeTable {
  static constexpr std::int16_t kNothing = -0x8000;
  unsigned bits;
  std::array<std::int16_t, 16> values;  ///< that codes stand for
  int least, most;                      ///< of these
};

/// Messages of all ranks about `count` elements, `stride` bytes apart.
struct Inbox {
  const std::uint8_t* first;
  std::size_t stride;
  int ranks;
  std::size_t count;
};

/// Sums, counted from the least that they can be, in `bits` each. Sets `fault` for a code that stands for nothing.
void add_codes(tersum::Stream stream, const Inbox& inbox, const CodeTable& table, unsigned bits,
               std::uint8_t* sums, std::uint32_t* fault);
/// values = factor * these sums. Sets `fault` for one that is too large.
void read_sums(tersum::Stream stream, const std::uint8_t* sums, const CodeTable& table, int ranks,
               unsigned bits, float factor, float* values, std::size_t count, std::uint32_t* fault);

// ---- terngrad ----
void ternarise(tersum::Stream stream, const float* x, std::size_t count,
               const SliceContext& context, float limit, float scale, std::uint8_t* codes);

// ---- signsgd: a message is a ballot, then signs ----
enum Ballot : std::uint8_t { kVotes = 0, kAbstains = 1, kUnusable = 2 };
void vote(tersum::Stream stream, const float* x, std::size_t count, Ballot ballot,
          std::uint8_t* message);
void count_votes(tersum::Stream stream, std::uint64_t step, const Inbox& inbox,
                 std::uint8_t* result, std::uint32_t* fault);
void read_votes(tersum::Stream stream, const std::uint8_t* result, int ranks, float* values,
                std::size_t count, std::uint32_t* fault);

// ---- intsgd: for 8 and 32 bits ----
template <class Integer>
void to_integers(tersum::Stream stream, const float* x, std::size_t count,
                 const SliceContext& context, double scale, double most, Integer* numbers);
template <class Integer>
void from_integers(tersum::Stream stream, const Integer* numbers, std::size_t count, double scale,
                   float* values);

// ---- thc ----
inline constexpr std::size_t kTurned = 1024;
/// `x` [count], filled up with zeros and rotated, to `values` [all].
void turn(tersum::Stream stream, const float* x, std::size_t count, const SliceContext& context,
          float* values, std::size_t all);
/// Each of `values` becomes the point that it is rounded to.
void round_to_points(tersum::Stream stream, float* values, std::size_t count,
                     const SliceContext& context, const CodeTable& points, double limit,
                     std::uint8_t* codes);
/// What `values` [all], sums of the points of `ranks`, stand for: rotated back, and set to or taken off `out` [count].
void turn_back(tersum::Stream stream, float* values, std::size_t all, const SliceContext& context,
               double limit, int steps, int ranks, float* out, std::size_t count, bool take_off);

// ---- powersgd: as in compressors/rounds/low_rank.hpp ----
struct Factors {
  std::size_t rows, columns, rank;
  float *left, *right;
};
void multiply_right(tersum::Stream stream, const float* matrix, const Factors& factors);
void multiply_left(tersum::Stream stream, const float* matrix, const Factors& factors);
/// sum = the product; an equal share of it is taken off `rest`, unless that is null.
void multiply_factors(tersum::Stream stream, const Factors& factors, float* sum, float* rest,
                      int ranks);

}  // namespace tersum::gpu::twins
