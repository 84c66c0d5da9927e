// What round_passes.hpp declares. A part of twins.cu.
#pragma once

#include "cuda/twins/numbers.cuh"
#include "cuda/twins/round_passes.hpp"

namespace tersum::gpu::twins {

void measure(tersum::Stream stream, const float* x, std::size_t count, Moments* moments) {
  for_each_by_warp(stream, groups_of(count, kMeasured), [=] TERSUM_PASS(std::size_t run) {
    const Warp warp;
    const float* const own = x + run * kMeasured;
    const std::size_t size = size_of_group(run, count, kMeasured);
    const Moments found{warp.sum(size, [&](std::size_t i) { return own[i]; }),
                        warp.sum(size, [&](std::size_t i) { return own[i] * own[i]; }),
                        largest_magnitude(warp, own, size)};
    warp.once([&] { moments[run] = found; });
  });
}

void combine(tersum::Stream stream, float a, const float* x, float b, const float* y, float* out,
             std::size_t count) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) { out[i] = a * x[i] + b * y[i]; });
}

TERSUM_PASS inline const Byte* message_of(const Inbox& inbox, int rank) {
  return inbox.first + static_cast<std::size_t>(rank) * inbox.stride;
}

void add_codes(tersum::Stream stream, const Inbox& inbox, const CodeTable& table, unsigned bits,
               Byte* sums, std::uint32_t* fault) {
  const Packed in{inbox.count, table.bits}, out{inbox.count, bits};
  for_each(stream, out.groups(), [=] TERSUM_PASS(std::size_t group) {
    out.write(sums, group, [&](std::size_t i) {
      int sum = 0;
      for (int rank = 0; rank < inbox.ranks; ++rank) {
        const int value = table.values[in.at(message_of(inbox, rank), i)];
        if (value == CodeTable::kNothing) *fault = 1;
        sum += value - table.least;
      }
      return sum;
    });
  });
}

void read_sums(tersum::Stream stream, const Byte* sums, const CodeTable& table, int ranks,
               unsigned bits, float factor, float* values, std::size_t count,
               std::uint32_t* fault) {
  const int least = ranks * table.least, most = ranks * table.most;
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    const int sum = least + static_cast<int>(Packed{count, bits}.at(sums, i));
    if (sum > most) *fault = 1;
    values[i] = factor * static_cast<float>(sum);
  });
}

void ternarise(tersum::Stream stream, const float* x, std::size_t count,
               const SliceContext& context, float limit, float scale, Byte* codes) {
  const Packed packed{count, 2};
  const Draws draws(context, Purpose::Rounding);
  for_each(stream, packed.groups(), [=] TERSUM_PASS(std::size_t group) {
    Draws own = draws;
    packed.write(codes, group, [&](std::size_t i) {
      return scale > 0
                 ? static_cast<int>(floorf(clamped(x[i], -limit, limit) / scale + own.part(i)))
                 : 0;
    });
  });
}

void vote(tersum::Stream stream, const float* x, std::size_t count, Ballot ballot, Byte* message) {
  const Packed signs{count, 1};
  for_each(stream, 1 + signs.groups(), [=] TERSUM_PASS(std::size_t byte) {
    if (byte == 0) message[0] = ballot;
    if (byte > 0) signs.write(message + 1, byte - 1, [&](std::size_t i) { return sign_of(x[i]); });
  });
}

void count_votes(tersum::Stream stream, std::uint64_t step, const Inbox& inbox, Byte* result,
                 std::uint32_t* fault) {
  const Packed signs{inbox.count, 1};
  for_each(stream, 1, [=] TERSUM_PASS(std::size_t) {
    result[0] = kAbstains;
    for (int rank = 0; rank < inbox.ranks; ++rank) {
      const Byte ballot = *message_of(inbox, rank);
      if (ballot > kUnusable) *fault = 1;
      if (ballot != kAbstains && result[0] != kUnusable) result[0] = ballot;
    }
  });
  for_each(stream, signs.groups(), [=] TERSUM_PASS(std::size_t group) {
    signs.write(result + 1, group, [&](std::size_t i) {
      int lead = 0;  // of the negative ones
      for (int rank = 0; rank < inbox.ranks; ++rank)
        if (const Byte* message = message_of(inbox, rank); *message == kVotes)
          lead += signs.at(message + 1, i) != 0 ? 1 : -1;
      return result[0] == kVotes && lead + static_cast<int>((i + step) % 2) > 0;
    });
  });
}

void read_votes(tersum::Stream stream, const Byte* result, int ranks, float* values,
                std::size_t count, std::uint32_t* fault) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    if (*result > kUnusable) *fault = 1;
    const float size = *result == kVotes      ? static_cast<float>(ranks)
                       : *result == kAbstains ? 0
                                              : float_of(kNan);
    values[i] = flipped(size, Packed{count, 1}.at(result + 1, i));
  });
}

