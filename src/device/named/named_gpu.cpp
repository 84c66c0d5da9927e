// The GPU of named calls: its set-up, and the way to host memory and back.
#include <cuda_runtime_api.h>

#include <algorithm>
#include <cstring>
#include <utility>

#include "cuda/collectives/rank_sum.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "cuda/core/kernels.hpp"
#include "src/device/calls/peer_outbox.hpp"
#include "src/device/named/box_rounds.hpp"
#include "src/device/named/result_memory.hpp"
#include "src/device/streams/card.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {
namespace {

/// Two buffers of this size take turns, so that a kernel fills one while the CPU empties the other.
constexpr std::size_t kBounceBytes = std::size_t{4} << 20;

/// Calls `function` once, when all that is in `stream` now is done.
void call_behind(gpu::StreamView stream, std::function<void(const Status&)> function) {
  struct Listener final : StreamListener {
    void on_reached(const Status& status) noexcept override {
      const std::unique_ptr<Listener> self(this);
      call(status);
    }
    std::function<void(const Status&)> call;
  };
  auto listener = std::make_unique<Listener>();
  listener->call = std::move(function);
  notify(stream, *listener);
  static_cast<void>(listener.release());
}

void refuse_capture(gpu::StreamView stream) {
  if (stream.is_capturing())
    throw Error(Code::Unsupported,
                "a named call cannot be captured into a CUDA graph: make it outside of the graph");
}

class NamedGpu final : public NamedDevice, public std::enable_shared_from_this<NamedGpu> {
 public:
  NamedGpu(const std::shared_ptr<Session>& session, std::shared_ptr<Group> set_up)
      : session_(session),
        set_up_(std::move(set_up)),
        stream_(session->engine()),
        box_turns_(session->engine()),
        bounce_turns_(session->engine()) {
    // The engine must not load a kernel, since that waits for all streams.
    gpu::load_module(gpu::kernel_copy_kernel());
    gpu::load_reduce_runs();
    StreamMark::prepare();
  }

  void check_memory(const void* data, const std::string& name) const override;
  void when_reached(Stream stream, std::function<void(const Status&)> function) override {
    const gpu::DeviceGuard guard(stream_.device());
    refuse_capture(gpu::StreamView(stream));
    call_behind(gpu::StreamView(stream), std::move(function));
  }
  std::shared_ptr<void> allocate(std::size_t bytes) override {
    const gpu::DeviceGuard guard(stream_.device());
    return results_->take(bytes);
  }
  Task<bool> run_inside_host(Operation& op, const NamedRun& run) override;
  Task<> to_host(Operation& op, std::byte* to, const JoinedTensors& from) override;
  Task<> from_host(Operation& op, const JoinedTensors& to, const std::byte* from) override;

 private:
  void begin_set_up();
  void open_boxes(Session& session);
  /// The buffer for the bytes from `begin` on.
  std::byte* bounce(std::size_t begin) const { return bounce_.data() + begin % (2 * kBounceBytes); }

  const std::weak_ptr<Session> session_;
  const std::shared_ptr<Group> set_up_;
  const CallStream stream_;
  BufferTurns box_turns_, bounce_turns_;
  const std::shared_ptr<ResultMemory> results_ = std::make_shared<ResultMemory>();
  const gpu::VirtualBuffer bounce_{gpu::Place::Host, 2 * kBounceBytes};

