#include "src/device/gradients/exchange_device.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <exception>
#include <map>
#include <string>

#include "compressors/rounds/method.hpp"
#include "cuda/compressed/plan.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "cuda/core/kernels.hpp"
#include "cuda/core/virtual_memory.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/device/gradients/device_slice.hpp"
#include "src/device/gradients/device_state.hpp"
#include "src/device/gradients/peer_exchange.hpp"
#include "src/device/gradients/sparse_codec.hpp"
#include "src/device/streams/card.hpp"
#include "src/device/streams/stream_mark.hpp"
#include "src/engine/stream_wait.hpp"
#include "src/exchange/checkpoints/stored_shares.hpp"
#include "src/exchange/rounds.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {
namespace {

/// Credits for whose slices messages are pinned where CUDA gives no virtual memory on the host, as
/// in some containers: slices beyond the credit are common while one rank is late.
constexpr std::size_t kCreditsIfNotVirtual = 4;

int device_for_gradients() {
  require_gpu("gradients are in device memory");
  return gpu::current_device();
}

gpu::DeviceBuffer copy_to_device(std::span<const std::byte> bytes, gpu::StreamView stream) {
  gpu::DeviceBuffer buffer(bytes.size());
  if (bytes.empty()) return buffer;
  gpu::check(cudaMemcpyAsync(buffer.data(), bytes.data(), bytes.size(), cudaMemcpyHostToDevice,
                             stream.get()),
             "cudaMemcpyAsync");
  stream.synchronize();
  return buffer;
}

/// Calls a function once, on the engine's thread, then is gone.
class Told final : public StreamListener {
 public:
  Told(Engine& engine, std::function<void(const Status&)> function)
      : engine_(engine), function_(std::move(function)) {}
  void on_reached(const Status& status) noexcept override {
    engine_.submit(make_command([this, status] {
      const std::unique_ptr<Told> self(this);
      function_(status);
    }));
  }

 private:
  Engine& engine_;
  std::function<void(const Status&)> function_;
};

/// Calls `prepare`, and throws on all ranks if it fails on one, so that all fall back together.
void on_all_ranks(Session& session, const std::shared_ptr<Group>& group, const auto& prepare) {
  std::exception_ptr error;
  try {
    prepare();
  } catch (...) {
    error = std::current_exception();
  }
  const bool agreed = agree(session, group, !error);
  if (error) std::rethrow_exception(error);
  if (!agreed)
    throw Error(Code::OutOfMemory,
                "another rank could not prepare its gradient exchange on its GPU; it says why");
}

}  // namespace

gpu::DeviceCompressorState* device_state_of(CompressorState* state) noexcept {
  return state != nullptr ? static_cast<DeviceState*>(state)->state() : nullptr;
}

/// What slices take is made here and in prepare(): later streams wait for them, and then CUDA may
/// let nobody load kernels, allocate or make events until they go on. Virtual memory is the
/// exception (gpu::VirtualBuffer).
ExchangeDevice::ExchangeDevice(Session& session, std::shared_ptr<Group> group)
    : session_(session),
      group_(std::move(group)),
      engine_(session.engine()),
      device_(device_for_gradients()),
      shared_(SharedDevice::of(group_)) {
  report_card(engine_.logger());
  gpu::load_kernels();
  StreamMark::prepare();
}

ExchangeDevice::~ExchangeDevice() {
  shared_->withdraw(this);
  try {
    shared_->synchronize();
  } catch (const Error&) {  // the device is lost: nothing runs there
  }
}

