// One call of a DeltaGather.
//
// 1. Each owner sends each piece of its part to its deputies: as a code (coder.hpp), or whole.
// 2. A deputy makes the piece, checks it, and passes it on inside its host, as the owner does.
// 3. It answers the owner: a byte that says whether it keeps the part. If pieces have failed their
//    hash, a byte for each piece follows, 1 for these.
// 4. The owner sends these whole.
#pragma once

#include <cstddef>
#include <string>

#include "src/delta/memory.hpp"
#include "src/engine/operation.hpp"
#include "src/engine/task.hpp"

namespace tersum::delta {

/// Arguments, checked already.
struct Call {
  std::string key;
  const std::byte* input = nullptr;
  std::byte* output = nullptr;
  std::size_t bytes = 0;  ///< of each rank
};

/// `memory` and `call` outlive the operation. A failure may spoil the other ranks' parts.
runtime::Task<> gather_changes(runtime::Operation& op, DeltaMemory& memory, const Call& call);

}  // namespace tersum::delta
