// How named calls run once their order is known: operations of the engine, on the memory of one or
// more calls.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "src/collectives/collective_call.hpp"
#include "src/named/terms.hpp"

namespace tersum::runtime {

/// One tensor of a run. Without memory on a rank that has joined.
struct NamedPiece {
  const void* input = nullptr;
  void* output = nullptr;
  TensorTerms terms;
  std::vector<std::size_t> rows;  ///< by rank, where they differ
  std::vector<std::size_t> splits;
};

struct NamedRun {
  Terms call;                      ///< without tensors
  std::vector<NamedPiece> pieces;  ///< of one dtype; more than one for all-reduces only
  std::vector<int> present;        ///< members that have made the call; empty: all
  bool is_absent = false;          ///< this rank has not
  std::string algorithm = "auto";  ///< as the setting TERSUM_ALGORITHM has it

  std::size_t elements() const;
};

/// What the engine compares between ranks.
Signature signature_of(const NamedRun& run);

Task<> run_named(Operation& op, const NamedRun& run);

/// For a run whose one piece is compressed: the call of a CompressedSum.
CollectiveCall compressed_call(const NamedRun& run, std::uint64_t draw,
                               std::chrono::milliseconds timeout);

/// Sums `data` of all ranks by Adasum, piece by piece; see NamedKind::Adasum. `data` holds accumulators
/// (fp64 if `wide`, else fp32), one piece after another.
Task<> adasum(Operation& op, void* data, std::vector<std::size_t> pieces, bool wide);

}  // namespace tersum::runtime
