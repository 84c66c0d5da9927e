// One slice in device memory: its elements as fp32 values, and what device compressors make of
// them.
#pragma once

#include <span>
#include <vector>

#include "src/device/gradients/exchange_device.hpp"

namespace tersum::runtime {

/// Puts work into the stream of a slice; each call needs the exchange's device to be current.
/// Engine's thread.
class DeviceSlice {
 public:
  /// Makes the device current. At its end the slice gives its values, elements and workspace back,
  /// in the order of its stream. No co_await may come in between: the next slice needs that memory.
  class Step {
   public:
    explicit Step(DeviceSlice& slice) : slice_(slice), guard_(slice.device_.device()) {}
    ~Step();
    Step(const Step&) = delete;
    Step& operator=(const Step&) = delete;

   private:
    DeviceSlice& slice_;
    const gpu::DeviceGuard guard_;
  };

  DeviceSlice(ExchangeDevice& device, Operation& op, const SliceJob& job);
  ~DeviceSlice();
  DeviceSlice(const DeviceSlice&) = delete;
  DeviceSlice& operator=(const DeviceSlice&) = delete;

  ExchangeDevice& device() const noexcept { return device_; }
  Operation& operation() const noexcept { return op_; }
  const SliceJob& job() const noexcept { return job_; }
  std::size_t count() const noexcept { return count_; }
  std::size_t element() const noexcept { return element_bytes(job_.dtype); }
  /// Every part as one piece.
  const std::vector<Piece>& parts() const noexcept { return parts_; }
  gpu::StreamView stream() const noexcept { return stream_; }
  const gpu::DecodeStatus& status() const noexcept { return *status_; }

  /// The values of all elements, [count()]: the results themselves, if these are fp32 and lie one
  /// after the other.
  float* values();
  float* values_of(const Piece& piece) {
    return share_.data() != nullptr ? share_.as<float>() + (piece.at - share_at_)
                                    : values() + piece.at;
  }
  /// Until end_share(), only `pieces` have values, in memory of their own. That leaves the gradient
  /// alone, and takes no fp32 copy of all of it. Unless the compressor is fused, the pieces must
  /// follow each other.
  void begin_share(std::span<const Piece> pieces);
  void end_share() { share_ = {}; }
  /// The values of `pieces` become this rank's elements, or their part of an average.
  void load_own(std::span<const Piece> pieces);
  /// From the values of `pieces` to their results. store() then has nothing to do.
  void store(std::span<const Piece> pieces);
  /// The piece's elements as fp32: the user's own memory if it is fp32, else converted to values.
  const float* input_of(const Piece& piece);

  // Dense slices of several parts: the elements of all, one part after the other.
  std::byte* elements();
  void gather();
  void scatter();

  /// Values become averages, if the job is to average.
  void average(const Piece& piece);
  /// Payloads of `pieces` to `out`, in device memory: of gradients, or of averaged sums.
  void encode(const Compressor& compressor, std::span<const Piece> pieces, bool reducing,
              std::byte* out);
  /// `payloads` are in device memory.
  void decode(const Compressor& compressor, std::span<const Piece> pieces,
              std::span<const std::byte> payloads, std::uint32_t encoder, bool add);
  /// From values to the parts' results, unless decode_results() has written these. With "+ef21"
  /// the values are changes, to which it adds the last results first.
  void store();

  /// Whether the compressor's kernels read and write the gradients' own type.
  bool is_fused(const Compressor& compressor) const;
  // The next three calls are for such a compressor. Their launches do not grow with the pieces.
  /// What decode_results() makes of the sum of its messages.
  enum class Result { kAsDecoded, kAverage, kAddedToOwn };
  /// The results of `pieces` come from the sum of `senders` messages, which lie one after the other
  /// at `payloads`. They are divided only if the job is to average.
  void decode_results(const Compressor& compressor, std::span<const Piece> pieces,
                      const std::byte* payloads, std::size_t senders, Result result);
  /// Adds one message to the values of the share. The first one replaces them, and after the last
  /// one they are averaged, if the job is to average.
  void add_to_share(std::span<const Piece> pieces, const std::byte* payloads, bool is_first,
                    bool is_last);
  /// Encodes the gradients' elements, or with `reducing` the values of the share.
  void encode_fused(const Compressor& compressor, std::span<const Piece> pieces, bool reducing,
                    std::byte* out);

  /// At least `bytes` of scratch, for what follows in the stream.
  std::span<std::byte> workspace(std::size_t bytes);
  /// Memory until the end of the Step at most. A method with rounds has no Steps, and keeps it.
  gpu::BufferLease acquire(std::size_t bytes);

 private:
  void move_elements(bool gathering);
  float divisor() const;
  std::span<std::byte> coder_workspace(std::size_t bytes);

  ExchangeDevice& device_;
  Operation& op_;
  const SliceJob& job_;
  const std::size_t count_;
  const std::vector<Piece> parts_;
  gpu::StreamView stream_;
  SharedDevice::StatusWord status_;
  gpu::BufferLease values_lease_, elements_, workspace_, share_;
  std::size_t share_at_ = 0;  // the element of the slice with which share_ begins
  float* values_ = nullptr;
  bool inputs_read_ = false;  // gathered to values
  bool has_results_ = false;
};

/// The number with which this rank draws when it encodes its own elements, as the CPU's codec does.
std::uint32_t own_encoder(const Operation& op, const SliceJob& job);
/// The bytes that DeviceSlice::begin_share() takes.
std::size_t share_bytes(std::span<const Piece> pieces);
/// The most that DeviceSlice::values() takes of a pool.
std::size_t values_bytes(const SliceJob& job);
/// The workspace in which the job's coders can encode and decode any of its pieces.
std::size_t coder_workspace_bytes(const ExchangeDevice& device, const SliceJob& job);

}  // namespace tersum::runtime
