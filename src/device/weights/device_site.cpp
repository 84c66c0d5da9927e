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

/// The memory behind one DeltaCopies. Kernels use it in the same way in both places.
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
                .round_limit = round_limit} {
  runtime::report_card(engine_.logger());
  gpu::load_module(gpu::kernel_copy_kernel());
  gpu::load_change_kernels();
  runtime::StreamMark::prepare();

  geometry_.most_held = most_of_all_ranks(state, geometry_.held);
  if (geometry_.hosts < geometry_.ranks)
    outbox_ = runtime::PeerOutbox::open(*state.session, state.group, geometry_.outbox_bytes(),
                                        runtime::PeerOutbox::Use::Exclusive);
  geometry_.has_outboxes = outbox_ != nullptr;
  staging_.emplace(geometry_.staging_bytes());
  tallies_ = gpu::DeviceBuffer(geometry_.tally_bytes());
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

/// The staging memory is a ring. A small call takes little of it, so many of them are in flight.
Room DeviceSite::room_for(const Call& call) {
  const std::size_t rounds = Rounds{changes::pieces_of(call.bytes), pieces_in_round()}.count();
  const std::size_t bytes = std::min(rounds, Round::kSlots) * geometry_.layout_for(call.bytes).end;
  if (next_room_ + bytes > staging_->bytes().size()) next_room_ = 0;
  next_room_ += bytes;
  return {next_room_ - bytes, next_room_};
}

/// All pieces pass through one pinned buffer, one after the other. No read waits for a peer.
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
      gpu::copy_by_kernel(packs_, read_buffer_.for_kernels(buffer), kept, to.size());
    }
    runtime::StreamEvent copied(engine_, device_, packs_);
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
