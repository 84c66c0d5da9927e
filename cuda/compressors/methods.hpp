// The device compressors of this room, and the parameters that make them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "compressors/wire/keep_rule.hpp"
#include "cuda/compressors/device_compressor.hpp"

namespace tersum::gpu {

/// What the tuned kernels take from a compressor. Each reads only what its method has.
struct MethodParameters {
  std::string spec;
  std::uint16_t wire_id = 0;
  bool has_kernels = false;    // of its own, in this folder, which do its feedback too
  compressors::KeepRule keep;  // sparse methods
  bool unbiased = false;       // randomk
  int bits = 0;                // qint, lean
  std::size_t block = 0;       // quantisers
  bool stochastic = false;     // qint
  std::size_t arrays = 0;      // 1: +ef, 2: +momentum or +ef21
  float momentum = 0;
};

/// Reads the recipe of a built-in compressor; nothing if no GPU form can have it.
std::optional<MethodParameters> read_parameters(const Compressor& compressor);

std::unique_ptr<DeviceCompressor> make_device_cast(const MethodParameters& parameters, DType dtype);
std::unique_ptr<DeviceCompressor> make_device_qint(const MethodParameters& parameters);
std::unique_ptr<DeviceCompressor> make_device_lean(const MethodParameters& parameters);
std::unique_ptr<DeviceCompressor> make_device_narrow_lean(const MethodParameters& parameters);
std::unique_ptr<DeviceCompressor> make_device_sign(const MethodParameters& parameters);
std::unique_ptr<DeviceCompressor> make_device_topk(const MethodParameters& parameters);
std::unique_ptr<DeviceCompressor> make_device_randomk(const MethodParameters& parameters);

/// `base`, which keeps no arrays, with feedback.
std::unique_ptr<DeviceCompressor> with_device_feedback(std::unique_ptr<DeviceCompressor> base,
                                                       const twins::Feedback& feedback);

}  // namespace tersum::gpu
