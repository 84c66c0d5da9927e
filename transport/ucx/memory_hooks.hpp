// UCX's memory hooks. They tell it when the program unmaps memory, so that RDMA can keep buffers
// registered between messages. UCX installs them by overwriting the start of munmap() and other
// functions of the C library, and a thread that is inside one at that moment may crash.
#pragma once

namespace tersum::transport {

/// For a UCX that was loaded with UCX_MEM_EVENTS=no: reads its settings again, and installs the
/// hooks that it would have installed with these. It does nothing if this UCX does not allow that.
/// Call it before anything else uses UCX.
void install_memory_hooks();

}  // namespace tersum::transport
