// Session: one process's membership in a job: its engine, its settings, its world group.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "src/base/log.hpp"
#include "src/base/process.hpp"
#include "src/base/trace.hpp"
#include "src/collectives/device_collectives.hpp"
#include "src/engine/engine.hpp"
#include "src/session/sum_choice.hpp"
#include "tersum/communicator.hpp"
#include "tersum/config.hpp"
#include "transport/base/transport.hpp"

namespace tersum {

namespace runtime {
class SumQueue;
}

/// Shared by all communicators of one connect(). The last one to go says good-bye to the job,
/// bounded by TERSUM_SHUTDOWN_TIMEOUT_MS.
class Session {
 public:
  Session(const Config& config, int rank, std::unique_ptr<runtime::Engine> engine,
          std::shared_ptr<Trace> trace);
  ~Session();
  /// True in a thread that is in a session's destructor. Only a signal handler can find that.
  static bool is_ending_here() noexcept;
  Session(const Session&) = delete;
  Session& operator=(const Session&) = delete;

  /// From now on exit() and fork() take care of the session, which is `self`.
  void enlist(const std::shared_ptr<Session>& self) { entry_ = process::Entry(self); }

  /// False when exit() has ended it, or in a forked child, which has no part in it: its engine must
  /// not be touched any more.
  bool usable() const noexcept { return state_.load(std::memory_order_acquire) == State::Usable; }
  /// Error InvalidState if it is not usable, with the reason.
  void require_usable() const;
  /// This process is a forked child.
  void disown() noexcept { state_.store(State::Foreign, std::memory_order_release); }

  const Config& config() const noexcept { return config_; }
  /// Of a call on `group` that has none of its own.
  std::chrono::milliseconds timeout_of(const runtime::Group& group) const noexcept {
    return group.timeout_or(config_.timeout);
  }
  runtime::Engine& engine() const noexcept { return *engine_; }
  Trace& trace() const noexcept { return *trace_; }
  int rank() const noexcept { return rank_; }
  int size() const noexcept { return static_cast<int>(engine_->options().hosts.size()); }
  /// The number of the host of a world rank.
  int host_of(int world_rank) const {
    return engine_->options().hosts[static_cast<std::size_t>(world_rank)];
  }
  /// This rank's own address on the way to other hosts.
  std::string address() const;
  /// The number of the host of each rank of `group`.
  std::vector<int> hosts_of(const runtime::Group& group) const;
  /// True if all ranks of `group` are on one host.
  bool share_a_host(const runtime::Group& group) const;

  /// Keeps `device` until it is let go or all ranks have said good-bye, and tells it of that.
  void keep(const std::shared_ptr<runtime::DeviceCalls>& device);
  /// From now on only works that are left keep it.
  void let_go(const runtime::DeviceCalls& device);

  /// Peers' GPUs may write into this rank's memory from now on, until all have left.
  void lend_device_memory() noexcept { lends_device_memory_ = true; }

  /// Another library's kernels may wait for peers on this rank's GPU: Communicator::share_device().
  void share_device() noexcept { shares_device_ = true; }
  bool shares_device() const noexcept { return shares_device_; }

  /// The last handle does not wait for the good-bye: tersum_comm_leave_in_background().
  void leave_in_background() noexcept { leaves_in_background_ = true; }

  /// For src/device. Null in builds without CUDA.
  const std::shared_ptr<runtime::DevicePools>& device_pools() const noexcept { return pools_; }

  SumChoice& sum_choice() noexcept { return sum_choice_; }

  /// Runs `function` on the engine's thread and waits for it.
  void run_on_engine(const std::function<void()>& function) const;

 private:
  friend void end_with_process(const std::vector<std::shared_ptr<Session>>& sessions) noexcept;
  enum class State { Usable, Ended, Foreign };
  struct Device {
    std::weak_ptr<runtime::DeviceCalls> known;
    std::shared_ptr<runtime::DeviceCalls> kept;  // null once it has been let go
  };

  process::Entry entry_;  // first: it goes when all else has gone
  std::atomic<State> state_{State::Usable};
  std::atomic<bool> lends_device_memory_{false}, shares_device_{false};
  std::atomic<bool> leaves_in_background_{false};
  const Config config_;
  const int rank_;
  std::shared_ptr<Trace> trace_;
  std::unique_ptr<runtime::Engine> engine_;
  std::mutex mutex_;
  std::vector<Device> devices_;
  std::shared_ptr<runtime::DevicePools> pools_ = runtime::make_device_pools();
  SumChoice sum_choice_{*this};
};

/// For exit(): ends them as their last handles would, all at once, but keeps the objects.
void end_with_process(const std::vector<std::shared_ptr<Session>>& sessions) noexcept;

namespace process {
/// Its session is gone, and another thread ends this engine. fork() still lets it stand still.
void begin_to_leave(runtime::Engine& engine);
/// Calls `destroy`, which frees that engine, while the process does not fork.
void finish_leaving(runtime::Engine& engine, const std::function<void()>& destroy);
}  // namespace process

/// The state behind Communicator.
class CommunicatorState {
 public:
  CommunicatorState(std::shared_ptr<Session> session, std::shared_ptr<runtime::Group> group);
  ~CommunicatorState();

  const std::shared_ptr<Session> session;
  const std::shared_ptr<runtime::Group> group;

  /// Collectives so far. Compressed sums draw by this number, which no set-up of GPUs changes.
  std::atomic<std::uint64_t> calls{0};
  /// Of its compressed sums in host memory; null before the first. Guarded by `has_sums`.
  std::shared_ptr<runtime::SumQueue> sums;
  std::once_flag has_sums;

  /// Its way for collectives on GPU memory. The first call opens it, on all ranks, and blocks for
  /// that.
  runtime::DeviceCollectives& device();
  /// The same for messages: that of the collectives if it was there before the first message.
  runtime::DeviceCollectives& device_messages();
  /// The way of `call`: one of those, unless that cannot take its compressor.
  runtime::DeviceCollectives& device_for(const runtime::CollectiveCall& call);
  /// The way for compressed sums, which opens as the first one does.
  runtime::DeviceCalls& device_sums();

  /// Why the communicator has ended, or Ok.
  Status status();

 private:
  using Way = std::shared_ptr<runtime::DeviceCollectives>;

  /// Hands a new way over to the session.
  void keep(const Way& way);

  std::mutex mutex_;
  Way device_, messages_;  // may be the same
  Way compressed_, compressed_messages_;  // only where those take no compressor
  std::shared_ptr<runtime::DeviceCalls> sums_;
};

namespace runtime {

/// What Communicator::split() makes its communicator of: the new group, which the engine has not
/// been told of yet; null for color < 0. Collective over `parent`; blocks.
std::shared_ptr<Group> split_group(const Session& session, const std::shared_ptr<Group>& parent,
                                   int color, int key, std::chrono::milliseconds timeout = {});

}  // namespace runtime

/// Wraps a transport before it is connected (tests put a faulty one around it).
using TransportDecorator = std::function<std::unique_ptr<transport::Transport>(
    int rank, std::unique_ptr<transport::Transport>)>;

/// A world of `size` ranks inside this process, connected by the loopback transport: result[r] is
/// rank r's communicator, to be used by a thread of its own. No control plane: a rank that goes
/// away without a word is noticed by deadlines only.
std::vector<Communicator> make_local_world(int size, const Config& config = {},
                                           const TransportDecorator& decorate = {});

/// The same with settings for each rank: ranks whose host_id differ are on different hosts.
std::vector<Communicator> make_local_world(const std::vector<Config>& configs,
                                           const TransportDecorator& decorate = {});

}  // namespace tersum
