// The arithmetic of a sync round, element by element: CPUs and GPUs run this same code.
#pragma once

#include <cstddef>
#include <cstdint>

namespace tersum::compressors {

/// The order in which the elements of a matrix travel: its whole square tiles, one after the other;
/// then what is to their right, row by row; then the rows below them. So a compressor that works in
/// chunks of side * side elements gets a tile in each.
struct Tiles {
  std::size_t rows = 1, columns = 0;
  std::size_t side = 0;  ///< 0: the order stays

  /// The place of an element. Those to its right follow it, up to the next multiple of `side`.
  constexpr std::size_t place(std::size_t row, std::size_t column) const {
    if (side == 0 || row >= rows / side * side) return row * columns + column;
    const std::size_t across = columns / side, tiled = across * side;
    if (column >= tiled)
      return rows / side * side * tiled + row * (columns - tiled) + column - tiled;
    return ((row / side * across + column / side) * side + row % side) * side + column % side;
  }
};

/// One pass over a parameter x. The arrays are fp32, and as long as it is.
struct OuterStep {
  enum class Pass : std::uint8_t {
    Keep,     ///< the common model becomes x, at rest
    Measure,  ///< `change` becomes the common model less x
    Follow,   ///< the common model moves by `change`, which is now an average, and x follows
  };

  Pass pass = Pass::Keep;
  Tiles tiles;
  float* common = nullptr;
  float* velocity = nullptr;  ///< null without momentum
  float* before = nullptr;    ///< x at Measure, if what x does until Follow is to come on top
  float* change = nullptr;    ///< in the order of `tiles`
  float rate = 1, momentum = 0;
  float pull = 1;  ///< how far x goes towards the common model
  bool nesterov = false;
  bool elastic = false;  ///< x goes towards where the common model was

  /// For element `i` of x, which is `own` and travels at `place`. Returns its new value.
  constexpr float operator()(std::size_t i, std::size_t place, float own) const {
    if (pass == Pass::Follow) return follow(i, change[place], own);
    if (pass == Pass::Keep) {
      if (velocity != nullptr) velocity[i] = 0;
      return common[i] = own;
    }
    change[place] = common[i] - own;
    if (before != nullptr) before[i] = own;
    return own;
  }

  constexpr float follow(std::size_t i, float way, float own) const {
    if (velocity != nullptr) {
      const float speed = momentum * velocity[i] + way;
      velocity[i] = speed;
      way = nesterov ? way + momentum * speed : speed;
    }
    const float was = common[i], moved = was - rate * way;
    common[i] = moved;
    if (before != nullptr) return moved + (own - before[i]);
    return pull == 1 ? moved : own + pull * ((elastic ? was : moved) - own);
  }
};

}  // namespace tersum::compressors