std::unique_ptr<CompressorState> ExchangeDevice::make_state(const Compressor& compressor,
                                                            std::span<const std::size_t> shape) {
  const gpu::DeviceGuard guard(device_);
  const std::size_t count = compressors::element_count(shape);
  const gpu::StreamView stream = shared_->states_stream();
  auto& twin = twins_[&compressor];
  if (!twin) twin = gpu::twins::RoundsTwin::make(compressor);
  if (twin) {
    if (!constants_.contains(&compressor))
      constants_.emplace(&compressor, copy_to_device(twin->constants(), stream));
    auto arrays =
        std::make_unique<gpu::DeviceCompressorState>(twin->arrays(), count, stream, form_of(*twin));
    return std::make_unique<DeviceState>(*shared_, std::move(arrays), twin->make_host_state(shape));
  }
  if (!add_coder(compressor))
    throw Error(Code::Unsupported, "the compressor " + compressor.spec() +
                                       " has no GPU form: keep its gradients in host memory, or "
                                       "choose another compressor");
  const auto& coder = coders_.at(&compressor);
  if (!coder) {
    const gpu::twins::Feedback& feedback = sparse_twins_.at(&compressor)->feedback();
    if (feedback.arrays == 0) return std::make_unique<DeviceState>(*shared_, nullptr);
    return std::make_unique<DeviceState>(
        *shared_, std::make_unique<gpu::DeviceCompressorState>(
                      feedback.arrays, count, stream, gpu::DeviceCompressorState::form_for(feedback)));
  }
  // Sparse methods without residuals still keep hints.
  const bool keeps_nothing = coder->state_arrays() == 0 && !compressor.traits().sparse;
  return std::make_unique<DeviceState>(*shared_,
                                       keeps_nothing ? nullptr : coder->make_state(count, stream));
}

std::byte* ExchangeDevice::allocate(std::size_t bytes) {
  const gpu::DeviceGuard guard(device_);
  results_.emplace_back(bytes);
  return results_.back().data();
}

std::byte* ExchangeDevice::allocate_pinned(std::size_t bytes) {
  const gpu::DeviceGuard guard(device_);
  return samples_.emplace_back(bytes).data();
}

void ExchangeDevice::copy_to_pinned(std::byte* to, const void* from, std::size_t bytes,
                                    std::size_t rows, std::size_t stride, Stream stream) {
  const gpu::DeviceGuard guard(device_);
  const gpu::StreamView theirs(stream);
  if (theirs.is_capturing()) return;  // when_reached() refuses it
  gpu::copy_rows_by_kernel(theirs, to, from, bytes, rows, stride);
}

void ExchangeDevice::check_memory(const void* data, const std::string& name) const {
  cudaPointerAttributes attributes{};
  gpu::check(cudaPointerGetAttributes(&attributes, data), "cudaPointerGetAttributes");
  if (attributes.type != cudaMemoryTypeDevice && attributes.type != cudaMemoryTypeManaged)
    throw Error(Code::InvalidArgument,
                name + " was registered in device memory, but data is in host memory");
  if (attributes.device != device_)
    throw Error(Code::InvalidArgument,
                name + ": data is on device " + std::to_string(attributes.device) +
                    ", but the exchange was made on device " + std::to_string(device_));
}

void ExchangeDevice::when_reached(Stream stream, std::function<void(const Status&)> function) {
  const gpu::DeviceGuard guard(device_);
  const gpu::StreamView theirs(stream);
  if (theirs.is_capturing())
    throw Error(Code::Unsupported,
                "a gradient exchange cannot be captured into a CUDA graph: submit outside of it");
  // Not in the caller's stream: what follows there would wait for the function.
  const gpu::StreamView ready = shared_->follow(theirs);
  auto told = std::make_unique<Told>(engine_, std::move(function));
  notify(ready, *told);
  told.release();
}

bool ExchangeDevice::connect(const HostLayout& hosts, const Needs& needs) {
  const bool is_first = shared_.use_count() == 1;  // FSDP has an exchange for each module
  if (is_first) report_blocking_waits_to(engine_.logger());
  if (is_first && engine_.transport().takes_device_memory())
    engine_.logger().warn(
        "UCX uses CUDA here (GPUDirect RDMA, or a UCX_TLS that allows it), so a blocking CUDA "
        "call after Work::wait_on() may stall the gradient exchange. "
        "Call wait() first, or set TERSUM_DEVICE_STAGING=pinned and leave CUDA out of UCX_TLS");
  const gpu::DeviceGuard guard(device_);
  if (needs.looks_at_results) {  // There is state, which rank 0 may fetch at any time.
    on_all_ranks(session_, group_, [this] {
      nonfinite_ = gpu::PinnedBuffer(sizeof(std::uint32_t));
      gpu::prepare_reads();
    });
  }
  if (hosts.hosts() == 1 && needs.all_reduces) {
    // Kernels that wait for peers need one order on all ranks. Only one exchange can keep to it, and
    // only while no other library has such kernels.
    std::weak_ptr<PeerExchange>& waiting = shared_->waiting_exchange();
    if (agree(session_, group_, !session_.shares_device() && waiting.expired())) {
      waiting = peers_ = PeerExchange::open(session_, group_, &stands_in_for_peers_);
      return false;
    }
  }
  if (!needs.host_sums || hosts.hosts() == hosts.ranks()) return false;
  outbox_ = PeerOutbox::open(session_, group_, outbox_bytes(needs.credit_bytes));
  // Shares and saved residuals follow what CUDA offers, so a failed proof changes no result.
  const bool is_offered = outbox_ && agree(session_, group_, outbox_->is_offered_peer_access());
  stands_in_for_peers_ = is_offered && hosts.hosts() == 1 && hosts.ranks() <= gpu::kMaxPeers;
  return is_offered;
}

