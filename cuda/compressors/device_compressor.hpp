// Compressors on the device: the same bytes as their CPU forms, from and to device memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>

#include "cuda/compressors/compressor_state.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/stream.hpp"
#include "cuda/twins/coder.hpp"
#include "tersum/compressor.hpp"

namespace tersum::gpu {

/// What decoders found wrong with payloads: one word on the device that they set, and a copy on the
/// host. While it is set, every decoder that is given it leaves its output alone. Lives as long as
/// work that uses it.
class DecodeStatus {
 public:
  /// Clear (in `stream`). Allocates.
  explicit DecodeStatus(StreamView stream);
  /// In the caller's memory: a word on the device, and a pinned one. Call clear() first.
  DecodeStatus(std::uint32_t* word, std::uint32_t* copy) noexcept : word_(word), copy_(copy) {}

  /// For kernels: 0, or a Fault below.
  std::uint32_t* device() const noexcept { return word_; }
  /// Forgets what was found, in the order of `stream`.
  void clear(StreamView stream) const;
  /// Copies the word to the host. Does not block: status() is right when `stream` is done.
  void fetch(StreamView stream) const;
  /// Ok, or Protocol and what the first bad payload had. As of the last fetch().
  Status status() const;

  using Fault = twins::Fault;
  using enum twins::Fault;

 private:
  DeviceBuffer own_word_;
  PinnedBuffer own_copy_;
  std::uint32_t *word_, *copy_;
};

/// The device form of one compressor with its parameters: immutable, shared, re-entrant. All calls
/// put work into a stream of the current device and return; none allocates or blocks the host, and
/// all can be captured into a graph (which repeats the context and the state's buffers of the time
/// of capture). Payloads are byte for byte those of the CPU
/// for the same input, state and context, so either side decodes what the other wrote. (A lossless second stage
/// is left to the host: see compressors::pack_payload().) Memory that
/// is passed in is the caller's and stays valid until the work is done.
///
/// Payloads are 16-byte aligned. fp32 arrays need 4-byte alignment; 16 is faster.
class DeviceCompressor {
 public:
  virtual ~DeviceCompressor() = default;

  /// The device compressor of a built-in compressor, recognised by its canonical spec; null if it
  /// has none.
  static std::unique_ptr<DeviceCompressor> make(const Compressor& compressor);

  /// Bytes of the payload of `count` elements, exactly: max_payload_bytes() of the compressor. So
  /// the host knows every size without asking the device.
  virtual std::size_t payload_bytes(std::size_t count) const = 0;

  /// As those of the compressor: what SliceContext::columns adds to that, and then the whole.
  virtual std::size_t column_bytes(std::size_t /*count*/, std::uint32_t /*columns*/) const {
    return 0;
  }
  std::size_t payload_room(std::size_t count, std::uint32_t columns) const {
    return payload_bytes(count) + column_bytes(count, columns);
  }

  /// Arrays of the state: 0, or 1 with "+ef", or 2 with "+momentum" or "+ef21".
  std::size_t state_arrays() const noexcept { return arrays_; }
  /// State for a gradient of `count` elements, cleared in `stream`. For methods without arrays it
  /// holds hints only and may be left out.
  std::unique_ptr<DeviceCompressorState> make_state(std::size_t count, StreamView stream) const;
  /// The device memory that this takes.
  std::size_t state_bytes(std::size_t count) const {
    return DeviceCompressorState::bytes_for(arrays_, count, state_form());
  }

  /// Device memory that the calls below need for `count` elements; 256-byte aligned, contents
  /// undefined, not shared by calls that may run at the same time. May be 0.
  virtual std::size_t workspace_bytes(std::size_t) const { return 0; }

  /// Encodes `input` [count] into `payload` [payload_room()]; next values of `state` are
  /// written for the elements from context.offset on. Error InvalidArgument if the state or the
  /// workspace does not fit, Unsupported beyond the format's limits.
  void compress(StreamView stream, const float* input, std::size_t count,
                const SliceContext& context, DeviceCompressorState* state, std::byte* payload,
                std::span<std::byte> workspace) const;

