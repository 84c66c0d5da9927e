// How much credit a slow link needs. Pure and deterministic; time is handed in.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "scheduler/scheduler.hpp"

namespace tersum::scheduler {

/// An urgent slice waits for all that is in flight, so credit beyond what keeps the link busy only
/// delays it. This finds that amount from the times of slices: one slice on the link, and twice
/// those that are elsewhere meanwhile, being computed or waiting for an answer (Little's law).
///
/// It decides after every kRounds rounds, by the one of them that asks for most. Should the
/// exchange have become slower than with the full credit, it goes back to that.
class LinkCredit {
 public:
  static constexpr int kRounds = 3;

  /// What the owner knows of the network in one round.
  struct Link {
    std::uint64_t sent_bytes = 0;    ///< by this host, to others
    std::optional<Time> round_trip;  ///< to the farthest peer, without queues
  };

  /// The credit begins at `full_bytes`, and never exceeds it.
  LinkCredit(std::size_t full_bytes, std::size_t slice_bytes) noexcept
      : full_(full_bytes), slice_(slice_bytes), credit_(full_bytes) {}

  std::size_t bytes() const noexcept { return credit_; }

  /// Forgets a round that has not ended.
  void begin_round() noexcept { round_ = {}; }
  /// A slice has been granted.
  void on_start(Time now) noexcept;
  /// It gives `bytes` of credit back. `working`: the part of its time in flight in which it has not
  /// waited for messages.
  void on_done(Time now, std::size_t bytes, Time working) noexcept;
  /// All slices of the round are done. Only this changes bytes().
  void end_round(const Link& link) noexcept;

 private:
  struct Round {
    std::size_t in_flight = 0;
    Time since{0};            ///< something has been in flight
    Time busy{0};             ///< with something in flight
    double bytes = 0;         ///< of the slices that are done
    double byte_seconds = 0;  ///< their bytes times their working time
  };
  /// The rounds since the last decision.
  struct Window {
    int rounds = 0;
    std::size_t most_needed = 0;
    Time least_busy = Time::max();
  };

  std::size_t needed(const Link& link) const noexcept;
  void decide(const Window& window) noexcept;

  std::size_t full_, slice_, credit_;
  Round round_;
  Window window_;
  Time busy_with_full_{0};        ///< in the last window with the full credit
  std::uint64_t pause_ = 0;       ///< windows that are yet to keep the full credit
  std::uint64_t next_pause_ = 0;  ///< grows while every try with less credit fails
};

}  // namespace tersum::scheduler
