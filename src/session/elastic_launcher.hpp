// A rank's side of `tersum-run --elastic`.
#pragma once

#include <chrono>
#include <cstdint>

#include "src/base/launcher_board.hpp"
#include "tersum/config.hpp"

namespace tersum {

/// Without that launcher it tells nothing, and all answers are 0.
class ElasticLauncher {
 public:
  /// Error System if the launcher cannot be reached.
  ElasticLauncher();
  ~ElasticLauncher();
  ElasticLauncher(const ElasticLauncher&) = delete;
  ElasticLauncher& operator=(const ElasticLauncher&) = delete;

  /// Its ranks that run, or will be started.
  std::int64_t ranks() const noexcept { return board::read(file_, board::kRanksCell); }
  /// The job has no other ranks. Then the launcher ends those that wait in vain.
  bool is_alone() const noexcept { return hang_timeout().count() != 0; }
  /// After which that launcher ends a rank that does not follow a change of members.
  std::chrono::milliseconds hang_timeout() const noexcept {
    return std::chrono::milliseconds(board::read(file_, board::kAloneCell));
  }

  /// `progress` is one of the board's values.
  void tell(std::int64_t progress) const;
  /// This rank is a member after so many steps or epochs.
  void tell_reached(std::uint64_t count) const;
  /// This rank is about to connect. Error InvalidState if that is not to an epoch of an elastic job.
  void before_connect(const Config& config) const;

 private:
  int file_ = -1;
  int cell_ = 0;
};

}  // namespace tersum
