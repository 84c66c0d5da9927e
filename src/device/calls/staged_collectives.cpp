#include "src/device/calls/ways.hpp"

#include <cuda_runtime_api.h>

#include <condition_variable>
#include <map>
#include <mutex>
#include <string>
#include <unordered_map>

#include "cuda/core/error.hpp"
#include "src/device/calls/device_pools.hpp"
#include "src/device/calls/peer_outbox.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/device/calls/staged_call.hpp"
#include "src/device/calls/three_step_all_reduce.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {
namespace {

/// Collective. Inside a host UCX uses peer access on its own, so it gets device memory only if an
/// outbox, which proves peer access, finds it on every host.
SlotMemory slot_memory(const Session& session, const std::shared_ptr<Group>& group, StagedUse use) {
  constexpr std::size_t kOnePage = std::size_t{2} << 20;
  if (use != StagedUse::Collectives || session.config().device_staging != "ucx")
    return SlotMemory::Pinned;
  const auto outbox = PeerOutbox::open(session, group, kOnePage, PeerOutbox::Use::Exclusive);
  const bool on_device = agree(session, group, outbox && outbox->has_peer_access());
  return on_device ? SlotMemory::Device : SlotMemory::Pinned;
}

/// One that another group has left, or a new one.
std::unique_ptr<StagingRoom> take_room(const Session& session, SlotMemory memory) {
  const int device = gpu::current_device();
  auto rooms = session.device_pools()->rooms.take(
      1, [&](const StagingRoom& room) { return room.device == device && room.memory == memory; });
  return rooms.empty() ? std::make_unique<StagingRoom>(memory) : std::move(rooms.front());
}

/// Says over which networks device memory will travel, and in which form.
void log_routes(const Session& session, const Group& group, SlotMemory memory) {
  Engine& engine = session.engine();
  std::map<std::string, std::string> ranks;  // by route
  session.run_on_engine([&] {
    for (int rank = 0; rank < group.size(); ++rank) {
      if (rank == group.rank()) continue;
      const std::string route = engine.transport().route(group.world(rank));
      if (!route.empty()) ranks[route].append(" ").append(std::to_string(rank));
    }
  });
  const char* form = memory == SlotMemory::Pinned ? "through pinned memory" : "as it is";
  for (const auto& [route, who] : ranks)
    engine.logger().info("device memory travels " + std::string(form) + " over " + route +
                         " to ranks" + who);
}

/// Messages of this rank to itself: the n-th that it sends is the n-th that it receives.
std::shared_ptr<WorkState> keep_here(std::span<const CollectiveCall> messages) {
  struct Copied final : StreamListener {
    void on_reached(const Status& status) noexcept override {
      work->complete(status);
      delete this;
    }
    const std::shared_ptr<WorkState> work = std::make_shared<WorkState>();
  };
  const gpu::StreamView stream(messages.front().stream);
  const auto next = [&](auto from, bool sending) {
    return std::find_if(from, messages.end(),
                        [&](const CollectiveCall& call) { return call.sending == sending; });
  };
  auto sent = next(messages.begin(), true), received = next(messages.begin(), false);
  for (; sent != messages.end(); sent = next(sent + 1, true), received = next(received + 1, false))
    gpu::check(
        cudaMemcpyAsync(received->output, sent->input, sent->count * element_bytes(sent->dtype),
                        cudaMemcpyDeviceToDevice, stream.get()),
        "cudaMemcpyAsync");
  auto* const copied = new Copied;
  auto work = copied->work;
  notify(stream, *copied);
  return work;
}

/// Two locks: order_ is held while a call is put into streams, which may block when the device has
/// no room for more; only the engine makes room then, so it never takes that one.
class StagedCollectives final : public DeviceCollectives, public StagingOwner {
 public:
  StagedCollectives(const Session& session, std::shared_ptr<Group> group, StagedUse use)
      : engine_(&session.engine()),
        group_(std::move(group)),
        timeout_(session.config().timeout),
        device_(gpu::current_device()),
        pools_(session.device_pools()),
        room_(take_room(session, slot_memory(session, group_, use))),
        out_(room_->out),
        in_(room_->in),
        three_steps_(use != StagedUse::Collectives
                         ? nullptr
                         : ThreeStepAllReduce::open(session, group_, *room_)) {
    if (use == StagedUse::Messages) return;
    if (room_->memory == SlotMemory::Device)
      slot_exchange_ = std::make_unique<SlotExchange>(session, group_, *this, device_);
    // Allocating waits for all that runs on a GPU. Where ranks share one, nobody may begin before
    // all have what they need.
    agree(session, group_, true);
    log_routes(session, *group_, room_->memory);
  }

