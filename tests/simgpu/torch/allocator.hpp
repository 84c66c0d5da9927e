// Memory of the PyTorch device "simgpu". As in PyTorch's caching allocator, a freed block goes at
// once to the next tensor of its stream, unless record_stream() has named others that use it.
#pragma once

#include <c10/core/Allocator.h>
#include <c10/core/Stream.h>

namespace simgpu::pytorch {

c10::Allocator& device_allocator();
c10::Allocator& pinned_allocator();

/// Once freed, the memory is not used again until `stream` has done all that it holds by then.
/// Ignores memory of other allocators.
void record_stream(const c10::DataPtr& data, const c10::Stream& stream);

/// Until the cache is emptied, it holds all free memory of the active device. Only tensors get any.
void fill_cache();

/// Between these calls a stream is captured. What its tensors take is then the graph's own, and
/// serves nothing outside of the capture until release_graph_memory().
void begin_capture(unsigned long long capture);
void end_capture(unsigned long long capture);
void release_graph_memory(unsigned long long capture);

}  // namespace simgpu::pytorch
