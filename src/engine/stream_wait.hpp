// Streams that wait for works.
#pragma once

#include <cstddef>
#include <functional>

#include "src/base/log.hpp"
#include "src/engine/work_state.hpp"
#include "tersum/types.hpp"

namespace tersum::runtime {

/// What is put into `stream` from now on starts after `work` is done. See Work::wait_on().
void hold_until(Stream stream, WorkState& work);

/// The same, until `callback` has returned, and for any number of streams. See Work::guard().
void guard_stream(Stream stream, WorkState& work, std::function<void(const Status&)> callback);

/// See tersum_stream_create().
Stream create_stream();

/// See tersum_has_nvlink().
bool has_nvlink(int device, int other);

/// Streams of a device that may be held at a time. Each one that waits keeps one of the queues busy
/// through which CUDA starts kernels, and so does each that waits for such a stream; up to about
/// half of them CUDA finds a free queue for what the works need that are waited for
/// (docs/design/gpu.md). `connections` is what CUDA_DEVICE_MAX_CONNECTIONS says, null if it
/// is not set: CUDA has 8 then.
std::size_t most_held_streams(const char* connections) noexcept;

/// If no stream at all may be held, the next hold_until() warns there that it blocks its caller.
void report_blocking_waits_to(const Logger& logger);

}  // namespace tersum::runtime