  ~StagedCollectives() override;

  bool carries_messages() const noexcept override { return false; }
  bool compresses() const noexcept override { return room_->memory == SlotMemory::Pinned; }
  std::shared_ptr<WorkState> start(const CollectiveCall& call) override {
    return start_all({&call, 1});
  }
  std::shared_ptr<WorkState> send_receive(std::span<const CollectiveCall> messages) override;
  void abort() noexcept override;
  bool drain() noexcept override;
  void close() noexcept override;

 private:
  OutLane& out_lane() noexcept override { return out_; }
  InLane& in_lane() noexcept override { return in_; }
  SlotExchange* slot_exchange() noexcept override { return slot_exchange_.get(); }
  void post(std::function<void()> function) override;
  void on_failed(const StagedCall& call, const Status& status) override;
  Status outcome(const StagedCall& call) override;
  void on_over(const StagedCall& call) override;

  /// All at once.
  std::shared_ptr<WorkState> start_all(std::span<const CollectiveCall> calls);
  bool in_three_steps(const CollectiveCall& call) const noexcept {
    return three_steps_ && three_steps_->suits(call);
  }
  std::chrono::milliseconds timeout() const noexcept { return group_->timeout_or(timeout_); }
  void enqueue(StagedCall& call, gpu::StreamView stream);
  StagedCall& keep(std::unique_ptr<StagedCall> call);

  Engine* engine_;
  const std::shared_ptr<Group> group_;
  const std::chrono::milliseconds timeout_;
  const int device_;
  const std::weak_ptr<DevicePools> pools_;
  std::unique_ptr<StagingRoom> room_;
  OutLane& out_;
  InLane& in_;
  const std::shared_ptr<ThreeStepAllReduce> three_steps_;
  std::unique_ptr<SlotExchange> slot_exchange_;
  gpu::Event ready_, taken_out_, brought_in_;

