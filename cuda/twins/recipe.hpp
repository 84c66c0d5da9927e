// What a twin is made from, and the passes that all kinds of them use.
#pragma once

#include <cstddef>
#include <map>
#include <optional>
#include <string>

#include "tersum/compressor.hpp"

namespace tersum::gpu::twins {

/// As compressors::FeedbackFactors.
struct Feedback {
  std::size_t arrays = 0;  ///< 0: no feedback, 1: a residual, 2: and a velocity
  float sent = 1, kept = 1, momentum = 0;
};

/// The arrays of a state, from a call's first element on; null where there are none.
struct Arrays {
  const float* residual = nullptr;
  float* residual_next = nullptr;
  const float* velocity = nullptr;
  float* velocity_next = nullptr;
};

/// The canonical spec of a compressor, taken apart.
struct Recipe {
  /// Nothing for methods from outside, and for decorators that no GPU form has.
  static std::optional<Recipe> of(const Compressor& compressor);

  /// 0 if the method has no such parameter.
  double number(const std::string& key) const;
  std::size_t count(const std::string& key) const { return static_cast<std::size_t>(number(key)); }
  bool is(const std::string& key, const std::string& value) const;

  std::string method;
  std::map<std::string, std::string> values;
  std::optional<std::string> rotation;  ///< the scale of "+hadamard"
  Feedback feedback;
};

/// residual_next = gradient + factor * residual; with a velocity, its next values in place of the gradient.
void add_residual(tersum::Stream stream, const float* gradient, std::size_t count, float factor,
                  float momentum, const Arrays& arrays);
/// values = 0 wherever they are infinite or NaN.
void zero_nonfinite(tersum::Stream stream, float* values, std::size_t count);
void fill(tersum::Stream stream, float* values, std::size_t count, float value);
/// Sets `found` if a number is infinite or NaN.
void find_nonfinite(tersum::Stream stream, const void* values, std::size_t count, DType dtype,
                    std::uint32_t* found);
/// Between device memory and page-locked host memory, either way.
void copy(tersum::Stream stream, void* to, const void* from, std::size_t bytes);

}  // namespace tersum::gpu::twins
