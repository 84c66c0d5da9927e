// Elements of every dtype as numbers and back, and reductions over ranks as the documentation
// defines them: written apart from the library, one element at a time, in exact or wider
// arithmetic.
#pragma once

#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <span>
#include <stdexcept>
#include <vector>

#include "tersum/types.hpp"

namespace tersum::test {

inline constexpr std::array kAllDTypes{
    DType::Int8,     DType::UInt8,   DType::Int16,  DType::UInt16, DType::Int32,
    DType::UInt32,   DType::Int64,   DType::UInt64, DType::Bool,   DType::Float16,
    DType::BFloat16, DType::Float32, DType::Float64};
inline constexpr std::array kAllOps{ReduceOp::Sum,   ReduceOp::Average, ReduceOp::Min,
                                    ReduceOp::Max,   ReduceOp::Product, ReduceOp::BitAnd,
                                    ReduceOp::BitOr, ReduceOp::BitXor};

inline bool is_bitwise(ReduceOp op) {
  return op == ReduceOp::BitAnd || op == ReduceOp::BitOr || op == ReduceOp::BitXor;
}
inline bool has_meaning(DType dtype, ReduceOp op) {
  return is_floating(dtype) ? !is_bitwise(op) : dtype != DType::Bool || op != ReduceOp::Average;
}
/// False for what GPUs do not combine yet.
inline bool is_on_gpus(DType dtype, ReduceOp op) {
  const bool is_unsigned =
      dtype == DType::UInt16 || dtype == DType::UInt32 || dtype == DType::UInt64;
  return !is_bitwise(op) && (!is_unsigned || op == ReduceOp::Sum || op == ReduceOp::Product);
}

/// A binary floating format of at most 16 bits.
struct SmallFloat {
  int exponent_bits, fraction_bits;

  int bias() const { return (1 << (exponent_bits - 1)) - 1; }

  double decode(std::uint16_t bits) const {
    const int fraction = bits & ((1 << fraction_bits) - 1);
    const int exponent = (bits >> fraction_bits) & ((1 << exponent_bits) - 1);
    const double sign = bits >> 15 ? -1.0 : 1.0;
    if (exponent == (1 << exponent_bits) - 1)
      return fraction != 0 ? std::copysign(std::numeric_limits<double>::quiet_NaN(), sign)
                           : sign * std::numeric_limits<double>::infinity();
    if (exponent == 0) return sign * std::ldexp(fraction, 1 - bias() - fraction_bits);
    return sign * std::ldexp((1 << fraction_bits) + fraction, exponent - bias() - fraction_bits);
  }

