// The side of a DeltaGather that touches weights. gather.cpp has the messages, which are the same
// whether the CPU does that (host_site.cpp) or a GPU (src/device/weights).
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <variant>
#include <vector>

#include "src/delta/call.hpp"
#include "src/delta/memory.hpp"
#include "src/delta/shards.hpp"
#include "src/delta/sizes.hpp"
#include "src/delta/turns.hpp"
#include "src/engine/operation.hpp"
#include "src/engine/task.hpp"

namespace tersum {

class CommunicatorState;

namespace delta {

/// What a call knows when its turn has come. All of it outlives the Workspace.
struct Context {
  runtime::Engine& engine;
  runtime::Operation& op;
  DeltaMemory& memory;
  const Call& call;
  DeltaCopies* copies;   ///< null if the key is not remembered
  bool sends_changes;    ///< the own copy is valid, and all deputies keep theirs
  bool trusts_own_copy;  ///< Nothing has hinted that it is damaged.
  Turn& turn;
  Rounds rounds;
};

/// A message that has come from another host into its inbox.
struct Received {
  enum class Outcome : std::uint8_t {
    Right,     ///< The piece has been applied, and has its owner's hash.
    Wrong,     ///< It has to come again whole.
    Malformed  ///< The message is no code of such a piece.
  };

  std::size_t held, piece;
  std::size_t bytes;  ///< fewer than the piece has if it is a code, which needs a filled copy
  Outcome outcome = Outcome::Wrong;
};

/// One call's work on the weights. `held` is an index of DeltaMemory::held(), and 0 is the own part.
/// Each step is started for a whole round and awaited later, so that the steps of several rounds run
/// at once. All functions run on the engine's thread.
class Workspace {
 public:
  virtual ~Workspace() = default;

  /// Starts to bring the own pieces into the output and the copy, and to make their messages.
  virtual void pack(const Round& round) = 0;
  /// With a pinned share, pack() only finds the changed tiles. This waits for that, and starts to
  /// bring their old weights to the GPU and to code them. packed() calls it if nobody else has.
  virtual runtime::Task<> resume_packing(const Round& /*round*/) { co_return; }
  /// Waits for pack().
  virtual runtime::Task<> packed(const Round& round) = 0;
  /// Returns the code of an own piece in host memory, or the piece itself if that is no longer. It
  /// stays there until the round frees its room.
  virtual std::span<const std::byte> message(const Round& round, std::size_t piece) const = 0;

  /// Returns the host memory in which a piece or its code arrives from another host.
  virtual std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) = 0;
  /// Starts to bring these pieces into the output and the copies. They must live until unpacked() or
  /// drain() has returned, and may change their order. Their inboxes are spoilt. After unpacked() it may be called again for the round.
  virtual void unpack(const Round& round, std::span<Received> pieces) = 0;
  /// Waits for the weights that unpack() copies to the GPU, and starts to apply the codes to them.
  /// unpacked() calls it if nobody else has.
  virtual runtime::Task<> resume_unpacking(const Round& /*round*/) { co_return; }
  /// Waits for unpack(). Then its pieces have their outcomes.
  virtual runtime::Task<> unpacked(const Round& round) = 0;

  /// Waits until neighbours can get the held pieces. Returns where these lie in this rank's outbox,
  /// if the Site has outboxes.
  virtual runtime::Task<std::uint64_t> offer(const Round& round) = 0;
  /// Otherwise pieces travel inside the host as messages, from and to this host memory.
  virtual std::span<std::byte> near(const Round& round, int owner, std::size_t piece) = 0;
  /// Starts to bring a neighbour's pieces into the output: from its offer(), or else from near().
  virtual void fetch(const Round& round, const Neighbour& from, std::uint64_t offer) = 0;
  /// Waits for fetch(), and until the copies have all pieces of the round.
  virtual runtime::Task<> fetched(const Round& round) = 0;

  /// Frees the messages. Call it when all of them have left.
  virtual void finish() = 0;
  /// Waits until nothing that it has started runs any more. Call it after a failure.
  virtual runtime::Task<> drain() = 0;
};

/// Where the tensors of a DeltaGather are, and where it keeps its copies.
class Site {
 public:
  /// Waits until a call may touch its tensors.
  using Readiness = std::function<runtime::Task<>(runtime::Operation&)>;

  /// Says whether shards differ from what was sent of them: at once, or when a GPU has found out.
  using Difference = std::variant<bool, std::function<runtime::Task<bool>(runtime::Operation&)>>;

  virtual ~Site() = default;

  /// Returns memory for `count` parts of `bytes`. Error OutOfMemory. It may block, so the engine's
  /// thread must not call it. Any thread may release the result.
  virtual std::shared_ptr<DeltaCopies> allocate(std::size_t count, std::size_t bytes) = 0;

  /// Runs in the caller's thread. Error InvalidArgument if the tensors are in other memory. The
  /// result is empty if there is nothing to wait for.
  virtual Readiness admit(const Call& call, Stream stream) = 0;

  /// Compares `sent` with `shards`, which have passed check_shards() and are as long. It runs in
  /// the caller's thread, and on a GPU it puts one kernel into `stream`. Errors as for admit().
  virtual Difference compare(const std::byte* sent, std::span<const Shard> shards,
                             Stream stream) = 0;

  /// Both are the same on all ranks.
  virtual std::size_t pieces_in_round() const noexcept = 0;
  virtual bool has_outboxes() const noexcept = 0;

  /// Returns what this rank really has. Any thread.
  virtual Sizes sizes() const = 0;

  /// Returns the staging memory for each round of the next call, or nothing if it needs none. Rooms
  /// of one call overlap only if their rounds are at least Round::kSlots apart. Other calls must
  /// take turns with it.
  virtual std::vector<Room> rooms_for(const Call& call, const Rounds& rounds) = 0;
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
