#include "graphs.hpp"

#include <algorithm>
#include <cstdio>
#include <deque>
#include <thread>
#include <utility>

namespace simgpu {

struct Node {
  std::size_t index;
  std::size_t branch;  ///< which of the captured streams it came from
  Operation operation;
  std::vector<std::size_t> after;
};

struct Graph {
  unsigned long long id = 0;
  std::deque<Node> nodes;         ///< their addresses are the handles
  std::vector<Stream*> branches;  ///< the first one began the capture
  cudaStreamCaptureMode mode = cudaStreamCaptureModeGlobal;
  std::thread::id thread = std::this_thread::get_id();
  bool is_invalid = false;
};

namespace {

thread_local cudaStreamCaptureMode mode_of_thread = cudaStreamCaptureModeGlobal;

std::vector<Graph*>& captures(const Lock&) {
  static auto& all = *new std::vector<Graph*>;
  return all;
}

bool forbids_unsafe_calls(const Graph& graph) {
  if (graph.mode == cudaStreamCaptureModeRelaxed || mode_of_thread == cudaStreamCaptureModeRelaxed)
    return false;
  return graph.thread == std::this_thread::get_id() ||
         (graph.mode == cudaStreamCaptureModeGlobal && mode_of_thread == graph.mode);
}

/// The first branch runs in the stream of the launch, each other one in a stream of its own.
struct Executable {
  std::deque<Node> nodes;
  std::vector<std::shared_ptr<Stream>> side_streams;
};

}  // namespace

void capture(Stream& stream, Operation operation) {
  Graph& graph = *stream.capture;
  const auto branch = std::ranges::find(graph.branches, &stream) - graph.branches.begin();
  Node node{graph.nodes.size(), static_cast<std::size_t>(branch), std::move(operation), {}};
  for (cudaGraphNode_t before : stream.dependencies)
    node.after.push_back(reinterpret_cast<const Node*>(before)->index);
  graph.nodes.push_back(std::move(node));
  stream.dependencies = {reinterpret_cast<cudaGraphNode_t>(&graph.nodes.back())};
}

void join_capture(Stream& stream, Graph& graph, const std::vector<cudaGraphNode_t>& nodes) {
  if (stream.capture == nullptr) {
    stream.capture = &graph;
    graph.branches.push_back(&stream);
  }
  stream.dependencies.insert(stream.dependencies.end(), nodes.begin(), nodes.end());
}

unsigned long long number_of(const Graph* graph) {
  return graph != nullptr ? graph->id : 0;
}

Graph* running_capture(const Lock& lock, unsigned long long number) {
  const auto found = std::ranges::find(captures(lock), number, &Graph::id);
  return found != captures(lock).end() ? *found : nullptr;
}

void invalidate(Graph& graph, const char* cause) {
  if (!std::exchange(graph.is_invalid, true))
    std::fprintf(stderr, "simgpu: a capture fails because of %s\n", cause);
}

cudaError_t check_no_capture(const Lock& lock, const char* call, Graph* touched) {
  cudaError_t code = cudaSuccess;
  for (Graph* const graph : captures(lock)) {
    if (graph != touched && !forbids_unsafe_calls(*graph)) continue;
    invalidate(*graph, call);
    code = cudaErrorStreamCaptureUnsupported;
  }
  return result(code);
}

}  // namespace simgpu

using namespace simgpu;

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(mode_of_thread, *mode);
  return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  static unsigned long long begun = 0;
  if (stream == nullptr) return result(cudaErrorStreamCaptureUnsupported);
  const StreamCall call(stream);
  if (call.stream.capture != nullptr) return result(cudaErrorIllegalState);
  auto* const graph = new Graph;
  graph->id = ++begun;
  graph->mode = mode;
  captures(call.lock).push_back(graph);
  join_capture(call.stream, *graph, {});
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* handle) {
  StreamCall call(stream);
  Graph* const graph = call.stream.capture;
  if (graph == nullptr) return result(cudaErrorIllegalState);
  for (Stream* branch : graph->branches) {
    branch->capture = nullptr;
    branch->dependencies.clear();
  }
  std::erase(captures(call.lock), graph);
  *handle = graph->is_invalid ? nullptr : reinterpret_cast<cudaGraph_t>(graph);
  if (*handle != nullptr) return cudaSuccess;
  call.lock.unlock();  // What its operations keep may call CUDA when it goes.
  delete graph;
  return result(cudaErrorStreamCaptureInvalidated);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* handle,
                                     const cudaGraphNode_t** dependencies,
                                     const cudaGraphEdgeData** edges, std::size_t* count) {
  const StreamCall call(stream);
  Graph* const graph = call.stream.capture;
  *status = graph != nullptr ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  if (graph != nullptr && graph->is_invalid) *status = cudaStreamCaptureStatusInvalidated;
  if (id != nullptr && graph != nullptr) *id = graph->id;
  if (handle != nullptr) *handle = reinterpret_cast<cudaGraph_t>(graph);
  if (dependencies != nullptr) *dependencies = call.stream.dependencies.data();
  if (edges != nullptr) *edges = nullptr;
  if (count != nullptr) *count = call.stream.dependencies.size();
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return cudaStreamGetCaptureInfo(stream, status);
}

cudaError_t cudaStreamUpdateCaptureDependencies(cudaStream_t stream, cudaGraphNode_t* nodes,
                                                const cudaGraphEdgeData*, std::size_t count,
                                                unsigned flags) {
  const StreamCall call(stream);
  std::vector<cudaGraphNode_t> all(nodes, nodes + count);
  std::vector<cudaGraphNode_t>& dependencies = call.stream.dependencies;
  if (flags != cudaStreamSetCaptureDependencies)
    all.insert(all.end(), dependencies.begin(), dependencies.end());
  dependencies = std::move(all);
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* handle, cudaGraph_t from, unsigned long long) {
  const Lock lock = enter(current_device(), CallKind::Allocating);
  const Graph& graph = *reinterpret_cast<const Graph*>(from);
  auto* const executable = new Executable{graph.nodes, {}};
  while (executable->side_streams.size() + 1 < graph.branches.size())
    executable->side_streams.push_back(make_stream(lock, current_device()));
  *handle = reinterpret_cast<cudaGraphExec_t>(executable);
  return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t handle, cudaStream_t stream) {
  StreamCall call(stream);
  const Executable& graph = *reinterpret_cast<const Executable*>(handle);
  for (const auto& side : graph.side_streams)
    enqueue_wait(call.lock, *side, end_of(call.lock, call.stream));
  std::vector<Mark> ends;
  for (const Node& node : graph.nodes) {
    Stream& branch = node.branch == 0 ? call.stream : *graph.side_streams[node.branch - 1];
    for (const std::size_t before : node.after)
      if (ends[before].stream.get() != &branch) enqueue_wait(call.lock, branch, ends[before]);
    ends.push_back(enqueue(call.lock, branch, node.operation));
  }
  for (const auto& side : graph.side_streams)
    enqueue_wait(call.lock, call.stream, end_of(call.lock, *side));
  return cudaSuccess;
}

cudaError_t cudaGraphUpload(cudaGraphExec_t, cudaStream_t) {
  return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t handle) {
  delete reinterpret_cast<Graph*>(handle);
  return cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t handle) {
  const std::unique_ptr<Executable> graph(reinterpret_cast<Executable*>(handle));
  const Lock lock(state().mutex);
  for (const auto& side : graph->side_streams) destroy_stream(lock, *side);
  return cudaSuccess;
}
