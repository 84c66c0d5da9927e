// Which flow gets the next bytes for a peer. Pure and deterministic; time is handed in.
#pragma once

#include <chrono>
#include <cstddef>
#include <optional>
#include <vector>

#include "transport/sockets/flow_choice.hpp"

namespace tersum::transport {

/// Keeps the delay of all flows to one peer equal, so that a slow flow carries little and holds
/// nothing up. It learns their rates from the receiver's acknowledgements.
///
/// Bytes that a flow has got cannot be taken back or overtaken. So no more are in flight than the
/// link carries in two round trips and 40 ms, beside those whose acknowledgements are late. These
/// wait behind the peer's own data, which would otherwise starve this direction.
class FlowBalance {
 public:
  using Clock = std::chrono::steady_clock;

  struct Cut {
    std::size_t flow = 0;
    std::size_t bytes = 0;
  };

  /// `least_window`: so many bytes may be in flight before the link has shown its rate.
  /// `may_use_one`: a slow link gets a single flow, see FlowChoice.
  FlowBalance(std::size_t flows, std::size_t least_window, bool may_use_one = false);

  /// This rank sends to so many peers at the moment, which share the least window. With one each,
  /// senders that meet at a receiver would overflow the switch's queue.
  void share_link(std::size_t peers) noexcept {
    peers_ = peers;
    has_shared_ = has_shared_ || peers > 1;
  }
  bool has_bytes_in_flight() const noexcept { return backlog_.bytes > 0; }

  /// The next piece of a message that has `rest` bytes left, while `waiting` bytes of all messages
  /// have no flow yet. No value: enough is in flight.
  std::optional<Cut> next(std::size_t rest, std::size_t waiting, Clock::time_point now) const;
  /// The flow has got the piece.
  void on_sent(const Cut& piece, Clock::time_point now) noexcept;
  /// The receiver has the oldest piece of that flow, which was `sent` at that time. It has said so
  /// at `peer_seconds` by its own clock, which may differ from ours by any amount.
  void on_arrived(const Cut& piece, Clock::time_point sent, double peer_seconds,
                  Clock::time_point now) noexcept;

  /// The most bytes that are in flight, but for the last piece.
  std::size_t window() const noexcept;
  /// Of all flows in the last seconds, while there was something to send. 0 until enough has been
  /// sent to tell.
  double bytes_per_second() const noexcept;

 private:
  /// Bytes, and the time in which they came.
  struct Sums {
    double bytes = 0, seconds = 0;

    /// Earlier terms fade within about `memory` seconds.
    void add(double more, double elapsed, double memory) noexcept;
  };
  /// Bytes in flight, and since when they have been waiting for the next acknowledgement.
  struct Backlog {
    std::size_t bytes = 0;
    Clock::time_point since{};

    void add(std::size_t more, Clock::time_point now) noexcept;
    /// Returns the seconds that it has waited for them.
    double remove(std::size_t fewer, Clock::time_point now) noexcept;
  };
  struct FlowState {
    Backlog backlog;
    Sums carried;
  };

  static double rate_of(const FlowState& flow, Clock::time_point now) noexcept;
  bool spares_queue() const noexcept;
  double horizon() const noexcept;
  std::size_t bytes_ahead() const noexcept;
  std::size_t flows_in_use() const noexcept;
  std::size_t usual_piece(std::size_t waiting) const noexcept;

  std::vector<FlowState> flows_;
  const std::size_t least_window_;
  const bool may_use_one_;
  FlowChoice choice_;
  std::size_t peers_ = 1;
  bool has_shared_ = false;
  Backlog backlog_;
  Sums sample_, total_;
  Sums older_, newer_;  // the last two intervals
  Clock::time_point newer_since_{};
  double link_rate_ = 0;
  std::optional<double> shortest_delay_;
  std::optional<double> clock_offset_;  // ours less the peer's, by the quickest acknowledgement
  Sums late_;  // here bytes are multiplied by the lateness of their acknowledgement
};

}  // namespace tersum::transport
