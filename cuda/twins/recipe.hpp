// What a twin is made from, and the passes that all kinds of them use.
#pragma once

#include <cstddef>
#include <optional>

#include "compressors/recipe.hpp"

namespace tersum::gpu::twins {

using compressors::Recipe;
using compressors::RotationScale;

/// As compressors::FeedbackFactors.
struct Feedback {
  static Feedback of(const Recipe& recipe);

  std::size_t arrays = 0;  ///< 0: no feedback, 1: a residual, 2: and a velocity
  float sent = 1, kept = 1, momentum = 0;
  enum Kind {
    kFull,
    kSmall,    ///< "+ef=int8": the residual is an array of SmallBlock
    kChanges,  ///< "+ef21": the two arrays are what has been sent, and the last result
  } kind = kFull;
  /// A small residual is rounded with the elements that arrive, which are dropped afterwards. The
  /// CPU's topk does that, since it passes over memory once.
  bool drops = false;

  /// True if tuned kernels can do it themselves.
  bool is_plain() const { return kind == kFull && sent == 1 && kept == 1; }
  /// Scratch memory for `count` elements; a multiple of 256.
  std::size_t room_bytes(std::size_t count) const {
    return kind == kSmall ? (count * sizeof(float) + 255) / 256 * 256 : 0;
  }
};

/// The arrays of a state, from a call's first element on; null where there are none.
struct Arrays {
  const float* residual = nullptr;
  float* residual_next = nullptr;
  const float* velocity = nullptr;
  float* velocity_next = nullptr;
};

/// Returns nothing for methods from outside, and for payloads of a layout that no twin knows.
std::optional<Recipe> recipe_for_gpu(const Compressor& compressor);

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
