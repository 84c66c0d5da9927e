// What torch.simgpu.CUDAGraph calls. A graph is named by the number of its capture.
#include <torch/library.h>

#include <cstdint>
#include <map>
#include <mutex>

#include "allocator.hpp"
#include "simgpu/launch.hpp"
#include "streams.hpp"

namespace simgpu::pytorch {
namespace {

struct Graphs {
  std::mutex mutex;
  std::map<std::int64_t, cudaGraphExec_t> by_capture;
};
Graphs& graphs = *new Graphs;

cudaStream_t this_stream() {
  return handle_of(current_stream(active_device()));
}

bool is_capturing() {
  if (!has_context(current_stream(c10::Device(kDeviceType)).device_index())) return false;
  cudaStreamCaptureStatus status = cudaStreamCaptureStatusNone;
  check(cudaStreamIsCapturing(this_stream(), &status));
  return status != cudaStreamCaptureStatusNone;
}

std::int64_t running_capture() {
  cudaStreamCaptureStatus status = cudaStreamCaptureStatusNone;
  unsigned long long capture = 0;
  check(cudaStreamGetCaptureInfo(this_stream(), &status, &capture));
  return static_cast<std::int64_t>(capture);
}

std::int64_t capture_begin(std::int64_t mode) {
  TORCH_CHECK(this_stream() != nullptr, "CUDA graphs must be captured on a non-default stream.");
  check(cudaStreamBeginCapture(this_stream(), static_cast<cudaStreamCaptureMode>(mode)));
  const std::int64_t capture = running_capture();
  begin_capture(capture);
  return capture;
}

void capture_end(std::int64_t capture) {
  TORCH_CHECK(capture != 0 && capture == running_capture(),
              "Capture must end on the same stream it began on.");
  cudaGraph_t graph = nullptr;
  const cudaError_t code = cudaStreamEndCapture(this_stream(), &graph);
  end_capture(capture);
  check(code);
  cudaGraphExec_t executable = nullptr;
  check(cudaGraphInstantiate(&executable, graph, 0));
  check(cudaGraphDestroy(graph));
  const std::lock_guard lock(graphs.mutex);
  graphs.by_capture[capture] = executable;
}

void replay(std::int64_t capture) {
  const std::lock_guard lock(graphs.mutex);
  const auto found = graphs.by_capture.find(capture);
  TORCH_CHECK(found != graphs.by_capture.end(), "replay() needs a capture that has succeeded");
  check(cudaGraphLaunch(found->second, this_stream()));
}

void release_graph(std::int64_t capture) {
  const std::lock_guard lock(graphs.mutex);
  if (const auto entry = graphs.by_capture.extract(capture))
    check(cudaGraphExecDestroy(entry.mapped()));
  release_graph_memory(capture);
}

TORCH_LIBRARY_FRAGMENT(simgpu, library) {
  library.def("is_capturing", is_capturing);
  library.def("capture_begin", capture_begin);
  library.def("capture_end", capture_end);
  library.def("replay", replay);
  library.def("release_graph", release_graph);
}

}  // namespace
}  // namespace simgpu::pytorch
