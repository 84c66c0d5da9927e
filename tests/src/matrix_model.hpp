// Gradients with matrices of every kind, for compressors that scale their columns.
#pragma once

#include <array>
#include <string>
#include <vector>

#include "src/exchange_support.hpp"

namespace tersum::test {

/// lean with the decorators that each take another way through an exchange.
inline constexpr std::array kSpecsWithColumns{"preset:lean",   "preset:tune",   "preset:safe",
                                              "lean+ef=int8",  "lean+lossless", "lean+ef21",
                                              "lean+warmup=1", "preset:muon"};

inline Gradient matrix(std::string key, std::vector<std::size_t> shape,
                       DType dtype = DType::Float32) {
  std::size_t count = 1;
  for (const std::size_t size : shape) count *= size;
  Gradient made = gradient(std::move(key), count, dtype);
  made.shape = std::move(shape);
  return made;
}

inline Gradient flat(std::string key, std::vector<GradientSegment> segments,
                     DType dtype = DType::Float32) {
  std::size_t count = 0;
  for (const GradientSegment& segment : segments) count += segment.count;
  Gradient made = gradient(std::move(key), count, dtype);
  made.segments = std::move(segments);
  return made;
}

/// Last tiles that are short and long, odd rows, a shard of several parameters, and a piece that
/// begins and ends inside a row.
inline Model model_with_matrices(DType dtype = DType::Float32) {
  return {matrix("long tail", {223, 64}, dtype),
          matrix("short tail", {161, 37}, dtype),
          matrix("few rows", {20, 128}, dtype),
          matrix("thin", {5, 300}, dtype),
          flat("shard",
               {{"bias", 77},
                {"up", 12800, {100, 128}},
                {"empty", 0},
                {"down", 13000, {130, 100}},
                {"norm", 50}},
               dtype),
          flat("piece", {{"head", 17000, {999, 128}, 12345}}, dtype)};
}

/// Matrices with too few tiles for their owners, which are cut into panels. The first is thin, and
/// the second ends inside a row.
inline Model model_with_panels(DType dtype = DType::Float32) {
  return {
      matrix("wide", {8, 8200}, dtype),
      flat("shard", {{"bias", 77}, {"up", 100 * 1100 + 600, {999, 1100}}, {"norm", 50}}, dtype)};
}

}  // namespace tersum::test
