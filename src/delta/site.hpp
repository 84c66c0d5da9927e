// The side of a DeltaGather that touches weights. gather.cpp has the messages, which are the same
// whether the CPU does that (host_site.cpp) or a GPU (src/device/weights).
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>

#include "src/delta/call.hpp"
#include "src/delta/memory.hpp"
#include "src/delta/sizes.hpp"
#include "src/delta/turns.hpp"
#include "src/engine/operation.hpp"
#include "src/engine/task.hpp"

namespace tersum {

class CommunicatorState;

namespace delta {

/// What a call knows when its turn has come. All of it outlives the Workspace.
struct Context {
  runtime::Operation& op;
  DeltaMemory& memory;
  const Call& call;
  DeltaCopies* copies;  ///< null if the key is not remembered
  bool sends_changes;   ///< the own copy is valid, and all deputies keep theirs
  Room room;
  Rounds rounds;
};

/// One call's work on the weights. `held` is an index of DeltaMemory::held(), and 0 is the own part.
/// Its functions run on the engine's thread, unless they say otherwise.
class Workspace {
 public:
  virtual ~Workspace() = default;

  /// Starts to bring the own pieces into the output and the copy, and to find their changes.
  virtual void find(const Round& round) = 0;
  /// Waits for find(). Returns about how many bytes of weights encode() will have to describe.
  virtual runtime::Task<std::size_t> found(const Round& round) = 0;
  /// Writes the code of an own piece, and returns its length, or 0 if it travels whole. Any thread.
  virtual std::size_t encode(const Round& round, std::size_t piece, std::byte* code) = 0;
  /// Returns an own piece in host memory. It stays there until the slot is used again.
  virtual runtime::Task<std::span<const std::byte>> whole(const Round& round,
                                                          std::size_t piece) = 0;

  /// Returns the host memory in which a piece or its code arrives from another host.
  virtual std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) = 0;
  /// Returns about how many bytes take() touches for a message of `bytes`.
  virtual std::size_t cost_of_taking(std::size_t piece, std::size_t bytes) const = 0;
  /// Takes the first `bytes` of an inbox. Error Protocol if they are no code. Any thread.
  virtual void take(const Round& round, std::size_t held, std::size_t piece, std::size_t bytes) = 0;
  /// Starts to bring what take() has got since the last apply() into the output and the copies.
  virtual void apply(const Round& round) = 0;
  /// Waits for find() and apply().
  virtual runtime::Task<> applied(const Round& round) = 0;
  /// Returns whether a piece has been applied, and has its owner's hash.
  virtual bool is_right(const Round& round, std::size_t held, std::size_t piece) const = 0;

  /// Returns where the held pieces lie in this rank's outbox, if the Site has outboxes.
  virtual std::uint64_t offer(const Round& round) const = 0;
  /// Otherwise pieces travel inside the host as messages, from and to this host memory.
  virtual std::span<std::byte> near(const Round& round, int owner, std::size_t piece) = 0;
  /// Starts to bring a neighbour's pieces into the output: from its offer(), or else from near().
  virtual void fetch(const Round& round, const Neighbour& from, std::uint64_t offer) = 0;
  /// Waits for fetch().
  virtual runtime::Task<> fetched(const Round& round) = 0;

  /// Waits until nothing that it has started runs any more. Call it after a failure.
  virtual runtime::Task<> drain() = 0;
};

/// Where the tensors of a DeltaGather are, and where it keeps its copies.
class Site {
 public:
  /// Waits until a call may touch its tensors.
  using Readiness = std::function<runtime::Task<>(runtime::Operation&)>;

  virtual ~Site() = default;

  /// Returns memory for `count` parts of `bytes`. Error OutOfMemory. It may block, so the engine's
  /// thread must not call it. Any thread may release the result.
  virtual std::shared_ptr<DeltaCopies> allocate(std::size_t count, std::size_t bytes) = 0;

  /// Runs in the caller's thread. Error InvalidArgument if the tensors are in other memory. The
  /// result is empty if there is nothing to wait for.
  virtual Readiness admit(const Call& call, Stream stream) = 0;

  /// Both are the same on all ranks.
  virtual std::size_t pieces_in_round() const noexcept = 0;
  virtual bool has_outboxes() const noexcept = 0;

  /// Returns what this rank really has. Any thread.
  virtual Sizes sizes() const = 0;

  /// Returns the staging memory for the next call. Calls whose rooms overlap must take turns.
  virtual Room room_for(const Call& call) = 0;
  virtual std::unique_ptr<Workspace> workspace(const Context& context) = 0;

  /// Fills host memory `to` with at most a piece of a copy, from `kept` on. It needs no room.
  virtual runtime::Task<> read_copy(runtime::Operation& op, const std::byte* kept,
                                    std::span<std::byte> to) = 0;
};

/// Returns the site for tensors in host memory.
std::shared_ptr<Site> open_host_site(const DeltaMemory& memory);

/// Returns the site for tensors on the current GPU. It is collective, and blocks. `round_limit` is
/// the same on all ranks, and means what it does for sizes_of().
std::shared_ptr<Site> open_device_site(const CommunicatorState& state, const DeltaMemory& memory,
                                       std::size_t round_limit);

/// Returns pages that are pinned for the current GPU. Error OutOfMemory, or Unsupported without one.
std::shared_ptr<std::byte> pin_pages(std::size_t bytes);

/// Returns the free memory of the current GPU. Error Unsupported if there is none.
std::uint64_t free_device_memory();

}  // namespace delta
}  // namespace tersum
