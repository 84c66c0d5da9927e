// The board: what `tersum-run --elastic` and its ranks tell each other. It is a file of numbers in
// the launcher's memory. Who is in the job is not its business: the ranks agree on that themselves.
#pragma once

#include <sys/types.h>
#include <unistd.h>

#include <cstdint>

namespace tersum::board {

/// Where a rank listens, and whom it asks to be let in. Without the second it founds the job.
inline constexpr const char* kListenVariable = "TERSUM_ELASTIC_LISTEN";
inline constexpr const char* kJoinVariable = "TERSUM_ELASTIC_JOIN";
/// 1: the rank founds the job all the same, if none of those that it asks knows of one.
inline constexpr const char* kMayFoundVariable = "TERSUM_ELASTIC_MAY_FOUND";
/// "CELL:PATH": the rank's own cell, and the file.
inline constexpr const char* kVariable = "TERSUM_ELASTIC_BOARD";

/// The launcher writes the first two cells.
inline constexpr int kRanksCell = 0;  ///< ranks that run, or will be started
/// If all of the job's ranks are this launcher's: milliseconds until it ends one that hangs. Else 0.
inline constexpr int kAloneCell = 1;
inline constexpr int kFirstRankCell = 2;
inline constexpr int kCellsPerRank = 2;

/// A rank's second cell is 0 until it is a member. Then it is equal on all members, and grows when
/// the job goes on: it counts steps, or epochs if the program makes its steps by itself.
constexpr int reached_cell(int first_cell) {
  return first_cell + 1;
}

/// A rank's first cell says how far it has come.
inline constexpr std::int64_t kOutside = 0;  ///< it cannot have the job's state
inline constexpr std::int64_t kInside = 1;   ///< it may have
constexpr std::int64_t in_epoch(std::uint64_t number) {
  return 2 * static_cast<std::int64_t>(number) + 2;
}
constexpr std::int64_t after_epoch(std::uint64_t number) {
  return in_epoch(number) + 1;
}
constexpr bool is_between(std::int64_t progress) {
  return progress > kInside && progress % 2 == 1;
}

/// 0 if the cell has never been written.
inline std::int64_t read(int file, int cell) noexcept {
  std::int64_t value = 0;
  return ::pread(file, &value, sizeof(value), cell * off_t{sizeof(value)}) > 0 ? value : 0;
}

[[nodiscard]] inline bool write(int file, int cell, std::int64_t value) noexcept {
  return ::pwrite(file, &value, sizeof(value), cell * off_t{sizeof(value)}) == sizeof(value);
}

}  // namespace tersum::board