std::size_t ExchangeDevice::share_unit(const std::shared_ptr<const Compressor>& compressor) {
  if (!stands_in_for_peers_ && !peers_) return 0;
  if (const auto found = share_units_.find(compressor.get()); found != share_units_.end())
    return found->second;
  const bool is_of_cpu = is_stored_with_shares_of_cpu(*compressor);
  return share_units_[compressor.get()] =
             is_of_cpu ? 0 : gpu::share_unit(gpu::CompressedMethod(compressor));
}

void ExchangeDevice::prepare(std::span<const std::shared_ptr<const SliceJob>> jobs,
                             std::span<const std::shared_ptr<const SliceJob>> warmup,
                             std::size_t credit_bytes) {
  const gpu::DeviceGuard guard(device_);
  SharedDevice::ScratchPools former;  // To free them waits for streams, so that comes last.
  on_all_ranks(session_, group_, [&] {
    make_room_for_messages(jobs, credit_bytes);
    make_room_for_messages(warmup, credit_bytes);
    std::vector<SliceMemory> slices;
    for (const auto& job : jobs) slices.push_back(memory_of(*job));
    for (const auto& job : warmup) slices.push_back(memory_of(*job));
    former = shared_->reserve_device(this, MemoryDemand::of(std::move(slices), credit_bytes));
    session_.run_on_engine([&] { shared_->swap_scratch(former); });
  });
}

/// It follows the paths of exchange().
SliceMemory ExchangeDevice::memory_of(const SliceJob& job) const {
  SliceMemory memory;
  std::size_t bytes = job.count() * element_bytes(job.dtype);
  if (job.on_host) {
    memory = {};
  } else if (goes_to_peers(job)) {
    memory.scratch = peers_->scratch_bytes(job);
  } else if (job.hosts == nullptr) {
    memory = memory_through_host(job, group_->size(), group_->rank());
  } else if (const SliceShares shares(job);
             job.hosts->hosts() > 1 && shares.own != nullptr && shares.own->count > 0) {
    memory = memory_through_host(job_between_hosts(job, shares, nullptr), job.hosts->hosts(),
                                 job.hosts->host());
    memory.held += gpu::BufferPool::lease_bytes(shares.own->count * sizeof(float));
    // Small shares leave room for as many slices again, which peers may start beyond the credit.
    bytes = std::max(bytes / 2, shares.own->count * element_bytes(job.dtype));
  }
  memory.slice = job.slice;
  memory.charge = std::max(bytes, kSmallestCharge);
  return memory;
}

gpu::BufferLease ExchangeDevice::acquire(gpu::BufferPool& pool, std::size_t bytes,
                                         gpu::StreamView stream) {
  const std::size_t before = pool.allocations();
  gpu::BufferLease lease = pool.acquire(bytes, stream);
  if (pool.allocations() > before)
    engine_.logger().debug(
        std::string("the GPU's ") + (&pool == &shared_->held() ? "buffers" : "scratch buffers") +
        " for slices are full, so " + std::to_string(bytes) + " bytes more lie in pinned memory");
  return lease;
}

