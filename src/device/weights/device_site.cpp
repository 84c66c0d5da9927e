#include "src/device/weights/device_site.hpp"

#include <cuda_runtime_api.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <exception>
#include <optional>
#include <string>
#include <system_error>
#include <thread>
#include <utility>

#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "cuda/core/kernels.hpp"
#include "cuda/delta/changes.hpp"
#include "cuda/delta/comparison.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/device/streams/card.hpp"
#include "src/device/streams/shared_pinned.hpp"
#include "src/device/streams/stream_event.hpp"
#include "src/device/streams/stream_mark.hpp"
#include "src/device/weights/readiness.hpp"
#include "src/session/session.hpp"

namespace tersum::delta {
namespace {

namespace changes = compressors::changes;

/// Shares an object that owns memory of a GPU. To free that waits for the whole GPU, whose kernels
/// may be waiting for an engine. So if an engine lets go of it last, another thread frees it.
template <class T>
std::shared_ptr<T> freed_outside_engines(std::unique_ptr<T> object) {
  const auto destroy = [](T* doomed) noexcept { delete doomed; };
  return {object.release(), [destroy, owner = ::getpid()](T* doomed) noexcept {
            if (::getpid() != owner) return;  // a forked child must not call CUDA
            if (!runtime::Engine::on_any_engine_thread()) return destroy(doomed);
            try {
              std::thread(destroy, doomed).detach();
            } catch (const std::system_error&) {
              destroy(doomed);
            }
          }};
}

/// The memory behind one DeltaCopies.
struct Share {
  Share(DeltaPlace place, std::size_t count, std::size_t bytes) {
    const std::size_t stride = aligned_for_parts(bytes), total = count * stride;
    if (place == DeltaPlace::Device) {
      on_device = gpu::DeviceBuffer(total);
      copies = {{on_device.data(), total}, bytes, stride};
      return;
    }
    pinned.emplace(total + gpu::WeightPiece::tiles_of(bytes) * sizeof(changes::Hash));
    std::byte* const data = pinned->for_kernels(pinned->bytes().data());
    copies = {{data, total}, bytes, stride, reinterpret_cast<changes::Hash*>(data + total)};
  }