template <class Integer>
void to_integers(tersum::Stream stream, const float* x, std::size_t count,
                 const SliceContext& context, double scale, double most, Integer* numbers) {
  const Draws draws(context, Purpose::Rounding);
  for_each(stream, groups_of(count, 8), [=] TERSUM_PASS(std::size_t group) {
    Draws own = draws;
    for (std::size_t i = 8 * group; i < 8 * group + 8 && i < count; ++i)
      numbers[i] = static_cast<Integer>(clamped(floor(scale * x[i] + own.part(i)), -most, most));
  });
}

template <class Integer>
void from_integers(tersum::Stream stream, const Integer* numbers, std::size_t count, double scale,
                   float* values) {
  for_each(stream, count, [=] TERSUM_PASS(std::size_t i) {
    values[i] = numbers[count] != 0 ? float_of(kNan) : static_cast<float>(numbers[i] / scale);
  });
}

template void to_integers(tersum::Stream, const float*, std::size_t, const SliceContext&, double,
                          double, std::int8_t*);
template void to_integers(tersum::Stream, const float*, std::size_t, const SliceContext&, double,
                          double, std::int32_t*);
template void from_integers(tersum::Stream, const std::int8_t*, std::size_t, double, float*);
template void from_integers(tersum::Stream, const std::int32_t*, std::size_t, double, float*);

void turn(tersum::Stream stream, const float* x, std::size_t count, const SliceContext& context,
          float* values, std::size_t all) {
  const Draws draws(context, Purpose::Factors);
  for_each_by_warp(stream, groups_of(all, kTurned), [=] TERSUM_PASS(std::size_t b) {
    const Warp warp;
    const std::size_t first = b * kTurned, size = size_of_group(b, all, kTurned);
    warp.each(size,
              [&](std::size_t i) { values[first + i] = first + i < count ? x[first + i] : 0; });
    flip_signs(warp, draws, values, first, size);
    transform(warp, values + first, size);
  });
}

void round_to_points(tersum::Stream stream, float* values, std::size_t count,
                     const SliceContext& context, const CodeTable& points, double limit,
                     Byte* codes) {
  const Packed packed{count, points.bits};
  const Draws draws(context, Purpose::Rounding);
  for_each(stream, packed.groups(), [=] TERSUM_PASS(std::size_t group) {
    Draws own = draws;
    packed.write(codes, group, [&](std::size_t i) {
      const double place =
          clamped<double>((values[i] / limit + 1) * (points.most / 2), 0, points.most);
      std::size_t code = 0;
      while (code + 2 < points.values.size() && points.values[code + 1] <= static_cast<int>(place))
        ++code;
      const double from = points.values[code], to = points.values[code + 1];
      if (own.part(i) < (place - from) / (to - from)) ++code;
      values[i] = points.values[code];
      return code;
    });
  });
}

void turn_back(tersum::Stream stream, float* values, std::size_t all, const SliceContext& context,
               double limit, int steps, int ranks, float* out, std::size_t count, bool take_off) {
  const Draws draws(context, Purpose::Factors);
  const Target target{out, take_off ? Target::kTakeOff : Target::kSet};
  for_each_by_warp(stream, groups_of(all, kTurned), [=] TERSUM_PASS(std::size_t b) {
    const Warp warp;
    const std::size_t first = b * kTurned, size = size_of_group(b, all, kTurned);
    float* const own = values + first;
    warp.each(size, [&](std::size_t i) {
      own[i] = static_cast<float>(limit * (2.0 * own[i] / steps - ranks));
    });
    transform(warp, own, size);
    flip_signs(warp, draws, values, first, size);
    warp.each(size_of_group(b, count, kTurned),
              [&](std::size_t i) { put(target, first + i, own[i]); });
  });
}

void multiply_right(tersum::Stream stream, const float* matrix, const Factors& f) {
  for_each_by_warp(stream, f.rows * f.rank, [=] TERSUM_PASS(std::size_t n) {
    const Warp warp;
    const std::size_t i = n / f.rank, c = n % f.rank;
    const float dot = warp.sum(f.columns, [&](std::size_t j) {
      return matrix[i * f.columns + j] * f.right[c * f.columns + j];
    });
    warp.once([&] { f.left[c * f.rows + i] = dot; });
  });
}

void multiply_left(tersum::Stream stream, const float* matrix, const Factors& f) {
  for_each(stream, f.rank * f.columns, [=] TERSUM_PASS(std::size_t n) {
    const std::size_t c = n / f.columns, j = n % f.columns;
    float sum = 0;
    for (std::size_t i = 0; i < f.rows; ++i)
      sum += f.left[c * f.rows + i] * matrix[i * f.columns + j];
    f.right[n] = sum;
  });
}

void multiply_factors(tersum::Stream stream, const Factors& f, float* sum, float* rest, int ranks) {
  for_each(stream, f.rows * f.columns, [=] TERSUM_PASS(std::size_t n) {
    const std::size_t i = n / f.columns, j = n % f.columns;
    float value = f.left[i] * f.right[j];
    for (std::size_t c = 1; c < f.rank; ++c)
      value += f.left[c * f.rows + i] * f.right[c * f.columns + j];
    sum[n] = value;
    if (rest != nullptr) rest[n] -= value / static_cast<float>(ranks);
  });
}

}  // namespace tersum::gpu::twins