/// Of each size as much as is needed when as many slices as the credit lets be under way have
/// messages of that size. Those beyond it, which peers have started, take virtual memory.
void ExchangeDevice::make_room_for_messages(std::span<const std::shared_ptr<const SliceJob>> jobs,
                                            std::size_t credit_bytes) {
  std::map<std::size_t, std::vector<std::size_t>> slices;  // their own bytes, by their messages'
  for (const auto& job : jobs)
    for (const std::size_t bytes : pinned_of(*job))
      if (bytes > 0)
        slices[gpu::BufferPool::class_bytes(bytes)].push_back(
            std::max(job->count() * element_bytes(job->dtype), kSmallestCharge));
  const bool can_grow = gpu::VirtualBuffer(gpu::Place::Host, 1).is_virtual();
  const std::size_t credits = can_grow ? 1 : kCreditsIfNotVirtual;
  std::map<std::size_t, std::size_t> counts;
  std::size_t requests = 0;
  for (auto& [bytes, sizes] : slices) {
    std::ranges::sort(sizes);
    std::size_t under_way = 0;  // a slice may start whenever less than the credit is
    for (auto size = sizes.begin(); size != sizes.end() && under_way / credits < credit_bytes;
         ++size) {
      ++counts[bytes];
      ++requests;
      under_way += *size;
    }
  }
  try {
    shared_->reserve_pinned(counts);
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
    throw Error(Code::OutOfMemory,
                "no room to pin the memory of messages of " + std::to_string(requests) +
                    " slices; a smaller credit takes less (TERSUM_DEVICE_CREDIT_BYTES, with "
                    "gradients on the host as well TERSUM_CREDIT_BYTES, or "
                    "ExchangeOptions::credit_bytes)");
  }
}

/// The sizes of the pinned buffers that a slice takes.
std::vector<std::size_t> ExchangeDevice::pinned_of(const SliceJob& job) const {
  if (job.on_host) return {message_bytes(job, group_->size(), group_->rank())};
  if (goes_to_peers(job)) return {};
  if (job.hosts == nullptr) return {pinned_through_host(job, group_->size(), group_->rank())};
  const SliceShares shares(job);
  std::vector<std::size_t> sizes;
  if (!outbox_) sizes.push_back(pinned_inside_host(job, shares));
  if (const int hosts = job.hosts->hosts(); hosts > 1 && shares.own && shares.own->count > 0) {
    const SliceJob between = job_between_hosts(job, shares, nullptr);
    sizes.push_back(pinned_through_host(between, hosts, job.hosts->host()));
  }
  return sizes;
}

SliceMemory ExchangeDevice::memory_through_host(const SliceJob& job, int ranks, int rank) const {
  if (!job.has_rounds()) return codec_memory(*this, job, ranks, rank);
  return {.held =
              gpu::BufferPool::lease_bytes(room_for_rounds(job, ranks).device) + values_bytes(job)};
}

std::size_t ExchangeDevice::pinned_through_host(const SliceJob& job, int ranks, int rank) const {
  return job.has_rounds() ? room_for_rounds(job, ranks).host : codec_pinned(*this, job, ranks, rank);
}

gpu::twins::RoomSize ExchangeDevice::room_for_rounds(const SliceJob& job, int ranks) const {
  gpu::twins::RoomSize all{16, 16};  // never nothing
  for (const SlicePart& part : job.parts) {
    const auto [device, host] = twins_.at(job.compressor.get())->room(part.shape, ranks);
    all = {all.device + device, all.host + host};
  }
  return all;
}

