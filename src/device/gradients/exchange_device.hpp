// The device side of an exchange as its codecs see it.
#pragma once

#include <memory>
#include <mutex>
#include <unordered_map>
#include <vector>

#include "cuda/twins/rounds.hpp"
#include "cuda/twins/sparse/twins.hpp"
#include "src/device/calls/peer_outbox.hpp"
#include "src/device/gradients/shared_device.hpp"
#include "src/device/gradients/slice_memory.hpp"
#include "src/device/streams/stream_event.hpp"
#include "src/engine/engine.hpp"
#include "src/exchange/by_host.hpp"
#include "src/exchange/device_gradients.hpp"

namespace tersum::runtime {

/// A DeviceGradients with what its codecs share.
class ExchangeDevice final : public DeviceGradients {
 public:
  ExchangeDevice(Session& session, std::shared_ptr<Group> group);
  ~ExchangeDevice() override;

  std::unique_ptr<CompressorState> make_state(const Compressor& compressor,
                                              std::span<const std::size_t> shape) override;
  std::byte* allocate(std::size_t bytes) override;
  std::byte* allocate_pinned(std::size_t bytes) override;
  void copy_to_pinned(std::byte* to, const void* from, std::size_t bytes, std::size_t rows,
                      std::size_t stride, Stream stream) override;
  void check_memory(const void* data, const std::string& name) const override;
  void when_reached(Stream stream, std::function<void(const Status&)> function) override;
  bool connect(const HostLayout& hosts, const Needs& needs) override;
  std::size_t share_unit(const std::shared_ptr<const Compressor>& compressor) override;
  void prepare(std::span<const std::shared_ptr<const SliceJob>> jobs,
               std::span<const std::shared_ptr<const SliceJob>> warmup,
               std::size_t credit_bytes) override;
  void adopt(SliceJob& job) override;
  void reserve(std::span<const std::shared_ptr<const SliceJob>> jobs, std::size_t credit_bytes,
               bool is_scaled) override;
  Task<> exchange_scaled(Operation& op, const SliceJob& job, const ScaledEnds& ends) override;
  Task<> exchange(Operation& op, const SliceJob& job) override;
  std::unique_ptr<SliceCodec> codec(Operation& op, const SliceJob& job) override;
  void abort() noexcept override;
  void recover() override;
  Task<bool> copy(Operation& op, void* to, const void* from, std::size_t count, DType dtype,
                  bool look) override;
  Stream copy_stream() override;

  /// Exchanges a slice by messages in host memory, among the operation's ranks. [engine]
  Task<> exchange_through_host(Operation& op, const SliceJob& job);

  int device() const noexcept { return device_; }
  Engine& engine() const noexcept { return engine_; }
  const std::shared_ptr<SharedDevice>& shared() const noexcept { return shared_; }
  /// As gpu::BufferPool::acquire() on a pool of shared(). It logs when that has to pin memory.
  gpu::BufferLease acquire(gpu::BufferPool& pool, std::size_t bytes, gpu::StreamView stream);
  /// Null where the ranks of a host share neither GPU memory nor pinned memory.
  const std::shared_ptr<PeerOutbox>& outbox() const noexcept { return outbox_; }
  const gpu::DeviceCompressor& coder(const Compressor& compressor) const {
    const std::lock_guard lock(coders_mutex_);
    return *coders_.at(&compressor);
  }
  /// Null unless that twin encodes the job's parts.
  const gpu::twins::SparseTwin* sparse_twin(const SliceJob& job) const;

 private:
  /// Makes the GPU form of a method with payloads, if it is new. False if it has none.
  bool add_coder(const Compressor& compressor);
  /// True if kernels exchange the slice between the GPUs of one host.
  bool goes_to_peers(const SliceJob& job) const;
  void make_room_for_messages(std::span<const std::shared_ptr<const SliceJob>> jobs,
                              std::size_t credit_bytes);
  SliceMemory memory_of(const SliceJob& job) const;
  std::vector<std::size_t> pinned_of(const SliceJob& job) const;
  /// What exchange_through_host() takes, as rank `rank` of `ranks`.
  SliceMemory memory_through_host(const SliceJob& job, int ranks, int rank) const;
  std::size_t pinned_through_host(const SliceJob& job, int ranks, int rank) const;
  gpu::twins::RoomSize room_for_rounds(const SliceJob& job, int ranks) const;
  Task<> exchange_in_rounds(Operation& op, const SliceJob& job);

  Session& session_;
  const std::shared_ptr<Group> group_;  // of the communicator
  Engine& engine_;
  const int device_;
  const std::shared_ptr<SharedDevice> shared_;
  mutable std::mutex coders_mutex_;  // adopt() adds coders while slices use others
  std::unordered_map<const Compressor*, std::unique_ptr<gpu::DeviceCompressor>> coders_;
  std::unordered_map<const Compressor*, std::unique_ptr<gpu::twins::RoundsTwin>> twins_;
  std::unordered_map<const Compressor*, gpu::DeviceBuffer> constants_;  // of twins_
  std::unordered_map<const Compressor*, std::unique_ptr<gpu::twins::SparseTwin>> sparse_twins_;
  gpu::PinnedBuffer nonfinite_;  // a word that kernels set; only where there are states
  std::vector<gpu::DeviceBuffer> results_;
  std::vector<gpu::PinnedBuffer> samples_;
  // Null where slices do not go that way; without both, through pinned memory and messages.
  std::shared_ptr<PeerExchange> peers_;
  bool stands_in_for_peers_ = false;  // it could have had peers_
  std::map<const Compressor*, std::size_t> share_units_;
  std::shared_ptr<PeerOutbox> outbox_;
};

/// The device compressor's state in one that ExchangeDevice::make_state() gave; null for null.
gpu::DeviceCompressorState* device_state_of(CompressorState* state) noexcept;

inline gpu::DeviceCompressorState::Form form_of(const gpu::twins::RoundsTwin& twin) {
  return twin.has_small_residual() ? gpu::DeviceCompressorState::kSmall
                                   : gpu::DeviceCompressorState::kPlain;
}

/// Pinned memory that its codec takes, as rank `rank` of `ranks`.
std::size_t codec_pinned(const ExchangeDevice& device, const SliceJob& job, int ranks, int rank);

/// Device memory that its codec takes, as rank `rank` of `ranks`.
SliceMemory codec_memory(const ExchangeDevice& device, const SliceJob& job, int ranks, int rank);

/// Pinned memory of a slice that goes by host, if its elements reach the peers in messages.
std::size_t pinned_inside_host(const SliceJob& job, const SliceShares& shares);

/// For slices on the device. `job` and `shares` outlive it.
std::unique_ptr<InsideHost> inside_host(ExchangeDevice& device, Operation& op, const SliceJob& job,
                                        const SliceShares& shares);

/// Puts the steps of a slice into its stream.
std::unique_ptr<SliceCodec> make_device_codec(ExchangeDevice& device, Operation& op,
                                              const SliceJob& job);

}  // namespace tersum::runtime
