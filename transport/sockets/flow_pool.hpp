// The flows of a transport, and the threads that move their bytes.
#pragma once

#include <unistd.h>

#include <deque>
#include <memory>
#include <mutex>
#include <span>
#include <vector>

#include "transport/sockets/flow.hpp"

namespace tersum::transport {

/// Only the transport's thread calls it. Each flow belongs to one worker, which is a thread of its
/// own, or else runs inside move(). Flows live as long as the pool, also after they are closed.
class FlowPool {
 public:
  /// Throws Error System.
  explicit FlowPool(std::size_t threads);
  ~FlowPool();
  FlowPool(const FlowPool&) = delete;
  FlowPool& operator=(const FlowPool&) = delete;

  /// To be watched edge-triggered: each event asks for move(true).
  int descriptor() const noexcept;

  /// Null, with errno, if the socket cannot be watched.
  Flow* adopt(const Flow::Options& options, Descriptor socket,
              std::unique_ptr<Encryption> encryption);
  /// The piece leaves after the next move(). Its bytes stay until they are written or the flow is
  /// closed.
  void send(Flow& flow, const Flow::Piece& piece);
  /// The pieces of this message go into `buffer`.
  void expect(int peer, std::uint64_t number, std::span<std::byte> buffer);
  /// Undoes that. When it returns, none of the peer's `flows` writes there. They may be null.
  void forget(int peer, std::uint64_t number, std::span<Flow* const> flows);
  /// See Flow::close().
  void close(Flow& flow, bool has_loans);

  /// Starts what has been sent, and returns what has happened. `is_woken`: the descriptor has had
  /// an event.
  std::vector<FlowEvent> move(bool is_woken);
  /// True if move(false) would do nothing.
  bool is_idle() const noexcept;

 private:
  class Worker;

  Worker& worker_of(const Flow& flow) const noexcept;
  void publish(std::vector<FlowEvent>& events);

  const pid_t process_ = ::getpid();
  const bool has_threads_;
  Descriptor bell_;  // threads ring it for their events
  ReceiveBuffers buffers_;
  std::mutex events_mutex_;
  std::vector<FlowEvent> events_;
  std::deque<Flow> flows_;
  std::vector<std::unique_ptr<Worker>> workers_;  // last, so that they stop first
};

}  // namespace tersum::transport