  std::mutex order_;
  std::mutex state_;  // of what follows, and of engine_
  std::condition_variable over_;
  std::unordered_map<const StagedCall*, std::unique_ptr<StagedCall>> calls_;
  bool drained_ = false;
};

StagedCollectives::~StagedCollectives() {
  if (!drained_) return;
  if (const auto pools = pools_.lock()) pools->rooms.put(std::move(room_));
}

std::shared_ptr<WorkState> StagedCollectives::start_all(std::span<const CollectiveCall> calls) {
  if (const Status failure = group_->failure(); !failure.is_ok()) throw Error(failure);
  const gpu::StreamView stream(calls.front().stream);
  if (stream.is_capturing())
    throw Error(Code::Unsupported,
                "a graph cannot hold collectives that leave the host: capture around them");
  const gpu::DeviceGuard guard(device_);
  std::vector<std::unique_ptr<StagedCall>> made;
  for (const CollectiveCall& call : calls) {
    if (in_three_steps(call)) {
      made.push_back(three_steps_->make_call(*this, call));
      continue;
    }
    made.push_back(std::make_unique<StagedCall>(*this, group_, call));
    made.back()->cut();
  }
  const std::lock_guard lock(order_);
  std::vector<std::shared_ptr<WorkState>> works;
  bool outward = false, inward = false;
  try {
    ready_.record(stream);
    for (std::size_t i = 0; i < calls.size(); ++i) {
      const CollectiveCall& call = calls[i];
      works.push_back(made[i]->work());
      made[i]->reserve();
      StagedCall& staged = keep(std::move(made[i]));
      staged.start(*engine_, call.timeout.count() > 0 ? call.timeout : timeout(),
                   signature_of(call));
      if (in_three_steps(call)) {
        three_steps_->enqueue(*this, call, staged, stream);
        continue;
      }
      const StagedSlice& first = staged.slices().front();
      outward = outward || first.out.slot != nullptr;
      inward = inward || first.in.slot != nullptr;
      enqueue(staged, stream);
    }
    if (outward) {
      taken_out_.record(out_.stream());
      stream.wait(taken_out_);
    }
    if (inward) {
      brought_in_.record(in_.stream());
      stream.wait(brought_in_);
    }
  } catch (const Error& error) {
    post([engine = engine_, group = group_, status = error.status()] {
      engine->fail_group(*group, status, true);
    });
    throw;
  }
  return join(std::move(works));
}

/// All messages of a call go in rounds: everybody to the next rank, then to the one after it. So ranks
/// whose lanes are full do not wait for each other in a circle. What stays here needs no lane.
std::shared_ptr<WorkState> StagedCollectives::send_receive(
    std::span<const CollectiveCall> messages) {
  const int rank = group_->rank(), ranks = group_->size();
  const auto round = [&](const CollectiveCall& message) {
    return ((message.sending ? message.peer - rank : rank - message.peer) + ranks) % ranks;
  };
  std::vector<CollectiveCall> ordered(messages.begin(), messages.end());
  std::ranges::stable_sort(ordered, {}, round);
  const auto leaving = std::ranges::find_if(ordered, round);  // the first that does
  std::vector<std::shared_ptr<WorkState>> works;
  if (leaving != ordered.begin()) works.push_back(keep_here({ordered.begin(), leaving}));
  if (leaving != ordered.end()) works.push_back(start_all({leaving, ordered.end()}));
  return join(std::move(works));
}

/// Behind ready_; slice by slice, so that nothing in a stream depends on what is put into another
/// one later.
void StagedCollectives::enqueue(StagedCall& call, gpu::StreamView stream) {
  std::size_t done = 0;
  try {
    const StagedSlice& first = call.slices().front();
    const bool outward = first.out.slot != nullptr, inward = first.in.slot != nullptr;
    if (outward) out_.wait(ready_);
    if (inward) in_.wait(ready_);
    call.copy_own(stream);
    const std::size_t element = element_bytes(call.call().dtype);
    for (StagedSlice& slice : call.slices()) {
      const std::size_t begin = slice.begin * element;
      if (outward) call.copy_out(slice, static_cast<const std::byte*>(call.call().input) + begin);
      if (inward) call.copy_in(slice, static_cast<std::byte*>(call.call().output) + begin);
      ++done;
    }
  } catch (const Error& error) {
    call.enqueued(error.status(), done);
    throw;
  }
  call.enqueued();
}

void StagedCollectives::abort() noexcept {
  if (!three_steps_) return;
  three_steps_->abort();
  post([engine = engine_, steps = three_steps_->steps(), status = group_->failure()] {
    steps.fail(*engine, status);
  });
}

/// What has failed, and memory that the network knows, is not for another group.
bool StagedCollectives::drain() noexcept {
  std::unique_lock lock(state_);
  if (engine_ == nullptr || engine_->on_engine_thread()) return false;  // it has to end them itself
  over_.wait(lock, [this] { return calls_.empty(); });
  if (three_steps_) three_steps_->steps().close(*engine_);
  drained_ = group_->failure().is_ok() && !slot_exchange_;
  return drained_;
}

void StagedCollectives::close() noexcept {
  const gpu::DeviceGuard guard(device_, std::nothrow);
  out_.release_all();
  in_.release_all();
  try {
    out_.stream().synchronize();  // the streams call back into this
    in_.stream().synchronize();
  } catch (const std::exception&) {
    // The context is broken: it has called back already.
  }
  const std::lock_guard lock(state_);
  engine_ = nullptr;
  for (const auto& [key, call] : calls_)
    call->work()->complete(Status(Code::Aborted, "the communicator was destroyed"));
}

void StagedCollectives::post(std::function<void()> function) {
  const std::lock_guard lock(state_);
  if (engine_ != nullptr) engine_->submit(make_command(std::move(function)));
}

StagedCall& StagedCollectives::keep(std::unique_ptr<StagedCall> call) {
  const std::lock_guard lock(state_);
  StagedCall& kept = *call;
  calls_.emplace(&kept, std::move(call));
  return kept;
}

/// Ranks that exchange their shares are not all that wait for each other: what fails between some
/// of them has failed for everybody, who must not take what comes now for the result.
void StagedCollectives::on_failed(const StagedCall& call, const Status& status) {
  if (&call.group() == group_.get()) return;
  three_steps_->abort();
  engine_->fail_group(*group_, status, true);
}

Status StagedCollectives::outcome(const StagedCall& call) {
  if (&call.group() == group_.get()) return Status::ok();
  const Status status = three_steps_->status();
  if (status.is_ok()) return status;
  if (const Status failure = group_->failure(); !failure.is_ok()) return failure;
  engine_->fail_group(*group_, status, true);
  return status;
}

void StagedCollectives::on_over(const StagedCall& call) {
  const std::lock_guard lock(state_);
  calls_.erase(&call);
  if (calls_.empty()) over_.notify_all();
}

}  // namespace

std::shared_ptr<DeviceCollectives> open_staged_collectives(CommunicatorState& communicator,
                                                           StagedUse use) {
  return std::make_shared<StagedCollectives>(*communicator.session, communicator.group, use);
}

}  // namespace tersum::runtime
