#include "src/device/calls/ways.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <chrono>
#include <map>
#include <mutex>
#include <span>
#include <thread>
#include <utility>
#include <vector>

#include "cuda/collectives/collectives.hpp"
#include "cuda/core/event_pool.hpp"
#include "src/device/calls/peer_links.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/device/calls/shape_check.hpp"
#include "src/device/streams/stream_mark.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {
namespace {

using Clock = std::chrono::steady_clock;

constexpr auto kSpin = std::chrono::microseconds(200);
constexpr auto kNap = std::chrono::microseconds(50);

class PeerCollectives;

/// Goes back to its pool with the last one who has it.
using SharedEvent = std::shared_ptr<const gpu::Event>;

/// Done when its stream is at the mark; whoever wants to know looks. Other streams wait for the event.
class DeviceWorkState final : public WorkState,
                              public std::enable_shared_from_this<DeviceWorkState> {
 public:
  /// It is not done before `check` is, and fails with it; null: there is nothing to check.
  DeviceWorkState(std::shared_ptr<PeerCollectives> owner, StreamMark mark, SharedEvent end,
                  std::shared_ptr<WorkState> check)
      : owner_(std::move(owner)), mark_(mark), end_(std::move(end)), check_(std::move(check)) {
    set_stage(Stage::Exchanging);
  }

  bool look() noexcept override;
  bool wait_for(std::chrono::nanoseconds timeout) override;
  void on_complete(std::function<void(const Status&)> callback) override;
  void wait_on(Stream stream) override { gpu::StreamView(stream).wait(*end_); }

 private:
  const std::shared_ptr<PeerCollectives> owner_;
  const StreamMark mark_;
  const SharedEvent end_;
  const std::shared_ptr<WorkState> check_;
};

/// Operations that follow each other, whatever streams they are in.
class Sequence {
 public:
  /// What comes into `stream` now waits for those that are in other streams.
  void enter(gpu::StreamView stream) {
    if (begun_ && stream != stream_) {
      // Graphs are in order with what is outside of them by their launches.
      const unsigned long long capture = stream.capture();
      if (end_) {
        if (capture == 0) stream.wait(*end_);
      } else if (capture == stream_.capture()) {
        turn_.record(stream_);
        stream.wait(turn_);
      }
    }
    begun_ = true;
    stream_ = stream;
    end_ = nullptr;
  }
  /// `end` marks the end of the one that has entered last.
  void leave(const SharedEvent& end) { end_ = end; }
  /// Blocks until the last one whose end is marked has ended.
  void wait() const {
    if (end_ && cudaEventSynchronize(end_->get()) != cudaSuccess)
      cudaGetLastError();  // the context is broken: nothing runs in it any more
  }

