// CUDA graphs: what was captured from streams is put into streams again. Under the State's mutex.
#pragma once

#include <vector>

#include "streams.hpp"

namespace simgpu {

/// Adds an operation to the graph that `stream` is captured into.
void capture(Stream& stream, Operation operation);

/// The stream's next operations go into `graph`, behind these nodes.
void join_capture(Stream& stream, Graph& graph, const std::vector<cudaGraphNode_t>& nodes);

/// Returns 0 for null. No two captures have the same number.
unsigned long long number_of(const Graph* graph);
/// Returns null if the capture with this number has ended.
Graph* running_capture(const Lock& lock, unsigned long long number);

/// Lets the capture fail at its end, and prints the first `cause`.
void invalidate(Graph& graph, const char* cause);

/// For calls that allocate, free, or ask or wait for a GPU. It returns an error, and invalidates the
/// capture, if the modes of a capture and of this thread forbid them. `touched` is the capture of
/// the call's stream or event, if there is one. That fails in any mode.
cudaError_t check_no_capture(const Lock& lock, const char* call, Graph* touched = nullptr);

}  // namespace simgpu
