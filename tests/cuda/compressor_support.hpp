// A device compressor with all that its calls need, beside the CPU compressor that it has to match.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "conformance/compressors_support.hpp"
#include "cuda/compressors/device_compressor.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/stream.hpp"
#include "tersum/compressor.hpp"

namespace tersum::gpu::test {

using tersum::test::Bytes;
using tersum::test::Floats;

/// Runs a device compressor on host data: copies there and back, blocking.
class Bench {
 public:
  /// For slices of at most `count` elements; `misalign` elements are left out at the front of every
  /// fp32 array, so that 1 to 3 make it unfit for 16-byte accesses.
  Bench(const std::string& spec, std::size_t count, std::size_t misalign = 0);

  bool has_coder() const { return coder_ != nullptr; }
  const Compressor& cpu() const { return *cpu_; }
  const DeviceCompressor& coder() const { return *coder_; }
  StreamView stream() const { return stream_; }
  DeviceCompressorState* state() const { return state_.get(); }

  /// A state for a gradient of `count` elements.
  void make_state(std::size_t count);
  /// The payload of `input`. Checks that nothing is written behind it.
  Bytes compress(std::span<const float> input, const SliceContext& context = {});
  /// Each returns the array after the call; status() tells whether the payload was taken.
  Floats decompress(std::span<const std::byte> payload, std::size_t count,
                    const SliceContext& context = {});
  Floats decompress_add(std::span<const std::byte> payload, Floats accumulator,
                        const SliceContext& context = {});
  /// What the calls since the last one found.
  Status status();

 private:
  template <class Call>
  Floats decode(std::span<const std::byte> payload, const Floats& before, const Call& call);

  std::shared_ptr<const Compressor> cpu_;
  std::unique_ptr<DeviceCompressor> coder_;
  Stream stream_;
  std::size_t misalign_;
  DeviceBuffer floats_;
  DeviceBuffer payload_;
  DeviceBuffer workspace_;
  std::unique_ptr<DeviceCompressorState> state_;
  DecodeStatus status_;
};

using tersum::test::bits_of_sums;
using tersum::test::input_kinds;
using tersum::test::make_input;

}  // namespace tersum::gpu::test
