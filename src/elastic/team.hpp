// Team: the ranks that are one member of an elastic job together, such as those of a host.
//
// Rank 0 speaks for them in the agreement. Each rank has a communicator with the same rank of the
// other members, and these fail separately. But the program has collectives of its own in the team,
// so its ranks must never part ways. They vote on whatever may have failed, before they act on it.
#pragma once

#include <chrono>
#include <cstdint>
#include <exception>
#include <functional>
#include <string>
#include <thread>
#include <vector>

#include "tersum/communicator.hpp"

namespace tersum::elastic {

/// A failure of the program's own, or of its team, which no other epoch mends.
struct ProgramFailure {
  std::exception_ptr cause;
};

/// One thread at a time, but for abort(). All calls throw ProgramFailure if a rank of it is lost.
/// A team of one rank never communicates.
class Team {
 public:
  /// Collective. `ranks` may be invalid: this process alone. It is not used afterwards.
  Team(Communicator ranks, const Config& config);
  ~Team() { close(); }
  Team(const Team&) = delete;
  Team& operator=(const Team&) = delete;

  std::size_t rank() const noexcept { return rank_; }
  std::size_t size() const noexcept { return size_; }
  bool leads() const noexcept { return rank_ == 0; }

  /// A vote begins, on something that the ranks now try.
  void open_vote();
  bool is_voting() const noexcept { return is_voting_; }
  /// Whether the open vote is lost already, or the team is.
  bool objects() const;
  /// Ends the vote. True if all say yes.
  bool vote(bool yes);
  /// Votes yes, and opens the next vote. Error Aborted if another rank says no.
  void agree();
  /// A whole vote.
  bool all(bool yes);
  /// False unless all ranks call it within `patience`. It throws nothing.
  bool meet_to_leave(std::chrono::milliseconds patience);

  /// The text of rank 0.
  std::string broadcast(std::string text);
  /// The texts of all ranks. Each is shorter than 128 bytes.
  std::vector<std::string> gather(std::string text);

  /// Calls `on_loss` from a thread of its own when a rank is lost, wherever the program is then.
  void watch(std::function<void(const Status&)> on_loss);
  /// The other ranks fail with this reason. Any thread.
  void abort(const std::string& reason) noexcept;
  /// Ends the watch, and a vote that is open.
  void close() noexcept;

 private:
  enum class Ballot : std::uint8_t { No, Yes, Leaves };

  void cast(Ballot ballot);
  void await_ballots();

  Communicator communicator_;
  std::size_t rank_ = 0, size_ = 1;
  std::vector<Ballot> ballots_;  ///< by rank
  std::vector<Work> works_;      ///< by rank: the receive of its ballot; the sends of this one's
  bool is_voting_ = false;
  std::jthread watcher_;
};

}  // namespace tersum::elastic
