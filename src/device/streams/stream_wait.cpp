#include "src/engine/stream_wait.hpp"

#include <algorithm>
#include <charconv>
#include <cstring>
#include <map>
#include <string>

#include "cuda/collectives/peer_map.hpp"
#include "cuda/core/error.hpp"
#include "src/base/config.hpp"
#include "src/device/streams/card.hpp"
#include "src/device/streams/stream_gate.hpp"
#include "src/engine/engine.hpp"

namespace tersum::runtime {
namespace {

/// Gates that nobody waits at, by device. Each wait takes one, so that works which end in another
/// order than they are waited for do not hold each other up.
class GatePool {
 public:
  /// Kept to the end of the process: a stream may be held by one of its gates until then.
  static GatePool& instance() {
    static auto* const pool = new GatePool;
    return *pool;
  }

  std::shared_ptr<StreamGate> take(int device) {
    {
      const std::lock_guard lock(mutex_);
      auto& gates = free_[device];
      if (!gates.empty()) {
        auto gate = std::move(gates.back());
        gates.pop_back();
        return gate;
      }
    }
    return std::make_shared<StreamGate>();
  }
  void give(int device, std::shared_ptr<StreamGate> gate) noexcept {
    const std::lock_guard lock(mutex_);
    free_[device].push_back(std::move(gate));
  }

 private:
  std::mutex mutex_;
  std::map<int, std::vector<std::shared_ptr<StreamGate>>> free_;
};

/// Which streams wait for works, by device.
class HeldStreams {
 public:
  using Id = unsigned long long;

  static HeldStreams& instance() {
    static auto* const streams = new HeldStreams;
    return *streams;
  }

  /// False if the device has no queue to spare for this stream, and the caller can wait instead.
  /// Every other add() is followed by a remove().
  bool add(int device, Id stream) {
    const std::lock_guard lock(mutex_);
    auto& held = held_[device];
    if (!held.contains(stream) && held.size() >= most_ && !Engine::on_any_engine_thread()) {
      if (most_ == 0)
        warn_once(logger_, "CUDA_DEVICE_MAX_CONNECTIONS=" + std::string(cuda_connections()) +
                               " leaves no queue for a stream that waits for a work: "
                               "Work::wait_on() blocks its caller. Leave it unset, or let it be 8 "
                               "to 32");
      return false;
    }
    ++held[stream];
    return true;
  }
  void remove(int device, Id stream) noexcept {
    const std::lock_guard lock(mutex_);
    auto& held = held_[device];
    const auto found = held.find(stream);
    if (--found->second == 0) held.erase(found);
  }
  void report_to(const Logger& logger) {
    const std::lock_guard lock(mutex_);
    logger_ = logger;
  }

 private:
  std::mutex mutex_;
  Logger logger_;
  const std::size_t most_ = most_held_streams(cuda_connections());
  std::map<int, std::map<Id, std::size_t>> held_;  // how many works each one waits for
};

}  // namespace

std::size_t most_held_streams(const char* connections) noexcept {
  constexpr std::size_t kDefault = 8, kMost = 32;
  constexpr std::size_t kOthers = 3;  // two of an exchange, one that waits for a held stream
  std::size_t count = kDefault;
  if (connections != nullptr) {
    count = 1;  // what CUDA makes of something else is not known
    std::from_chars(connections, connections + std::strlen(connections), count);
  }
  const std::size_t half = std::clamp<std::size_t>(count, 1, kMost) / 2;
  return half - std::min(half, kOthers);
}

void report_blocking_waits_to(const Logger& logger) {
  HeldStreams::instance().report_to(logger);
}

namespace {

/// The current device, of which `stream` must be one that can wait.
int device_of_waiting(Stream stream) {
  require_gpu("a stream was asked to wait for a work");
  if (gpu::StreamView(stream).is_capturing())
    throw Error(Code::Unsupported,
                "a stream that is captured into a CUDA graph cannot wait for a work");
  return gpu::current_device();
}

/// Holds `stream` until `work` has ended and `before_opening` has returned.
void hold_at_gate(int device, Stream stream, WorkState& work,
                  std::function<void(const Status&)> before_opening) {
  const std::shared_ptr<StreamGate> gate = GatePool::instance().take(device);
  const StreamGate::Ticket ticket = gate->take();
  gate->hold(stream, ticket);  // if this fails, the gate's end opens it
  work.on_complete([gate, ticket, device, first = std::move(before_opening)](const Status& status) {
    first(status);
    gate->open(ticket);
    GatePool::instance().give(device, gate);
  });
}

}  // namespace

void hold_until(Stream stream, WorkState& work) {
  const int device = device_of_waiting(stream);
  HeldStreams::Id id = 0;
  gpu::check(cudaStreamGetId(gpu::StreamView(stream).get(), &id), "cudaStreamGetId");
  if (!HeldStreams::instance().add(device, id)) return work.wait();
  const auto forget = [device, id](const Status&) { HeldStreams::instance().remove(device, id); };
  try {
    hold_at_gate(device, stream, work, forget);
  } catch (...) {
    forget({});
    throw;
  }
}

void guard_stream(Stream stream, WorkState& work, std::function<void(const Status&)> callback) {
  hold_at_gate(device_of_waiting(stream), stream, work, std::move(callback));
}

Stream create_stream() {
  require_gpu("a stream was asked for");
  return {(new gpu::Stream(gpu::StreamPriority::High))->get()};
}

bool has_nvlink(int device, int other) {
  require_gpu("NVLink was asked for");
  return device != other && gpu::has_nvlink(device, other);
}

}  // namespace tersum::runtime
