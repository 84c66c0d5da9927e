// What opening collectives on device memory needs of the engine: blobs of all ranks, on the host.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "cuda/collectives/collectives.hpp"
#include "src/base/log.hpp"
#include "src/engine/operation.hpp"

namespace tersum {

class Session;

namespace runtime {

/// Runs `body` as one operation of `group`. All ranks give the same `count`, which is compared.
/// Collective, blocks, and throws what the operation ends with.
void run_operation(const Session& session, const std::shared_ptr<Group>& group, std::uint64_t count,
                   const Operation::Body& body);

/// Every rank's blob, by rank; all are of one size. As run_operation().
std::vector<std::vector<std::byte>> exchange_blobs(const Session& session,
                                                   const std::shared_ptr<Group>& group,
                                                   std::span<const std::byte> own);

/// True on all ranks if `value` is true on all ranks. As run_operation().
bool agree(const Session& session, const std::shared_ptr<Group>& group, bool value);

/// False if `open` finds that something cannot be done here (Error Unsupported). The log then says
/// once that GPUs exchange through host memory, and why. `is_withheld` then tells whether CUDA had
/// offered peer access.
bool is_supported(const Logger& logger, const std::function<void()>& open,
                  bool* is_withheld = nullptr);

/// exchange_blobs() between the ranks of `group`, for what maps their memory.
gpu::AllGatherBlobs blobs_of(const Session& session, std::shared_ptr<Group> group);

/// Of groups of peers of this session. `any_size`: their tensors may be large, and may not.
gpu::PeerSettings peer_settings(const Session& session, bool any_size);

}  // namespace runtime
}  // namespace tersum
