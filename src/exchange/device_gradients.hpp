// What a gradient exchange needs of the GPU that its gradients are on.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>

#include "src/exchange/slice_codec.hpp"
#include "tersum/types.hpp"

namespace tersum {

class Session;

namespace runtime {

/// Where a slice that is exchanged as scaled fp32 values comes from and goes to.
struct ScaledEnds {
  const void* input = nullptr;
  void* output = nullptr;  ///< null on a rank that gets no result
  DType dtype = DType::Float32;
  float divisor_before = 1, divisor_after = 1;
};

/// Device compressors and their states, of one exchange on one device.
/// Compression happens on the device, before bytes leave it. Between GPUs of one host slices go
/// from memory to memory, otherwise as messages through pinned host memory.
class DeviceGradients {
 public:
  virtual ~DeviceGradients() = default;

  /// State for a gradient of this shape under `compressor`: as Compressor::make_state(), and
  /// with the same saved bytes. From now on slices may use the compressor. Error Unsupported if it
  /// has no GPU form.
  virtual std::unique_ptr<CompressorState> make_state(const Compressor& compressor,
                                                      std::span<const std::size_t> shape) = 0;

  /// Device memory that lives as long as this. Error OutOfMemory.
  virtual std::byte* allocate(std::size_t bytes) = 0;

  /// The same of pinned host memory.
  virtual std::byte* allocate_pinned(std::size_t bytes) = 0;
  /// Puts into `stream` a copy into that memory, of `rows` runs of `bytes` that begin `stride` bytes
  /// apart. Does not block.
  virtual void copy_to_pinned(std::byte* to, const void* from, std::size_t bytes, std::size_t rows,
                              std::size_t stride, Stream stream) = 0;

  /// Error InvalidArgument, which begins with `name`, unless `data` is memory of this device.
  virtual void check_memory(const void* data, const std::string& name) const = 0;

  /// Calls `function` on the engine's thread when all that is in `stream` now is done, with what
  /// went wrong if something did. Does not block. One call at a time.
  virtual void when_reached(Stream stream, std::function<void(const Status&)> function) = 0;

  /// What the exchange's gradients on the device could make use of.
  struct Needs {
    bool all_reduces = false;  ///< some have no owner
    bool host_sums = false;    ///< some could be added up inside their hosts
    bool looks_at_results = false;  ///< copy() will be asked to
    std::size_t credit_bytes = 0;
  };

  /// Opens the ways that need all ranks. Collective, blocks. Returns, on all ranks alike, whether
  /// the GPUs of a host add up slices that go by host. Peer access changes neither the answer nor
  /// any result.
  virtual bool connect(const HostLayout& hosts, const Needs& needs) = 0;

  /// SliceJob::share_unit for a compressor whose sums have residuals. A rank keeps these for its own
  /// share, and a checkpoint must fit whichever way the GPUs of a host take. After connect(); the
  /// first call for a compressor comes before any exchange.
  virtual std::size_t share_unit(const std::shared_ptr<const Compressor>& compressor) = 0;

  /// Makes what each slice will need of its own: all of the exchange's slices in device memory,
  /// once, after connect() and before any exchange; and the device and pinned memory of those that
  /// `credit_bytes` lets be under way at a time. From then on streams may wait for slices, and CUDA
  /// then lets nobody allocate. No later step takes device memory. `warmup`: the slices that differ
  /// in the first steps. Collective, as connect(): throws on all ranks if it fails on one.
  virtual void prepare(std::span<const std::shared_ptr<const SliceJob>> jobs,
                       std::span<const std::shared_ptr<const SliceJob>> warmup,
                       std::size_t credit_bytes) = 0;

  // These three are for compressed sums, which have no plan. They ask no other rank.
  /// Makes `job`, whose compressors keep no state and outlive this, one of this device. Any thread.
  virtual void adopt(SliceJob& job) = 0;
  /// Takes memory as prepare() does, also while slices run. `is_scaled`: for exchange_scaled().
  virtual void reserve(std::span<const std::shared_ptr<const SliceJob>> jobs,
                       std::size_t credit_bytes, bool is_scaled) = 0;
  /// Exchanges a job of fp32 whose parts have no memory, between `ends`. [engine]
  virtual Task<> exchange_scaled(Operation& op, const SliceJob& job, const ScaledEnds& ends) = 0;

  /// Combines one slice over all ranks. [engine]
  virtual Task<> exchange(Operation& op, const SliceJob& job) = 0;
  /// For a slice that is compressed on the host: the way there and back. [engine]
  virtual std::unique_ptr<SliceCodec> codec(Operation& op, const SliceJob& job) = 0;

  /// A round has failed: ends what waits for other ranks. [engine]
  virtual void abort() noexcept = 0;
  /// Makes it usable again, if any rank has called abort(). Collective, as connect(), when nothing
  /// runs here any more.
  virtual void recover() = 0;

  /// Copies `count` elements of device memory, unless `to` is `from`. With `look`: false if it has
  /// seen an infinity or a NaN, here or in another copy of this step. [engine]
  virtual Task<bool> copy(Operation& op, void* to, const void* from, std::size_t count, DType dtype,
                          bool look) = 0;
  /// The stream in which copy() works. [engine]
  virtual Stream copy_stream() = 0;
};

/// False if this build has no GPU form of `compressor`: slices on GPUs are then compressed on the
/// host (SliceJob::on_host).
bool has_device_form(const Compressor& compressor);

/// The device memory that such a form remembers things in, for a gradient of `count` elements.
std::size_t device_form_bytes(const Compressor& compressor, std::size_t count);

/// For the calling thread's current device. Error Unsupported in builds without CUDA, and without a
/// GPU.
std::unique_ptr<DeviceGradients> open_device_gradients(Session& session,
                                                       std::shared_ptr<Group> group);

}  // namespace runtime
}  // namespace tersum