  /// Decodes a payload of `payload_bytes` bytes to `output` [count], or adds it to what is there.
  /// The bytes are not trusted: they are checked on the device before anything is written; a bad
  /// payload sets `status`, and output stays as it was. Error Protocol at once if the size cannot
  /// be right.
  void decompress(StreamView stream, std::span<const std::byte> payload,
                  const SliceContext& context, float* output, std::size_t count,
                  std::span<std::byte> workspace, const DecodeStatus& status,
                  bool add = false) const;

  /// True if the two calls below work; otherwise they throw Error Unsupported. Each is then one kernel
  /// that reads or writes fp32, fp16 or bf16 itself, and needs neither state nor workspace. Arrays
  /// are aligned to their element; 16 bytes is faster. Error InvalidArgument for other dtypes.
  virtual bool is_fused() const { return false; }

  /// Writes the payload that compress() above writes for `input` [count], widened to fp32.
  virtual void compress(StreamView stream, const void* input, DType dtype, std::size_t count,
                        const SliceContext& context, std::byte* payload) const;

  /// What decompress_to() adds up.
  struct Sum {
    /// `payloads` payloads of payload_room() each. Each begins `stride` bytes after the one
    /// before, which is a multiple of 16.
    const std::byte* first = nullptr;
    std::size_t payloads = 1;
    std::size_t stride = 0;
    /// The number of ranks, for an average.
    float divisor = 1;
    /// The sum begins with what the output holds.
    bool add = false;
    /// SliceContext::columns of the payloads.
    std::uint32_t columns = 0;
  };
  /// output [count] = (first payload + second + ...) / divisor, in this order and in fp32, then
  /// rounded to `dtype`. These are the bits of decompress() for each payload, divide() and a cast,
  /// but for which NaN it is. It needs no other context. If any payload is bad, `status` is set and the
  /// output stays as it was.
  virtual void decompress_to(StreamView stream, const Sum& sum, void* output, DType dtype,
                             std::size_t count, const DecodeStatus& status) const;

 protected:
  /// What compress() works on. residual and velocity are null where the method has none.
  struct Input {
    const float* gradient;
    std::size_t count;
    const float* residual;
    float* residual_next;
    const float* velocity;
    float* velocity_next;
    float momentum;
    std::uint32_t* hint;        ///< DeviceCompressorState::hint(), or null
    const std::uint32_t* mask;  ///< DeviceCompressorState's masks, or null
    std::uint32_t* mask_next;
  };
  /// What a decoder works on.
  struct Output {
    const std::byte* payload;
    float* values;
    std::size_t count;
    bool add;  ///< to the values that are there
    std::uint32_t* fault;
    bool is_own = false;        ///< encode() has just written it, so it needs no check
    float* velocity = nullptr;  ///< sparse methods set it to 0 where they have an element
  };

  DeviceCompressor(std::string spec, std::size_t arrays, float momentum)
      : spec_(std::move(spec)), arrays_(arrays), momentum_(momentum) {}

  /// Error Unsupported if the payload of `count` elements is beyond the format's limit.
  void check_count(std::size_t count, std::uint32_t columns = 0) const;
  /// Methods whose states have masks always work on whole gradients.
  virtual DeviceCompressorState::Form state_form() const { return DeviceCompressorState::kPlain; }
  virtual void encode(StreamView stream, const Input& input, const SliceContext& context,
                      std::byte* payload, std::byte* workspace) const = 0;
  virtual void decode(StreamView stream, const Output& output, const SliceContext& context,
                      std::byte* workspace) const = 0;

 private:
  friend class DeviceFeedback;
  friend class TunedCoder;

  void check_workspace(std::size_t count, std::span<std::byte> workspace) const;

  std::string spec_;
  std::size_t arrays_;
  float momentum_;
};

}  // namespace tersum::gpu
