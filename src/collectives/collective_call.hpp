// One collective call: its arguments, and what it moves. All that is different from one collective
// to the next is said here and in PeerCollectives::launch(): a kind that is missing in one of these
// places does not compile.
#pragma once

#include <boost/container/small_vector.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "src/collectives/collectives.hpp"
#include "src/collectives/compressed.hpp"
#include "src/engine/signature.hpp"
#include "tersum/types.hpp"

namespace tersum::runtime {

/// Arguments of one call, checked already, wherever its tensors are.
struct CollectiveCall {
  CallKind kind;
  const void* input = nullptr;
  void* output = nullptr;
  std::size_t count = 0;  ///< all elements together where ranks have counts of their own
  DType dtype = DType::Float32;
  ReduceOp op = ReduceOp::Sum;
  double pre_scale = 1.0, post_scale = 1.0;
  int peer = -1;                          ///< root, or who is sent to or received from: -1 any
  bool sending = false;                   ///< PointToPoint: which end this is
  int tag = 0;                            ///< PointToPoint
  Algorithm algorithm = Algorithm::Auto;  ///< AllReduce by messages
  /// AllReduce of partial results: of how many ranks these are, all together: fp32 in the
  /// input, a 16-bit dtype in the output. 0: values of ranks.
  int contributors = 0;
  bool may_spoil = false;  ///< as Reduction::may_spoil
  bool on_device = false;  ///< where the tensors are
  /// AllGatherV, AllToAllV: what comes from each rank. ReduceScatterV: what each rank gets.
  std::vector<std::size_t> receive_counts{};
  std::vector<std::size_t> send_counts{};  ///< AllToAllV: what goes to each rank
  Coding coding{};                         ///< its compressor, if any
  std::size_t first = 0;                   ///< of a slice: as CodedRun::first
  std::uint64_t draw = 0;                  ///< of a compressed sum: picks its random numbers

  std::chrono::milliseconds timeout{0};  ///< 0: TERSUM_TIMEOUT_MS. Peer memory has its own
  Stream stream{};
  bool stream_ordered = false;  ///< CallOptions::stream_ordered
  bool detached = false;        ///< CallOptions::detached

  bool is_compressed_sum() const noexcept { return coding && reduces(kind); }
};

/// Bytes of one element of the input.
std::size_t input_element_bytes(const CollectiveCall& call) noexcept;

/// What has to agree on all ranks.
Signature signature_of(const CollectiveCall& call) noexcept;

/// Carries the call out between tensors in host memory. Compressed sums are in src/sums.
Task<> run_on_host(Operation& op, const CollectiveCall& call);

/// Elements of a tensor.
struct ElementRun {
  std::size_t offset = 0, count = 0;

  /// How many of `wanted` from the one at `begin` on there are.
  std::size_t part(std::size_t begin, std::size_t wanted) const noexcept {
    return std::min(wanted, count - std::min(count, begin));
  }
  friend bool operator==(const ElementRun&, const ElementRun&) = default;
};

/// What a call moves on one rank. Where ranks have counts of their own the run that stays on this
/// rank has no elements.
struct CallRuns {
  using Runs = boost::container::small_vector<ElementRun, 8>;

  Runs out;                   ///< what leaves: nothing, one run, or one for each rank
  Runs in;                    ///< what comes: nothing, one run, or one of each rank
  bool combines = false;      ///< values of all ranks become one
  std::uint64_t sent = 0;     ///< elements that go to other ranks, at least
  std::size_t most_runs = 1;  ///< of all ranks and both ways: the same everywhere
  std::size_t longest = 0;    ///< elements of a run; the same everywhere but in AllToAllV

  /// Error Internal for kinds that are no collectives.
  CallRuns(const CollectiveCall& call, int rank, int size);
};

}  // namespace tersum::runtime