/// Rounds go through host memory, wherever the ranks are.
Task<> ExchangeDevice::exchange_in_rounds(Operation& op, const SliceJob& job) {
  op.set_stage(Stage::Granted, "compressing");
  const gpu::twins::RoundsTwin& twin = *twins_.at(job.compressor.get());
  const gpu::twins::RoomSize all = room_for_rounds(job, op.size());
  DeviceSlice slice(*this, op, job);
  PinnedLease pinned;
  std::vector<Rounds> methods;
  {
    const gpu::DeviceGuard guard(device_);
    pinned = shared_->pinned().acquire(all.host, job.lacks_parts);
    std::byte *device = slice.workspace(all.device).data(), *host = pinned.data();
    for (const Piece& piece : slice.parts()) {
      Contribution part =
          contribution_of(op, slice.job(), piece, slice.input_of(piece), slice.values_of(piece));
      auto& state = static_cast<DeviceState&>(*part.state);
      part.state = state.on_host();
      const gpu::twins::RoomSize own = twin.room(part.shape, part.ranks);
      methods.push_back(twin.exchange({part,
                                       slice.stream(),
                                       state.state()->arrays_from(0),
                                       {device, own.device},
                                       {host, own.host},
                                       constants_.at(job.compressor.get()).data()}));
      device += own.device;
      host += own.host;
    }
  }
  const RoundsWorker in_stream = [&](std::function<void()> step) -> Task<> {
    auto launch = op.compute(all.host, [&] {
      const gpu::DeviceGuard guard(device_);
      step();
    });
    co_await launch;
    StreamEvent done(engine_, device_, slice.stream());
    co_await done.in(op);
  };
  try {
    Task<> rounds = run_rounds(op, methods, in_stream);
    co_await rounds;
  } catch (...) {
    shared_->keep(std::move(pinned));
    throw;
  }
  op.set_stage(Stage::Decompressed);
  Task<> store = in_stream([&] {
    for (const Piece& piece : slice.parts()) {
      slice.average(piece);
      device_state_of(piece.part->state)->mark_written(0, piece.count);
    }
    if (job.gives_result_to(op.rank())) slice.store();
  });
  co_await store;
}

Task<> ExchangeDevice::exchange(Operation& op, const SliceJob& job) {
  if (goes_to_peers(job)) {
    DeviceSlice slice(*this, op, job);
    Task<bool> exchange = peers_->exchange(slice, session_.shares_device());
    const bool is_done = co_await exchange;
    if (is_done) co_return;
    op.begin_phase();  // Another library has come to some rank's GPU, so all send messages.
  }
  if (job.hosts != nullptr) {
    const SliceShares shares(job);
    const std::unique_ptr<InsideHost> inside = inside_host(*this, op, job, shares);
    Task<> exchange = exchange_by_host(op, job, shares, *inside);
    co_await exchange;
  } else {
    Task<> exchange = exchange_through_host(op, job);
    co_await exchange;
  }
}

Task<> ExchangeDevice::exchange_through_host(Operation& op, const SliceJob& job) {
  const auto* const sparse = sparse_twin(job);
  const auto codec = job.has_rounds() || sparse ? nullptr : make_device_codec(*this, op, job);
  Task<> exchange = codec    ? exchange_messages(op, job, *codec)
                    : sparse ? exchange_sparse(*sparse, *this, op, job)
                             : exchange_in_rounds(op, job);
  co_await exchange;
}

std::unique_ptr<SliceCodec> ExchangeDevice::codec(Operation& op, const SliceJob& job) {
  return make_device_codec(*this, op, job);
}

void ExchangeDevice::abort() noexcept {
  if (peers_) peers_->abort();
}

void ExchangeDevice::recover() {
  shared_->synchronize();
  if (nonfinite_.data() != nullptr) *nonfinite_.as<std::uint32_t>() = 0;
  if (peers_ && !agree(session_, group_, !peers_->aborted())) peers_->renew();
  if (outbox_ && agree(session_, group_, true)) outbox_->reclaim();
}

Task<bool> ExchangeDevice::copy(Operation& op, void* to, const void* from, std::size_t count,
                                DType dtype, bool look) {
  gpu::StreamView stream;
  {
    const gpu::DeviceGuard guard(device_);
    stream = shared_->stream(0);
    if (look)
      gpu::twins::find_nonfinite(stream, from, count, dtype, nonfinite_.as<std::uint32_t>());
    if (to != from)
      gpu::check(cudaMemcpyAsync(to, from, count * element_bytes(dtype), cudaMemcpyDeviceToDevice,
                                 stream.get()),
                 "cudaMemcpyAsync");
  }
  StreamEvent copied(engine_, device_, stream);
  co_await copied.in(op);
  auto* const found = nonfinite_.as<volatile std::uint32_t>();
  if (!look || *found == 0) co_return true;
  *found = 0;
  co_return false;
}

Stream ExchangeDevice::copy_stream() {
  const gpu::DeviceGuard guard(device_);
  return {shared_->stream(0).get()};
}

std::unique_ptr<DeviceGradients> open_device_gradients(Session& session,
                                                       std::shared_ptr<Group> group) {
  return std::make_unique<ExchangeDevice>(session, std::move(group));
}

}  // namespace tersum::runtime
