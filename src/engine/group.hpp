// Group: the ranks of one communicator as the engine sees them.
#pragma once

#include <atomic>
#include <chrono>
#include <chrono>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "src/engine/signature.hpp"
#include "tersum/error.hpp"
#include "transport/base/transport.hpp"

namespace tersum::scheduler {
class SharedCredit;
}

namespace tersum::runtime {

/// Operation numbers: collectives count up from 0; send/receive carry the top bit and count per
/// pair.
inline constexpr std::uint64_t kPointToPoint = std::uint64_t{1} << 63;
/// Of a message with `tag`, the `count`-th of these from one member to another.
constexpr std::uint64_t pair_operation(std::uint32_t tag, std::uint32_t count) noexcept {
  return kPointToPoint | std::uint64_t{tag} << 32 | count;
}
constexpr std::uint32_t tag_of(std::uint64_t pair_operation) noexcept {
  return static_cast<std::uint32_t>((pair_operation & ~kPointToPoint) >> 32);
}
/// " #3", " #3 with tag 7".
inline std::string number_text(std::uint64_t operation) {
  if (!(operation & kPointToPoint)) return " #" + std::to_string(operation);
  const std::uint32_t tag = tag_of(operation);
  return " #" + std::to_string(static_cast<std::uint32_t>(operation)) +
         (tag == 0 ? "" : " with tag " + std::to_string(tag));
}
inline constexpr std::uint64_t kWholeGroup =
    ~std::uint64_t{0};  ///< a failure notice for the communicator itself
/// Hops of messages from engine to engine: why something has failed; what a rank has done for an
/// operation that another one waits in; the answer to that.
inline constexpr std::uint64_t kFailureHop = ~std::uint64_t{0}, kQuestionHop = kFailureHop - 1,
                               kAnswerHop = kFailureHop - 2;
/// Letters belong to no operation: they are what one member of a group writes to another.
inline constexpr std::uint64_t kLetterHop = kFailureHop - 3, kLetters = kWholeGroup - 1;

class Operation;

/// Operations that the ranks come to one after another: the collectives of a group, or the messages
/// from one member to another.
struct Line {
  std::chrono::steady_clock::time_point moved{};  ///< when one of them ended last
  Operation* front = nullptr;  ///< the first that has waited for long: it speaks for all
  std::chrono::steady_clock::duration warned{0};  ///< its age when that was logged last; 0: never
};

/// A receive that cannot have its number yet: from any rank, or behind such a one.
struct UndecidedReceive {
  std::weak_ptr<Operation> operation;  ///< the engine keeps it until it has ended
  int peer;                            ///< group rank; negative: any
};

/// Members, failure and bookkeeping of one communicator. Used on the engine's thread, but for what
/// says otherwise.
class Group {
 public:
  Group(std::uint32_t id, int rank, std::vector<int> members)
      : id_(id), rank_(rank), members_(std::move(members)) {
    for (std::size_t i = 0; i < members_.size(); ++i) index_[members_[i]] = static_cast<int>(i);
  }
  virtual ~Group() = default;

  std::uint32_t id() const noexcept { return id_; }
  int rank() const noexcept { return rank_; }
  int size() const noexcept { return static_cast<int>(members_.size()); }
  int world(int rank) const { return members_[static_cast<std::size_t>(rank)]; }
  int world() const { return world(rank_); }
  /// Rank in this group of a world rank; -1 if it is no member.
  int index_of(int world_rank) const {
    auto it = index_.find(world_rank);
    return it == index_.end() ? -1 : it->second;
  }
  const std::vector<int>& members() const noexcept { return members_; }

  /// The time before this counts for no deadline or warning of its operations. Any thread.
  std::atomic<std::chrono::steady_clock::time_point> excused_until{};

  /// Why this communicator has ended, or Ok. Any thread.
  Status failure() const {
    if (!failed_.load(std::memory_order_acquire)) return {};
    std::lock_guard lock(mutex_);
    return failure_;
  }
  /// The first failure stays. Returns true if this was it.
  bool set_failure(const Status& status) {
    std::function<void()> told;
    {
      std::lock_guard lock(mutex_);
      if (!failure_.is_ok()) return false;
      failure_ = status;
      failed_.store(true, std::memory_order_release);
      told = on_failure_;
    }
    if (told) told();
    return true;
  }
  /// Calls `function` when the communicator ends: at once if it has, else from the engine's thread.
  /// Any thread; the last one counts.
  void on_failure(std::function<void()> function) {
    {
      std::lock_guard lock(mutex_);
      on_failure_ = function;
      if (failure_.is_ok()) return;
    }
    function();
  }

  /// True if both keys name parts of one operation that fail together.
  virtual bool fail_together(const transport::Key& a, const transport::Key& b) const {
    const bool pair = (a.operation & kPointToPoint) != 0;  // its slice says who talks to whom
    return a.operation == b.operation && (!pair || a.slice == b.slice);
  }
  /// Who has a part in the operation, by group rank; the default is everybody, or the two ends of a
  /// send.
  std::vector<int> participants(const transport::Key& key) const {
    if (key.operation != kWholeGroup && (key.operation & kPointToPoint))
      return {static_cast<int>(key.slice >> 16), static_cast<int>(key.slice & 0xffff)};
    std::vector<int> all(members_.size());
    for (std::size_t i = 0; i < all.size(); ++i) all[i] = static_cast<int>(i);
    return all;
  }

