// The device side of an exchange as its codecs see it.
#pragma once

#include <array>
#include <mutex>
#include <unordered_map>
#include <vector>

#include "cuda/compressors/device_compressor.hpp"
#include "cuda/compressors/gather.hpp"
#include "cuda/core/event.hpp"
#include "cuda/core/pool.hpp"
#include "cuda/twins/rounds.hpp"
#include "src/device/streams/pinned_pool.hpp"
#include "src/device/streams/stream_event.hpp"
#include "src/engine/engine.hpp"
#include "src/exchange/device_gradients.hpp"

namespace tersum::runtime {

class ThreeStepExchange;
class PeerExchange;

/// A DeviceGradients with what its codecs share.
class ExchangeDevice final : public DeviceGradients {
 public:
  /// Where the elements of one slice are read and written by one launch each; null where none is
  /// needed.
  struct SliceTables {
    std::unique_ptr<gpu::GatherPlan> inputs, results;
  };
  /// Status words wander from slice to slice.
  using StatusWord = std::unique_ptr<gpu::DecodeStatus>;

  ExchangeDevice(Engine& engine, std::size_t slices);
  ~ExchangeDevice() override;

  std::unique_ptr<CompressorState> make_state(const Compressor& compressor,
                                              std::span<const std::size_t> shape) override;
  std::byte* allocate(std::size_t bytes) override;
  std::byte* allocate_pinned(std::size_t bytes) override;
  void copy_to_pinned(std::byte* to, const void* from, std::size_t bytes, Stream stream) override;
  void check_memory(const void* data, const std::string& name) const override;
  void when_reached(Stream stream, std::function<void(const Status&)> function) override;
  void connect(Session& session, const std::shared_ptr<Group>& group, bool only_messages) override;
  void prepare(std::span<const std::shared_ptr<const SliceJob>> jobs,
               std::size_t credit_bytes) override;
  std::uint64_t layout_digest() const noexcept override;
  Task<> exchange(Operation& op, const SliceJob& job) override;
  std::unique_ptr<SliceCodec> codec(Operation& op, const SliceJob& job) override;
  void abort() noexcept override;
  void recover() override;
  Task<bool> copy(Operation& op, void* to, const void* from, std::size_t count, DType dtype,
                  bool look) override;

  int device() const noexcept { return device_; }
  Engine& engine() const noexcept { return engine_; }
  gpu::BufferPool& memory() noexcept { return memory_; }
  PinnedPool& pinned() noexcept { return pinned_; }
  SliceTables& tables(std::uint32_t slice) { return tables_[slice]; }
  const gpu::DeviceCompressor& coder(const Compressor& compressor) const {
    return *coders_.at(&compressor);
  }

  /// The stream of a slice: a few take turns. It runs after the last commit of states.
  gpu::StreamView stream(std::uint32_t slice);
  StatusWord take_status(gpu::StreamView stream);
  /// Copies from or to these may still be in a stream. They go back when nothing is, which the
  /// engine does not wait for: a stream may be behind one that waits for works that it has yet to
  /// fail.
  void keep(PinnedLease messages) {
    const std::lock_guard lock(kept_mutex_);
    kept_.push_back(std::move(messages));
  }
  void give_status(StatusWord status) noexcept { statuses_.push_back(std::move(status)); }

  /// Where states change between steps; next steps wait for it.
  gpu::StreamView states_stream() const noexcept { return states_stream_; }
  void states_changed() { states_changed_.record(states_stream_); }

 private:
  void make_room(const SliceJob& job);
  void make_room_for_messages(std::span<const std::shared_ptr<const SliceJob>> jobs,
                              std::size_t credit_bytes);
  std::size_t bytes_of_messages(const SliceJob& job) const;
  gpu::twins::RoomSize room_for_rounds(const SliceJob& job) const;
  Task<> exchange_in_rounds(Operation& op, const SliceJob& job);
  void synchronize() const;

  /// With two, one slice is prepared while another one is reduced. Not more: each busy stream takes
  /// one of CUDA's few queues (most_held_streams()).
  static constexpr std::size_t kStreams = 2;

  Engine& engine_;
  const int device_;
  // All of high priority: what trains is in the others.
  gpu::Stream ready_stream_{gpu::StreamPriority::High}, states_stream_{gpu::StreamPriority::High};
  gpu::Event ready_, states_changed_;
  std::array<gpu::Stream, kStreams> streams_{gpu::Stream(gpu::StreamPriority::High),
                                             gpu::Stream(gpu::StreamPriority::High)};
  gpu::BufferPool memory_;
  PinnedPool pinned_;
  std::mutex kept_mutex_;
  std::vector<PinnedLease> kept_;
  std::unordered_map<const Compressor*, std::unique_ptr<gpu::DeviceCompressor>> coders_;
  std::unordered_map<const Compressor*, std::unique_ptr<gpu::twins::RoundsTwin>> twins_;
  gpu::PinnedBuffer nonfinite_{sizeof(std::uint32_t)};  // a word that kernels set
  std::vector<gpu::DeviceBuffer> results_;
  std::vector<gpu::PinnedBuffer> samples_;
  std::vector<SliceTables> tables_;
  std::vector<StatusWord> statuses_;
  Session* session_ = nullptr;
  std::shared_ptr<Group> group_;  // of the communicator
  // Null where slices do not go that way; without both, through messages.
  std::unique_ptr<PeerExchange> peers_;
  std::unique_ptr<ThreeStepExchange> three_steps_;
};

/// The device compressor's state in one that ExchangeDevice::make_state() gave; null for null.
gpu::DeviceCompressorState* device_state_of(CompressorState* state) noexcept;

/// Pinned memory that its codec takes for messages of `bytes`: coded payloads are there once more, decoded.
inline std::size_t pinned_for(const SliceJob& job, std::size_t bytes) {
  return job.dense || job.compressor->traits().fixed_size ? bytes : 2 * bytes;
}

/// Puts the steps of a slice into its stream.
std::unique_ptr<SliceCodec> make_device_codec(ExchangeDevice& device, Operation& op,
                                              const SliceJob& job);

}  // namespace tersum::runtime
