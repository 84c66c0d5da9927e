// What GradientExchange::save() gave: questions about it, and its way between the ranks.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "tersum/communicator.hpp"
#include "tersum/error.hpp"

namespace tersum {

/// Why a checkpoint is refused. Values are part of the C ABI and never change.
enum class Reason : int {
  None = 0,
  /// These bytes were not saved by an exchange.
  NoCheckpoint = 1,
  /// They are cut off, or not those that were saved.
  Damaged = 2,
  /// Another rank has saved it, or a job of another size.
  OtherRank = 3,
  /// A residual of set_residuals() has another number of elements than its gradient.
  OtherShape = 4,
  /// The ranks of a host share their residuals, and these cannot be taken apart.
  SharedResiduals = 5,
};

/// An Error InvalidArgument that says why a checkpoint is refused.
class CheckpointError : public Error {
 public:
  CheckpointError(Reason reason, std::string message)
      : Error(Code::InvalidArgument, std::move(message)), reason_(reason) {}

  Reason reason() const noexcept { return reason_; }

 private:
  Reason reason_;
};

/// What error feedback has yet to send of one gradient, as an addend to one rank's next gradient.
/// A view of host memory.
struct Residual {
  std::string key;
  std::span<const float> values;
};

/// A view of one rank's checkpoint of an exchange, of any release. The bytes must outlive it. It
/// needs no communicator. Cheap to copy; any thread.
class Checkpoint {
 public:
  /// Reads all bytes. CheckpointError unless they are intact, Error if a newer release wrote them.
  explicit Checkpoint(std::span<const std::byte> bytes);

  /// Who has saved it, and among how many ranks.
  int rank() const noexcept;
  int size() const noexcept;
  /// The number of the next step.
  std::uint64_t step() const noexcept;
  /// The exchange summed. False if it averaged, and for formats 1 and 2, which do not say.
  bool sums() const noexcept;
  /// False if no compressor remembered anything.
  bool has_state() const noexcept;

  /// Of the gradients whose state is one array, in the order of their names. What the rank owed of
  /// sums, or for its host, is included: over all ranks' checkpoints they add up to all that was
  /// owed. Valid as long as this or a copy. Error for formats 1 and 2, which name no gradients.
  const std::vector<Residual>& residuals() const;

 private:
  struct Contents;
  std::shared_ptr<Contents> contents_;
};

/// Results of GradientExchange::save(), and what they lack.
struct SavedStates {
  std::vector<std::vector<std::byte>> saved = {};
  /// Empty if nothing is.
  std::string missing = {};
  /// Of hand_out(): the rank whose states were chosen, or -1 if no rank has any.
  int holder = -1;
};

/// How GradientExchange::fetch() gets the other ranks' states.
struct FetchOptions {
  /// The states are merged only if they would not fit the memory that is free.
  bool is_exact = false;
  /// The states are as after scale_residuals() with this factor.
  double factor = 1;
  /// How long rank 0 waits for a sign of life from a rank.
  std::chrono::milliseconds silence{10'000};
  /// How long it waits for all answers. 0: as long as they keep arriving.
  std::chrono::milliseconds total{0};
};

/// Returns the states that this rank must load, so that each residual arrives once. `read` are those
/// that it has read, if any, of any ranks of an earlier job. Blocks until all ranks have called it.
SavedStates hand_out(const Communicator& communicator,
                     std::span<const std::span<const std::byte>> read);

/// Ends all fetching in this process. Call it before the process ends: the other ranks go on
/// answering until rank 0 has done so too, but at most for `linger`.
void finish_fetching(std::chrono::milliseconds linger);

}  // namespace tersum
