// What every transport does in the same way: who is there, and what waits for whom.
#pragma once

#include <unistd.h>

#include <chrono>
#include <deque>
#include <functional>
#include <memory>
#include <ranges>
#include <string>
#include <vector>

#include "transport/base/matcher.hpp"

namespace tersum::transport {

/// A transport but for the way to other ranks, which a derived class adds. This one matches messages
/// with receives, and carries a rank's messages to itself. When a peer fails, leaves or is given
/// up, all that waits for it ends. When this rank closes, everything does.
class BasicTransport : public Transport {
 public:
  void connect(int rank, const std::vector<std::vector<std::byte>>& addresses,
               Listener& listener) final;
  void* register_memory(const Buffer&) override { return nullptr; }
  void post_send(int peer, const Envelope& envelope, ConstBuffer buffer, Request& request) final;
  void post_receive(int peer, const Key& key, Buffer buffer, Request& request) final;
  void cancel(Request& request) final;
  void drop(std::uint32_t communicator, std::uint64_t operation) final;
  bool progress() final;
  void disconnect(int peer, const Status& cause) final;
  void close(std::chrono::milliseconds deadline) noexcept final;

 protected:
  using Clock = std::chrono::steady_clock;

  /// What is known of a rank. Transports derive from it.
  struct Peer {
    virtual ~Peer() = default;
    int rank = -1;
    bool alive = true;    ///< requests with it can be posted
    bool broken = false;  ///< it has failed or left; progress() draws the consequences
    bool left = false;    ///< it has said good-bye
    Status cause;         ///< !alive: why
  };
  using Peers = std::vector<std::unique_ptr<Peer>>;

  // What a transport adds. `peer` is never this rank.

  /// Reads the ranks' addresses. Throws Error.
  virtual Peers meet(int rank, const std::vector<std::vector<std::byte>>& addresses) = 0;
  virtual void send(int peer, const Envelope& envelope, ConstBuffer buffer, Request& request) = 0;
  /// A receive waits for the peer, which may have to be watched from now on.
  virtual void expect(int /*peer*/) {}
  /// Moves a kept message, which is the transport's again, into its receive. False if its sender
  /// has withdrawn it.
  virtual bool take(Arrival& kept, Buffer buffer, Request& request) = 0;
  /// Nobody will take this message: its sender, if alive, may go on.
  virtual void release(Arrival& kept) = 0;
  /// Ends a send, or a receive that has met its message, as soon as its buffer is free.
  virtual void withdraw(Operation& operation, const Status& cause) = 0;
  /// Ends all that is under way with a peer. `tell`: it is alive and has to hear of it.
  virtual void part(int peer, const Status& cause, bool tell) = 0;
  /// Moves things on; calls progress_self() and bury_broken() in its time.
  virtual bool move_on() = 0;
  /// True while something is under way that can still end well.
  virtual bool busy() const = 0;
  /// Tells the peers, until then, that nothing more will come.
  virtual void say_goodbye(Clock::time_point until) = 0;
  /// The end of close().
  virtual void shut() noexcept {}

  // What it finds here.

  /// Throws Error unless connected and 0 <= rank < size.
  Peer& at(int rank) const {
    if (static_cast<std::size_t>(rank) >= peers_.size()) refuse_rank(rank);
    return *peers_[static_cast<std::size_t>(rank)];
  }
  /// All peers as what they are.
  template <class Own>
  auto all() const {
    return peers_ |
           std::views::transform([](const auto& peer) -> Own& { return static_cast<Own&>(*peer); });
  }
  std::size_t size() const noexcept { return peers_.size(); }
  int rank() const noexcept { return rank_; }
  bool closing() const noexcept { return closing_; }
  /// True if progress() has nothing to do here.
  bool settled() const noexcept {
    return completions_.empty() && self_sends_.empty() && broken_.empty();
  }
  /// Shows a message to the listener. False: nobody wants it.
  bool is_wanted(const Peer& from, const Envelope& envelope, std::size_t bytes);
  /// Copies a message that is here into its receive's buffer.
  void fill(int peer, const Key& key, const void* data, std::size_t bytes, Buffer buffer,
            Request& request);
  /// Records that a peer has failed, or, if it has said good-bye, left. May be called from
  /// anywhere.
  void break_peer(Peer& peer, const std::string& why);
  bool progress_self();
  bool bury_broken();
  /// Moves things on until `done()` or `until`.
  void wait(Clock::time_point until, const std::function<bool()>& done);

  Matcher matcher_;
  CompletionQueue completions_;
  std::vector<Peer*> broken_;  ///< news for progress()

 private:
  /// A message from this rank to itself.
  struct SelfSend : Arrival, Operation {
    ConstBuffer buffer;
  };

  [[noreturn]] void refuse_rank(int rank) const;
  bool refuse(const Peer& peer, MemoryType memory, Request& request);
  void take_own(SelfSend& sent, Buffer buffer, Request& request);
  void let_go(Arrival& kept, const Status& self_send_status);
  void give_up(Peer& peer, const Status& cause, bool keep_whole_messages);
  void end_waiting(int peer, const Status& cause, bool keep_whole_messages);
  void shut_down(Clock::time_point until);

  const pid_t process_ = ::getpid();
  Listener* listener_ = nullptr;
  int rank_ = -1;
  bool closing_ = false;
  Peers peers_;
  Pool<SelfSend> own_;
  std::deque<SelfSend*> self_sends_;  // that progress() has not looked at yet
};

}  // namespace tersum::transport
