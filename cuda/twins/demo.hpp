// Twin of compressors/rounds/demo/demo.cpp, and its passes. All their memory is the device's.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>

#include "compressors/rounds/demo/demo.hpp"
#include "cuda/twins/rounds.hpp"

namespace tersum::gpu::twins {

std::unique_ptr<RoundsTwin> make_demo(const Recipe& recipe);

/// Bytes that choosing takes for each coefficient that is sent.
inline constexpr std::size_t kChosenBytes = 8;

struct DemoRoom {
  compressors::demo::Tiles tiles;
  /// Three: for a whole side, for the height of the lowest tiles, for the width of the last ones.
  const compressors::demo::Cosines* cosines;
  float *values, *spare;  ///< each as large as the gradient
  std::byte* chosen;
  std::uint32_t* speaks;  ///< whether the gradient has an element that is not 0
};

/// Writes this rank's message, and its next momentum. `gradient` may be `room.values`.
void demo_encode(tersum::Stream stream, const DemoRoom& room,
                 const compressors::demo::Options& options, const float* gradient,
                 const Arrays& momentum, std::uint8_t* message);

/// `room.values` become the sum of checked messages, which are `stride` bytes apart.
void demo_decode(tersum::Stream stream, const DemoRoom& room, const std::uint8_t* messages,
                 std::size_t stride, int ranks, bool over_senders);

}  // namespace tersum::gpu::twins
