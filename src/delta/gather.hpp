// One call of a DeltaGather. It goes through the pieces in rounds, several of which are in flight.
//
// 1. Each owner sends each piece of its part to its deputies: as a code of its changes, or whole.
// 2. A deputy makes the piece from its copy, and checks it.
// 3. It answers the owner: a byte that says whether it keeps the part. If pieces have failed their
//    hash, a byte for each piece of the round follows, 1 for these. The owner sends these whole,
//    from its copy, and the deputy checks them too.
// 4. The ranks of a host hand each other their shares. GPUs that map each other only say where the
//    share lies in their outbox, and confirm when they have read it. Others send the pieces.
//
// The Work ends when this rank's output is right, and its pieces have left. The operation lingers
// until it has heard the answers (answers.hpp), and only the key's next call waits for that.
#pragma once

#include <memory>

#include "src/delta/site.hpp"
#include "src/engine/engine.hpp"

namespace tersum::delta {

/// A call, with all that it needs until it ends.
struct Request {
  Call call;
  std::shared_ptr<DeltaMemory> memory;
  std::shared_ptr<DeltaCopies> copies;  ///< null if the key is not remembered
  Site::Readiness readiness;
};

/// The body of the call's operation. A failure may spoil the other ranks' parts of the output.
runtime::Task<> gather_changes(runtime::Engine& engine, runtime::Operation& op,
                               std::shared_ptr<Request> request);

}  // namespace tersum::delta