  /// True if the operation runs here or has ended here.
  virtual bool has_started(const transport::Key& key) const {
    if (!(key.operation & kPointToPoint)) return key.operation < next_operation;
    const int sender = static_cast<int>(key.slice >> 16),
              receiver = static_cast<int>(key.slice & 0xffff);
    const auto& next = sender == rank_ ? next_send : next_receive;
    const auto it = next.find({sender == rank_ ? receiver : sender, tag_of(key.operation)});
    return it != next.end() && static_cast<std::uint32_t>(key.operation) < it->second;
  }
  /// What this rank has not done that the operation of a peer waits for, as in "rank 1 has not
  /// called all_reduce #12"; empty if nothing is missing.
  virtual std::string missing(const transport::Key& key, CallKind kind) const {
    if (has_started(key)) return {};
    const std::string number = number_text(key.operation);
    if (!(key.operation & kPointToPoint))
      return std::string("has not called ") + to_string(kind) + number;
    const int sender = static_cast<int>(key.slice >> 16),
              receiver = static_cast<int>(key.slice & 0xffff);
    return "has not called " + (sender == rank_
                                    ? "send" + number + " to rank " + std::to_string(receiver)
                                    : "receive" + number + " from rank " + std::to_string(sender));
  }
  /// A peer, given by its world rank, has started an operation that has not started here.
  virtual void on_early(const transport::Key& /*key*/, int /*sender*/) {}
  /// `key` has failed here or on another rank (operation kWholeGroup: everything has).
  virtual void on_operation_failed(const transport::Key& /*key*/, const Status& /*status*/) {}
  /// What the same group on another rank has given to Engine::send_letter(), in its order.
  virtual void on_letter(int /*member*/, std::string /*text*/) {}
  /// A member has left the job in good order; what it has sent before may still come.
  virtual void on_member_left(int /*member*/) {}

  /// Bytes sent here count as those of `whole`, too, of which this is a part. Before the first
  /// operation.
  void count_for(std::shared_ptr<Group> whole) { whole_ = std::move(whole); }
  void count_sent(std::uint64_t bytes) noexcept {
    sent_bytes.fetch_add(bytes, std::memory_order_relaxed);
    if (whole_) whole_->count_sent(bytes);
  }

  std::chrono::milliseconds timeout_or(std::chrono::milliseconds of_session) const noexcept {
    const std::chrono::milliseconds own = timeout;
    if (own.count() > 0) return own;
    return leader_ ? leader_->timeout_or(of_session) : of_session;
  }
  /// Takes the timeout of the group that this one is made of. Before the first operation.
  void inherit_timeout(const std::shared_ptr<Group>& parent) {
    const bool follows = parent->leads_timeouts;
    leader_ = follows ? parent : parent->leader_;
    if (!follows) timeout = parent->timeout.load();
  }

  Line& line_of(const transport::Key& key) {
    return lines_[key.operation & kPointToPoint ? key.slice : ~std::uint32_t{0}];
  }

  /// Of its gradient exchanges that have owners: FSDP has one for each module.
  std::shared_ptr<scheduler::SharedCredit> shared_credit;
  std::uint64_t next_operation = 0;
  /// By member and tag.
  std::map<std::pair<int, std::uint32_t>, std::uint32_t> next_send, next_receive;
  /// By tag, in the order of the calls. The first of each is from any rank.
  std::map<std::uint32_t, std::deque<UndecidedReceive>> undecided;
  std::uint32_t undecided_count = 0;  ///< so far
  int last_source = 0;                ///< whose message was taken last from any rank
  /// How often groups of the same members have been made of this one, by a digest of them.
  std::unordered_map<std::uint64_t, std::uint32_t> groups_made;
  std::unordered_map<transport::Key, Status> doomed;  ///< failed elsewhere before they started here
  std::atomic<std::uint64_t> sent_bytes{0};           ///< readable from any thread
  std::atomic<std::uint64_t> link_sent_bytes{0};      ///< those of its messages to other hosts
  /// Of Communicator::set_timeout(); 0: the leader's, or else the session's. Any thread.
  std::atomic<std::chrono::milliseconds> timeout{std::chrono::milliseconds(0)};
  /// Groups that are made of this one follow its later timeouts: tersum_comm_lead_timeouts().
  std::atomic<bool> leads_timeouts{false};

 private:
  std::shared_ptr<const Group> leader_;
  const std::uint32_t id_;
  const int rank_;
  const std::vector<int> members_;
  std::unordered_map<int, int> index_;
  std::unordered_map<std::uint32_t, Line>
      lines_;  // by slice, which names the pair; ~0: collectives
  std::shared_ptr<Group> whole_;
  mutable std::mutex mutex_;
  Status failure_;
  std::atomic<bool> failed_{false};  // that there is one: calls ask often
  std::function<void()> on_failure_;
};

}  // namespace tersum::runtime
