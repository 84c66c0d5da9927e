// A compressor's state that can be rescaled where it lies. On a GPU, to save it, multiply it and load
// it again would take all residuals over PCIe twice whenever the loss scale changes.
#pragma once

#include "tersum/compressor.hpp"

namespace tersum {

class ScalableState : public CompressorState {
 public:
  /// Multiplies the committed arrays, to the bits that load() makes of the products. Between steps.
  /// Returns false, with nothing changed, if it has no arrays outside of host memory.
  virtual bool scale(float factor) = 0;
};

}  // namespace tersum