  std::optional<PinnedPages> pinned;
  gpu::DeviceBuffer on_device;
  DeltaCopies copies;
};

bool lies_on(int device, const void* data) {
  cudaPointerAttributes attributes{};
  gpu::check(cudaPointerGetAttributes(&attributes, data), "cudaPointerGetAttributes");
  return attributes.type == cudaMemoryTypeManaged ||
         (attributes.type == cudaMemoryTypeDevice && attributes.device == device);
}

/// A table of this size serves a module of 2,000 tensors.
constexpr std::size_t kLeastTableBytes = std::size_t{64} << 10;

gpu::SentTensor::Cast cast_of(const Shard& shard) {
  using Cast = gpu::SentTensor::Cast;
  if (shard.sent_as == shard.dtype) return Cast::None;
  return shard.sent_as == DType::Float16 ? Cast::ToFloat16 : Cast::ToBFloat16;
}

runtime::Task<bool> result_of_comparison(runtime::Operation& op, Site::Readiness has_ended,
                                         std::shared_ptr<PinnedPages> table) {
  runtime::Task<> comparing = has_ended(op);
  co_await comparing;
  co_return reinterpret_cast<const gpu::Inequality*>(table->bytes().data())->is_found();
}

std::size_t most_of_all_ranks(const CommunicatorState& state, std::uint64_t own) {
  std::uint64_t most = 0;
  const auto bytes = std::as_bytes(std::span(&own, 1));
  for (const auto& blob : runtime::exchange_blobs(*state.session, state.group, bytes)) {
    std::uint64_t value = 0;
    std::memcpy(&value, blob.data(), sizeof(value));
    most = std::max(most, value);
  }
  return most;
}

}  // namespace

PinnedPages::PinnedPages(std::size_t bytes) : pages_(bytes, runtime::numa_node_of_gpu(device_)) {
  void* const data = pages_.bytes().data();
  if (const cudaError_t code = cudaHostRegister(data, bytes, cudaHostRegisterMapped)) {
    cudaGetLastError();
    throw Error(Code::OutOfMemory,
                "CUDA cannot pin " + std::to_string(bytes) + " bytes: " + cudaGetErrorString(code));
  }
  void* seen = nullptr;
  const cudaError_t code = cudaHostGetDevicePointer(&seen, data, 0);
  if (code != cudaSuccess) cudaHostUnregister(data);
  gpu::check(code, "cudaHostGetDevicePointer");
  on_device_ = static_cast<std::byte*>(seen);
}

PinnedPages::~PinnedPages() {
  const gpu::DeviceGuard guard(device_, std::nothrow);
  if (cudaHostUnregister(pages_.bytes().data()) != cudaSuccess) cudaGetLastError();
}

DeviceSite::DeviceSite(const CommunicatorState& state, const DeltaMemory& memory,
                       std::size_t round_limit)
    : engine_(state.session->engine()),
      device_(gpu::current_device()),
      place_(memory.place()),
      geometry_{.ranks = static_cast<std::size_t>(state.group->size()),
                .hosts = static_cast<std::size_t>(memory.hosts().count()),
                .held = memory.held().size(),
                .has_neighbours = !memory.neighbours().empty(),
                .has_pinned_share = place_ == DeltaPlace::Pinned,
                .round_limit = round_limit} {
  runtime::report_card(engine_.logger());
  gpu::load_module(gpu::kernel_copy_kernel());
  gpu::load_change_kernels();
  gpu::load_comparison_kernel();
  runtime::StreamMark::prepare();

  geometry_.most_held = most_of_all_ranks(state, geometry_.held);
  if (geometry_.hosts < geometry_.ranks)
    outbox_ = runtime::PeerOutbox::open(*state.session, state.group, geometry_.outbox_bytes(),
                                        runtime::PeerOutbox::Use::Exclusive);
  geometry_.has_outboxes = outbox_ != nullptr;
  staging_.emplace(geometry_.staging_bytes());
  tallies_ = gpu::DeviceBuffer(geometry_.tally_bytes());
  work_ = gpu::DeviceBuffer(geometry_.work_bytes());
  table_for(kLeastTableBytes);
  // New pages hold zeros, and a kernel never waits behind the copies of other streams.
  gpu::copy_by_kernel(packs_, tallies_.data(), staging_->for_kernels(staging_->bytes().data()),
                      tallies_.bytes());
  packs_.synchronize();
}

Sizes DeviceSite::sizes() const {
  return geometry_.sizes(outbox_ && outbox_->has_peer_access());
}

std::shared_ptr<DeltaCopies> DeviceSite::allocate(std::size_t count, std::size_t bytes) {
  const gpu::DeviceGuard guard(device_);
  const auto share = freed_outside_engines(std::make_unique<Share>(place_, count, bytes));
  return {share, &share->copies};
}

Site::Readiness DeviceSite::admit(const Call& call, Stream stream) {
  const gpu::DeviceGuard guard(device_);
  if (!lies_on(device_, call.input) || !lies_on(device_, call.output))
    throw Error(Code::InvalidArgument,
                "all_gather of '" + call.key + "': this DeltaGather takes memory of GPU " +
                    std::to_string(device_) + ". Copy the tensors there, or make another one");
  if (gpu::StreamView(stream).is_capturing())
    throw Error(Code::Unsupported, "all_gather of '" + call.key +
                                       "' cannot be captured into a CUDA graph: call it outside");
  return readiness_of(engine_, stream);
}

std::shared_ptr<PinnedPages> DeviceSite::table_for(std::size_t bytes) {
  const std::lock_guard lock(tables_mutex_);
  for (const auto& table : tables_)
    if (table.use_count() == 1 && table->bytes().size() >= bytes) return table;
  return tables_.emplace_back(
      freed_outside_engines(std::make_unique<PinnedPages>(std::max(bytes, kLeastTableBytes))));
}

/// The table has the result, and then an entry for each shard that is not empty.
Site::Difference DeviceSite::compare(const std::byte* sent, std::span<const Shard> shards,
                                     Stream stream) {
  const gpu::DeviceGuard guard(device_);
  if (gpu::StreamView(stream).is_capturing())
    throw Error(Code::Unsupported,
                "a comparison of shards cannot be captured into a CUDA graph: call it outside");
  const auto require_on_gpu = [&](const std::byte* data) {
    if (!lies_on(device_, data))
      throw Error(Code::InvalidArgument, "this DeltaGather compares shards in the memory of GPU " +
                                             std::to_string(device_) + ": copy them there");
  };
  auto table = table_for(sizeof(gpu::Inequality) + shards.size() * sizeof(gpu::SentTensor));
  auto* const result = new (table->bytes().data()) gpu::Inequality;
  auto* const tensors = reinterpret_cast<gpu::SentTensor*>(result + 1);
  std::size_t count = 0, bytes = 0;
  for (const Shard& shard : shards) {
    if (shard.count == 0) continue;
    require_on_gpu(shard.data);
    tensors[count++] = {bytes, bytes + shard.sent_bytes(), shard.data, cast_of(shard)};
    bytes += shard.sent_bytes();
  }
  if (bytes == 0) return false;
  require_on_gpu(sent);
  gpu::compare_with_sent(stream, sent, bytes,
                         reinterpret_cast<gpu::SentTensor*>(table->for_kernels(tensors)), count,
                         reinterpret_cast<gpu::Inequality*>(table->for_kernels(result)));
  return [has_ended = readiness_of(engine_, stream, table), table](runtime::Operation& op) {
    return result_of_comparison(op, has_ended, table);
  };
}

/// The staging memory is a ring, of which each round takes the next bytes. So a call begins where
/// the one before it frees its first rooms. A small call takes little, so many are in flight.
std::vector<Room> DeviceSite::rooms_for(const Call& call, const Rounds& rounds) {
  const std::size_t bytes = geometry_.layout_for(call.bytes).end;
  // The ring holds kSlots whole rounds only if none of it is left over at its end.
  if (rounds.count() >= Round::kSlots) next_room_ = (next_room_ + bytes - 1) / bytes * bytes;
  std::vector<Room> rooms(rounds.count());
  for (Room& room : rooms) {
    if (next_room_ + bytes > staging_->bytes().size()) next_room_ = 0;
    room = {next_room_, next_room_ + bytes};
    next_room_ = room.end;
  }
  return rooms;
}

/// All pieces pass through one pinned buffer, one after the other. No read waits for a peer.
/// It follows the copies that are still bringing the piece into a pinned share.
runtime::Task<> DeviceSite::read_copy(runtime::Operation& op, const std::byte* kept,
                                      std::span<std::byte> to) {
  const auto end = std::make_shared<runtime::ExternalEvent>();
  if (const auto earlier = std::exchange(end_of_last_read_, end)) {
    auto ending = earlier->in(op);
    co_await ending;
  }
  std::exception_ptr failure;
  try {
    std::byte* const buffer = read_buffer_.bytes().data();
    {
      const gpu::DeviceGuard guard(device_);
      gpu::copy_by_kernel(downloads_, read_buffer_.for_kernels(buffer), kept, to.size());
    }
    runtime::StreamEvent copied(engine_, device_, downloads_);
    auto copying = copied.in(op);
    co_await copying;
    std::memcpy(to.data(), buffer, to.size());
  } catch (...) {
    failure = std::current_exception();
  }
  end->happen();
  if (failure) std::rethrow_exception(failure);
}

std::shared_ptr<Site> open_device_site(const CommunicatorState& state, const DeltaMemory& memory,
                                       std::size_t round_limit) {
  return freed_outside_engines(std::make_unique<DeviceSite>(state, memory, round_limit));
}

std::shared_ptr<std::byte> pin_pages(std::size_t bytes) {
  runtime::require_gpu("pinned memory is asked for");
  const auto pages = freed_outside_engines(std::make_unique<PinnedPages>(bytes));
  return {pages, pages->bytes().data()};
}

std::uint64_t free_device_memory() {
  runtime::require_gpu("a DeltaGather is asked to work on a GPU");
  std::size_t free = 0, total = 0;
  gpu::check(cudaMemGetInfo(&free, &total), "cudaMemGetInfo");
  return free;
}

}  // namespace tersum::delta
