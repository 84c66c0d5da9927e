// Slices in device memory whose method is a SparseTwin: the GPU passes over the gradients, and the
// engine's pool makes and reads the payloads.
#pragma once

#include "cuda/twins/sparse/twins.hpp"
#include "src/device/gradients/exchange_device.hpp"

namespace tersum::runtime {

/// What such a slice holds, as one of `ranks`: on the device while it encodes or decodes, and pinned.
gpu::twins::RoomSize sparse_codec_room(const gpu::twins::SparseTwin& twin, const SliceJob& job,
                                       int ranks);

/// Exchanges such a slice as messages.
Task<> exchange_sparse(const gpu::twins::SparseTwin& twin, ExchangeDevice& device, Operation& op,
                       const SliceJob& job);

}  // namespace tersum::runtime