  /// Round to nearest, ties to even. NaN gives some NaN.
  std::uint16_t encode(double value) const {
    const auto sign = static_cast<std::uint16_t>(std::signbit(value) ? 0x8000 : 0);
    const int top = (1 << exponent_bits) - 1;
    const auto infinity = static_cast<std::uint16_t>(top << fraction_bits);
    if (std::isnan(value))
      return static_cast<std::uint16_t>(sign | infinity | 1 << (fraction_bits - 1));
    const double magnitude = std::fabs(value);
    if (magnitude == 0) return sign;
    if (std::isinf(magnitude)) return static_cast<std::uint16_t>(sign | infinity);
    const int exponent = std::max(std::ilogb(magnitude), 1 - bias());
    const double steps = std::nearbyint(std::ldexp(magnitude, fraction_bits - exponent));
    // A carry out of the fraction goes into the exponent by itself, up to infinity.
    const auto bits = static_cast<std::int64_t>(steps) +
                      (static_cast<std::int64_t>(exponent + bias() - 1) << fraction_bits);
    return static_cast<std::uint16_t>(sign | std::min<std::int64_t>(bits, infinity));
  }
};
inline constexpr SmallFloat kHalf{5, 10};
inline constexpr SmallFloat kBrain{8, 7};

template <class T>
T load_as(const std::byte* at) {
  T value;
  std::memcpy(&value, at, sizeof(T));
  return value;
}
template <class T>
void store_as(std::byte* at, T value) {
  std::memcpy(at, &value, sizeof(T));
}

/// Element `i` of an array of a floating dtype.
inline double float_at(DType dtype, const std::byte* data, std::size_t i) {
  const std::byte* at = data + i * element_bytes(dtype);
  switch (dtype) {
    case DType::Float16:
      return kHalf.decode(load_as<std::uint16_t>(at));
    case DType::BFloat16:
      return kBrain.decode(load_as<std::uint16_t>(at));
    case DType::Float32:
      return load_as<float>(at);
    case DType::Float64:
      return load_as<double>(at);
    default:
      throw std::logic_error("not a floating dtype");
  }
}

/// Element `i` of an array of an integer dtype or bool.
inline __int128 integer_at(DType dtype, const std::byte* data, std::size_t i) {
  const std::byte* at = data + i * element_bytes(dtype);
  switch (dtype) {
    case DType::Int8:
      return load_as<std::int8_t>(at);
    case DType::UInt8:
    case DType::Bool:
      return load_as<std::uint8_t>(at);
    case DType::Int16:
      return load_as<std::int16_t>(at);
    case DType::Int32:
      return load_as<std::int32_t>(at);
    case DType::Int64:
      return load_as<std::int64_t>(at);
    case DType::UInt16:
      return load_as<std::uint16_t>(at);
    case DType::UInt32:
      return load_as<std::uint32_t>(at);
    case DType::UInt64:
      return load_as<std::uint64_t>(at);
    default:
      throw std::logic_error("not an integer dtype");
  }
}

/// Writes a number rounded to the dtype (floating) or wrapped to it (integers, from `whole`).
inline void put(DType dtype, std::byte* data, std::size_t i, double number, __int128 whole) {
  std::byte* at = data + i * element_bytes(dtype);
  switch (dtype) {
    case DType::Int8:
      return store_as(at, static_cast<std::int8_t>(static_cast<std::uint8_t>(whole)));
    case DType::UInt8:
    case DType::Bool:
      return store_as(at, static_cast<std::uint8_t>(whole));
    case DType::Int16:
    case DType::UInt16:
      return store_as(at, static_cast<std::uint16_t>(whole));
    case DType::Int32:
    case DType::UInt32:
      return store_as(at, static_cast<std::uint32_t>(whole));
    case DType::Int64:
    case DType::UInt64:
      return store_as(at, static_cast<std::uint64_t>(whole));
    case DType::Float16:
      return store_as(at, kHalf.encode(number));
    case DType::BFloat16:
      return store_as(at, kBrain.encode(number));
    case DType::Float32:
      return store_as(at, static_cast<float>(number));
    case DType::Float64:
      return store_as(at, number);
  }
}
inline void put(DType dtype, std::byte* data, std::size_t i, int number) {
  put(dtype, data, i, number, number);
}

/// The reduction of integers (one of each rank) before it is wrapped to the dtype.
inline __int128 reduce_integers(DType dtype, ReduceOp op, std::span<const __int128> values) {
  __int128 sum = 0, least = values[0], most = values[0], all = -1, any = 0, odd = 0;
  std::uint64_t product = 1;
  for (__int128 v : values) {
    if (dtype == DType::Bool) v = v != 0;
    sum += v;
    least = std::min(least, v);
    most = std::max(most, v);
    product *= static_cast<std::uint64_t>(v);
    all &= v;
    any |= v;
    odd ^= v;
  }
  if (dtype == DType::Bool && op == ReduceOp::Sum) return any;
  switch (op) {
    case ReduceOp::Sum:
      return sum;
    case ReduceOp::Average:
      return sum / static_cast<int>(values.size());  // towards zero
    case ReduceOp::Min:
      return dtype == DType::Bool ? all : least;
    case ReduceOp::Max:
      return dtype == DType::Bool ? any : most;
    case ReduceOp::Product:
      return static_cast<std::int64_t>(product);
    case ReduceOp::BitAnd:
      return all;
    case ReduceOp::BitOr:
      return any;
    case ReduceOp::BitXor:
      return odd;
  }
  return 0;
}

/// The reduction of floating elements in rank order, in T: the accumulator's own precision.
template <class T>
T reduce_floats(ReduceOp op, std::span<const double> values, double pre_scale = 1,
                double post_scale = 1) {
  const auto scaled = [&](double v) { return static_cast<T>(pre_scale) * static_cast<T>(v); };
  T result = scaled(values[0]);
  for (std::size_t r = 1; r < values.size(); ++r) {
    const T v = scaled(values[r]);
    if (op == ReduceOp::Sum || op == ReduceOp::Average)
      result = result + v;
    else if (op == ReduceOp::Product)
      result = result * v;
    else if (!std::isnan(result) &&
             (std::isnan(v) || (op == ReduceOp::Min ? v < result : v > result)))
      result = v;  // NaN wins; of equal ones the first rank's
  }
  if (op == ReduceOp::Average) result = result / static_cast<T>(values.size());
  return result * static_cast<T>(post_scale);
}

/// inputs[r] is rank r's array; the result is what every rank must get (in rank order, as all
/// algorithms give it where no rounding happens, and the direct one always).
std::vector<std::byte> reduced(DType dtype, ReduceOp op,
                               const std::vector<std::vector<std::byte>>& inputs, std::size_t count,
                               double pre_scale = 1, double post_scale = 1);

/// Small whole numbers that differ by rank and place, exact in every dtype, as are their sums,
/// products and extremes over up to 8 ranks. Bool: 0 and 1.
std::vector<std::byte> pattern(DType dtype, ReduceOp op, int rank, std::size_t count);

/// Numbers of many magnitudes (small whole ones for integers).
std::vector<std::byte> scattered(DType dtype, std::uint64_t seed, std::size_t count);

}  // namespace tersum::test
