// How an operation waits for the caller's stream.
#pragma once

#include <memory>

#include "cuda/core/stream.hpp"
#include "src/delta/site.hpp"
#include "src/engine/engine.hpp"

namespace tersum::delta {

/// Returns what waits for all that is in `stream` now, whose GPU must be the current one. The engine
/// sleeps meanwhile. The wait also ends when the operation fails, because the stream may be stuck
/// behind a kernel of another library. `kept` lives until the stream is there in any case.
Site::Readiness readiness_of(runtime::Engine& engine, gpu::StreamView stream,
                             std::shared_ptr<void> kept = nullptr);

}  // namespace tersum::delta
