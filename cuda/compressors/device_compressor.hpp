// Compressors on the device: the same bytes as their CPU forms, from and to device memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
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

  /// True if the two calls below work; otherwise they throw Error Unsupported. Their kernels read or
  /// write fp32, fp16 or bf16 themselves, take dozens of parts in one launch, and need neither state
  /// nor workspace. Arrays are aligned to their element; 16 bytes is faster. Error InvalidArgument
  /// for other dtypes.
  virtual bool is_fused() const { return false; }

  /// An array to encode, and the place of its payload.
  struct FusedInput {
    const void* input = nullptr;
    std::size_t count = 0;
    SliceContext context;
    std::byte* payload = nullptr;
    /// Elements that the array skips after each row of context.columns elements.
    std::uint32_t row_gap = 0;
  };
  /// Writes the payload that compress() writes for each of the `parts`, widened to fp32.
  virtual void compress_parts(StreamView stream, std::span<const FusedInput> parts,
                              DType dtype) const;

  /// A payload, and the array that it decodes to.
  struct FusedOutput {
    const std::byte* payload = nullptr;
    void* output = nullptr;
    /// If not null, the sum begins with this array. It has the gaps of the output, and may be it.
    const void* addend = nullptr;
    std::size_t count = 0;
    std::uint32_t columns = 0;  ///< SliceContext::columns of the payload
    std::uint32_t row_gap = 0;
  };
  /// What the parts of decompress_parts() have in common.
  struct Sum {
    DType dtype = DType::Float32;
    /// Each part has so many payloads, which are `stride` bytes apart. That is a multiple of 16.
    std::size_t payloads = 1;
    std::size_t stride = 0;
    float divisor = 1;
    /// Finite results are clamped to this magnitude before they are rounded to `dtype`.
    float limit = std::numeric_limits<float>::infinity();
    DType addend_dtype = DType::Float32;
    float addend_divisor = 1;
  };
  /// output = (addend / addend_divisor + first payload + second + ...) / divisor for each part, in
  /// this order and in fp32. The results are bitwise those of decompress() for each payload,
  /// divide() and a cast, except for the bits of NaNs. If a part has a bad payload, `status` is set
  /// and its output stays as it was.
  virtual void decompress_parts(StreamView stream, std::span<const FusedOutput> parts,
                                const Sum& sum, const DecodeStatus& status) const;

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