 private:
  bool begun_ = false;
  gpu::StreamView stream_;
  SharedEvent end_;
  const gpu::Event turn_;
};

class PeerCollectives final : public DeviceCollectives,
                              public std::enable_shared_from_this<PeerCollectives> {
 public:
  PeerCollectives(const Session& session, std::shared_ptr<Group> group, bool wants_messages)
      : engine_(&session.engine()),
        group_(std::move(group)),
        carries_messages_(agree(session, group_, wants_messages)),
        links_(take_peer_links(session, group_, LinkUse::Calls)),
        peers_(links_->peers),
        session_timeout_(session.config().timeout),
        check_(session.engine(), group_) {
    StreamMark::prepare();
    done_->complete(Status::ok());
  }

  std::shared_ptr<WorkState> start(const CollectiveCall& call) override {
    const gpu::StreamView stream(call.stream);
    const CallRuns runs(call, group_->rank(), group_->size());
    const std::size_t element = element_bytes(call.dtype), longest = runs.longest * element;
    if (!peers_.has_room(longest) && !stream.is_capturing())
      peers_.make_room(longest, links_->may_grow());
    Sequence* const order[] = {&collectives_};
    return put(call, runs.sent * element, order, [&] { launch(call, stream); });
  }

  bool carries_messages() const noexcept override { return carries_messages_; }

  std::shared_ptr<WorkState> send_receive(std::span<const CollectiveCall> calls) override {
    std::vector<gpu::Message> messages;
    std::vector<Sequence*> ways;
    std::uint64_t sent = 0;
    for (const CollectiveCall& call : calls) {
      const std::size_t bytes = call.count * element_bytes(call.dtype);
      messages.push_back({call.sending ? call.input : call.output, bytes, call.peer, call.sending});
      if (call.sending && call.peer != group_->rank()) sent += bytes;
      const std::lock_guard lock(mutex_);
      Sequence& way = ways_[{call.peer, call.sending}];
      if (std::ranges::find(ways, &way) == ways.end()) ways.push_back(&way);
    }
    return put(calls.front(), sent, ways, [&] { peers_.exchange(messages, calls.front().stream); });
  }

  void abort() noexcept override { peers_.abort(); }

  bool drain() noexcept override {  // nobody makes calls any more
    const gpu::DeviceGuard guard(peers_.device(), std::nothrow);
    collectives_.wait();
    for (const auto& [way, sequence] : ways_) sequence.wait();
    std::unique_lock lock(mutex_);
    const auto check = check_.last();
    if (check && engine_ && !engine_->on_engine_thread()) {
      lock.unlock();  // the engine may need it
      check->wait();
      lock.lock();
    }
    if (engine_) engine_->submit(make_command([engine = engine_] { engine->look_at_watched(); }));
    return true;  // peers may write into the links' memory, but that is the pool's
  }

  void close() noexcept override {
    const std::lock_guard lock(mutex_);
    engine_ = nullptr;
  }

  Status status() override { return outcome(); }

  /// How an operation that is over has ended.
  Status outcome() {
    Status status = peers_.status();
    if (status.is_ok()) return status;
    if (const Status failure = group_->failure(); !failure.is_ok()) return failure;
    const std::lock_guard lock(mutex_);
    if (engine_) {
      engine_->submit(make_command([engine = engine_, group = group_, status] {
        engine->fail_group(*group, status, true);
      }));
    }
    return status;
  }
  void watch(std::shared_ptr<WorkState> work) {
    const std::lock_guard lock(mutex_);
    if (engine_) engine_->watch(std::move(work));
  }

 private:
  /// Calls launch() for an operation that sends so many bytes, when its place in `order` has come.
  template <class Launch>
  std::shared_ptr<WorkState> put(const CollectiveCall& call, std::uint64_t sent,
                                 std::span<Sequence* const> order, const Launch& launch);
  void launch(const CollectiveCall& call, gpu::StreamView stream);

  Engine* engine_;
  const std::shared_ptr<Group> group_;
  const bool carries_messages_;
  const std::shared_ptr<PeerLinks> links_;
  gpu::PeerCommunicator& peers_;
  const std::chrono::milliseconds session_timeout_;
  ShapeCheck check_;
  gpu::EventPool events_;
  const std::shared_ptr<WorkState> done_ = std::make_shared<WorkState>();
  Sequence collectives_;
  std::map<std::pair<int, bool>, Sequence> ways_;  // of messages: to or from whom
  std::mutex mutex_;
};

template <class Launch>
std::shared_ptr<WorkState> PeerCollectives::put(const CollectiveCall& call, std::uint64_t sent,
                                                std::span<Sequence* const> order,
                                                const Launch& launch) {
  if (const Status failure = group_->failure(); !failure.is_ok()) throw Error(failure);
  const gpu::StreamView stream(call.stream);
  const bool is_asked = !call.stream_ordered && !stream.is_capturing();  // what has become of it
  if (!is_asked) {
    if (const Status status = outcome(); !status.is_ok()) throw Error(status);
  }
  group_->count_sent(sent);
  const std::lock_guard lock(mutex_);
  const auto timeout =
      call.timeout.count() > 0 ? call.timeout : group_->timeout_or(session_timeout_);
  peers_.set_timeout(timeout);
  auto check = check_.begin(call, timeout);
  for (Sequence* sequence : order) sequence->enter(stream);
  launch();
  if (!is_asked) return done_;
  const SharedEvent end(new gpu::Event(events_.take(peers_.device())), [this](gpu::Event* event) {
    events_.give(peers_.device(), std::move(*event));
    delete event;
  });
  // The mark comes first: who has waited for the event finds the work done.
  const StreamMark mark(peers_.device(), stream);
  end->record(stream);
  for (Sequence* sequence : order) sequence->leave(end);
  return std::make_shared<DeviceWorkState>(shared_from_this(), mark, end, std::move(check));
}

void PeerCollectives::launch(const CollectiveCall& call, gpu::StreamView stream) {
  const gpu::Scales scales{call.pre_scale, call.post_scale};
  switch (call.kind) {
    case CallKind::AllReduce:
      return peers_.all_reduce(call.input, call.output, call.count, call.dtype, call.op, stream,
                               scales);
    case CallKind::ReduceScatter:
      return peers_.reduce_scatter(call.input, call.output, call.count, call.dtype, call.op, stream,
                                   scales);
    case CallKind::AllGather:
      return peers_.all_gather(call.input, call.output, call.count, call.dtype, stream);
    case CallKind::Broadcast:
      return peers_.broadcast(call.input, call.output, call.count, call.dtype, call.peer, stream);
    case CallKind::Reduce:
      return peers_.reduce(call.input, call.output, call.count, call.dtype, call.op, call.peer,
                           stream, scales);
    case CallKind::AllToAll:
      return peers_.all_to_all(call.input, call.output, call.count, call.dtype, stream);
    case CallKind::AllGatherV:
      return peers_.all_gather_v(call.input, call.output, call.receive_counts, call.dtype, stream);
    case CallKind::AllToAllV:
      return peers_.all_to_all_v(call.input, call.send_counts, call.output, call.receive_counts,
                                 call.dtype, stream);
    case CallKind::Barrier:
      return peers_.barrier(stream);
    case CallKind::PointToPoint:  // comes through send_receive()
    case CallKind::ReduceScatterV:
    case CallKind::Split:
    case CallKind::ExchangeSlice:
    case CallKind::DeviceSetup:
      break;  // CallRuns has refused them
  }
}

bool DeviceWorkState::look() noexcept {
  if (done()) return true;
  try {
    const std::optional<Status> reached = mark_.look();
    if (!reached || (check_ && !check_->done())) return false;
    const Status checked = check_ && reached->is_ok() ? check_->status() : *reached;
    complete(checked.is_ok() ? owner_->outcome() : checked);
  } catch (const Error& error) {
    complete(error.status());
  }
  return true;
}

/// Looks all the time at first, for what ends at once, then leaves the core to others.
bool DeviceWorkState::wait_for(std::chrono::nanoseconds timeout) {
  const auto begin = Clock::now();
  for (;;) {
    if (look()) return true;
    const auto waited = Clock::now() - begin;
    if (waited >= timeout) return false;
    if (waited > kSpin) std::this_thread::sleep_for(kNap);
  }
}

void DeviceWorkState::on_complete(std::function<void(const Status&)> callback) {
  WorkState::on_complete(std::move(callback));
  if (!look()) owner_->watch(shared_from_this());
}

}  // namespace

std::shared_ptr<DeviceCollectives> open_peer_collectives(CommunicatorState& communicator,
                                                         bool wants_messages) {
  return std::make_shared<PeerCollectives>(*communicator.session, communicator.group,
                                           wants_messages);
}

}  // namespace tersum::runtime