  bool has_begun_set_up_ = false;
  ExternalEvent is_set_up_;  // The engine reads the rest only after it.
  std::shared_ptr<void> box_memory_;
  PeerBoxes boxes_;  // It has none if the ranks can share no memory.
};

void NamedGpu::check_memory(const void* data, const std::string& name) const {
  const gpu::DeviceGuard guard(stream_.device());
  cudaPointerAttributes attributes{};
  gpu::check(cudaPointerGetAttributes(&attributes, data), "cudaPointerGetAttributes");
  if (attributes.type == cudaMemoryTypeManaged) return;
  if (attributes.type != cudaMemoryTypeDevice)
    throw Error(Code::InvalidArgument, name + ": a tensor is in host memory: give no stream");
  if (attributes.device != stream_.device())
    throw Error(Code::InvalidArgument, name + ": a tensor is on GPU " +
                                           std::to_string(attributes.device) +
                                           ", but the first call was on GPU " +
                                           std::to_string(stream_.device()) + ": copy it there");
}

/// To map the boxes blocks until all ranks have done so. The thread of a call cannot wait for
/// that, since ranks make their calls in any order, and the engine must not. So a third one does.
void NamedGpu::begin_set_up() {
  const auto now = std::make_shared<WorkState>();
  now->complete(Status::ok());
  now->then([self = shared_from_this(), session = session_.lock()](const Status& /*done*/) {
    Status status;
    try {
      self->open_boxes(*session);
    } catch (const Error& error) {
      status = error.status();
    } catch (const std::exception& error) {
      status = Status(Code::Internal, std::string("the GPU's set-up failed: ") + error.what());
    }
    Engine& engine = session->engine();
    engine.submit(make_command([&engine, self, status] {
      if (!status.is_ok()) engine.fail_group(*self->set_up_, status, true);
      self->is_set_up_.happen(status);
    }));
  });
}

void NamedGpu::open_boxes(Session& session) {
  const gpu::DeviceGuard guard(stream_.device());
  if (set_up_->size() == 1) {
    box_memory_ = results_->take(PeerBoxes::kBytes);
    boxes_.of_rank = {static_cast<std::byte*>(box_memory_.get())};
    return;
  }
  session.lend_device_memory();
  const auto outbox =
      PeerOutbox::open(session, set_up_, PeerBoxes::kBytes, PeerOutbox::Use::Exclusive);
  if (!outbox) return;
  box_memory_ = outbox;
  for (const int member : set_up_->members())
    boxes_.of_rank.push_back(outbox->at(member, 0, PeerBoxes::kBytes));
  boxes_.peer_blocks = outbox->copy_blocks();
  if (!outbox->has_peer_access()) boxes_.own_blocks = boxes_.peer_blocks;
}

Task<bool> NamedGpu::run_inside_host(Operation& op, const NamedRun& run) {
  BufferTurns::Turn turn(box_turns_);
  co_await turn.in(op);
  if (!has_begun_set_up_) begin_set_up();
  has_begun_set_up_ = true;
  co_await is_set_up_.in(op);
  if (!op.failure().is_ok()) throw Error(op.failure());
  if (boxes_.of_rank.empty()) co_return false;
  Task<> rounds = run_through_boxes(op, run, stream_, boxes_);
  co_await rounds;
  co_return true;
}

Task<> NamedGpu::to_host(Operation& op, std::byte* to, const JoinedTensors& from) {
  BufferTurns::Turn turn(bounce_turns_);
  co_await turn.in(op);
  const auto fill = [&](std::size_t begin) {
    stream_.launch([&](gpu::StreamView stream) {
      from.each(begin, kBounceBytes, [&](std::byte* data, std::size_t place, std::size_t bytes) {
        gpu::copy_by_kernel(stream, bounce(begin) + place, data, bytes);
      });
    });
  };
  fill(0);
  for (std::size_t begin = 0; begin < from.bytes; begin += kBounceBytes) {
    Task<> filled = stream_.drain(op);
    co_await filled;
    if (!op.failure().is_ok()) throw Error(op.failure());
    fill(begin + kBounceBytes);
    const std::size_t bytes = std::min(kBounceBytes, from.bytes - begin);
    auto emptied = op.compute(bytes, [&] { std::memcpy(to + begin, bounce(begin), bytes); });
    co_await emptied;
  }
}

Task<> NamedGpu::from_host(Operation& op, const JoinedTensors& to, const std::byte* from) {
  BufferTurns::Turn turn(bounce_turns_);
  co_await turn.in(op);
  for (std::size_t begin = 0; begin < to.bytes; begin += kBounceBytes) {
    const std::size_t count = std::min(kBounceBytes, to.bytes - begin);
    auto filled = op.compute(count, [&] { std::memcpy(bounce(begin), from + begin, count); });
    co_await filled;
    if (begin > 0) {  // The next turn of this loop fills the other buffer.
      Task<> emptied = stream_.drain(op);
      co_await emptied;
    }
    stream_.launch([&](gpu::StreamView stream) {
      to.each(begin, count, [&](std::byte* data, std::size_t place, std::size_t bytes) {
        gpu::copy_by_kernel(stream, data, bounce(begin) + place, bytes);
      });
    });
  }
  Task<> copied = stream_.drain(op);
  co_await copied;
}

}  // namespace

std::shared_ptr<NamedDevice> open_named_device(const std::shared_ptr<Session>& session,
                                               std::shared_ptr<Group> set_up, Stream stream) {
  require_gpu("a named call has a stream");
  refuse_capture(gpu::StreamView(stream));
  report_card(session->engine().logger());
  return std::make_shared<NamedGpu>(session, std::move(set_up));
}

void copy_named_result(void* to, std::shared_ptr<void> result, std::size_t bytes, Stream stream) {
  const gpu::StreamView view(stream);
  refuse_capture(view);
  gpu::copy_by_kernel(view, to, result.get(), bytes, kLocalCopyBlocks);
  call_behind(view, [result = std::move(result)](const Status& /*status*/) {});
}

}  // namespace tersum::runtime
