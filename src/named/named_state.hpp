// A member's side of named calls: what its threads have started, and how it follows the coordinator.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "src/named/coordinator.hpp"
#include "src/named/named_device.hpp"
#include "src/named/run.hpp"
#include "src/session/session.hpp"
#include "src/sums/compressed_sum.hpp"
#include "tersum/named_calls.hpp"

namespace tersum {

/// The state behind NamedWork.
class NamedWorkState : public WorkState {
 public:
  NamedResult result;  ///< written before it completes
  std::vector<std::size_t> device_bytes;  ///< of each of its data, if these are on a GPU
};

/// What is public may be called by any thread; all else belongs to the engine's.
class NamedState : public std::enable_shared_from_this<NamedState> {
 public:
  /// All ranks call it; blocks.
  static std::shared_ptr<NamedState> open(const std::shared_ptr<CommunicatorState>& communicator);

  /// With a stream, the tensors are on a GPU.
  std::shared_ptr<NamedWorkState> start(NamedCall call, std::optional<Stream> stream = {});
  std::shared_ptr<NamedWorkState> join(bool everything);
  void set_match_timeout(std::chrono::milliseconds timeout);
  std::uint64_t sent_bytes() const noexcept { return group_->sent_bytes.load(); }
  int size() const noexcept { return group_->size(); }
  void require_usable() const { communicator_->session->require_usable(); }
  /// Ends what is pending with Aborted, and tells the others that this rank makes no more calls.
  void close() noexcept;

 private:
  class NamedGroup;
  struct Pending {
    Terms terms;
    std::vector<NamedTensor> tensors;
    std::shared_ptr<NamedWorkState> work = std::make_shared<NamedWorkState>();
    bool is_join = false, everything = false;
    std::atomic<bool> is_ready = true;  ///< its stream has come to it
    std::size_t runs = 0;  ///< operations that have not ended
    Status failure;
  };
  using PendingCall = std::shared_ptr<Pending>;
  using EndOfRun = std::function<void(const Status&)>;
  /// A call's number, and what the coordinator knows of it.
  struct Number {
    Terms terms;
    PendingCall pending;
    std::list<std::uint32_t>::iterator age;
  };
  /// A call as the coordinator has ordered it. `pending` is null if this rank has not made it.
  struct Ordered {
    PendingCall pending;
    Terms terms;
    std::vector<std::vector<std::size_t>> rows;  ///< by tensor
  };
  /// An operation, and the calls that end with it.
  struct Planned {
    runtime::NamedRun run;
    std::vector<PendingCall> calls;
  };

  NamedState(std::shared_ptr<CommunicatorState> communicator, const runtime::Group& group);
  runtime::Engine& engine() const noexcept { return communicator_->session->engine(); }
  std::shared_ptr<NamedWorkState> hand_over(PendingCall call);
  void wait_for_stream(const PendingCall& call, Stream stream);

  // To the coordinator.
  std::vector<PendingCall> take_ready();
  void flush();
  std::uint32_t number_of(const PendingCall& call, bool& is_known);
  void tell(std::string letter);
  void consult();
  void send_orders();
  void watch();
  void watch_matches();

  // From the coordinator.
  void obey(std::string_view text);
  void run(LetterReader& letter);
  Ordered read_ordered(LetterReader& letter);
  void make_results(Ordered& call);
  std::vector<Planned> plan(const std::vector<Ordered>& calls) const;
  void start(Planned planned, std::shared_ptr<void> whole);
  void start_compressed(runtime::NamedRun run, const std::string& label, EndOfRun on_end);
  void start_operation(const runtime::Signature& signature, const std::string& label,
                       runtime::Operation::Body body, EndOfRun on_end);
  void end_part(const PendingCall& call, const Status& status);
  PendingCall take(std::uint64_t number);
  template <class Function>
  void guarded(Function&& function) noexcept;
  void finish(const PendingCall& call, const Status& status);
  void fail_all(const Status& status);

  const std::shared_ptr<CommunicatorState> communicator_;
  const std::shared_ptr<runtime::Group> group_;
  std::shared_ptr<runtime::Group> set_up_;  ///< in which the ranks connect their GPUs

  std::mutex device_mutex_;
  std::shared_ptr<runtime::NamedDevice> device_;  ///< set once, before its first call is handed over

  std::mutex mutex_;
  std::vector<PendingCall> inbox_;         // guarded by mutex_, as all to the blank line
  std::unordered_set<std::string> names_;  // of calls that have not ended
  bool has_joined_ = false, will_flush_ = false;

  std::vector<Number> numbers_;
  std::unordered_map<std::string, std::uint32_t> by_name_;
  std::list<std::uint32_t> ages_;  ///< numbers, the one not used for longest first
  PendingCall join_;
  std::unique_ptr<Coordinator> coordinator_;  ///< on the first member
  std::uint64_t runs_ = 0;
  const std::shared_ptr<runtime::SumQueue> sums_ = std::make_shared<runtime::SumQueue>();
  std::uint64_t draws_ = 0;  ///< compressed sums so far
  std::chrono::milliseconds match_timeout_{0};
  bool consulting_ = false, watching_ = false, watching_matches_ = false;
  Status failure_;  ///< no more calls
};

}  // namespace tersum
