// What named calls need of the GPU that their tensors are on.
#pragma once

#include <algorithm>
#include <cstddef>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "src/named/run.hpp"

namespace tersum {

class Session;

namespace runtime {

/// Tensors in GPU memory that count as one, each behind the one before.
struct JoinedTensors {
  static JoinedTensors inputs_of(const NamedRun& run);
  /// `rank` is this one's in the group.
  static JoinedTensors outputs_of(const NamedRun& run, int rank);

  /// Calls visit(address, place, length) for the parts of `count` bytes from `begin` on. `place`
  /// counts from `begin`.
  template <class Visit>
  void each(std::size_t begin, std::size_t count, const Visit& visit) const {
    std::size_t first = 0;
    for (const std::span<std::byte> tensor : tensors) {
      const std::size_t from = std::max(begin, first);
      const std::size_t to = std::min(begin + count, first + tensor.size());
      if (from < to) visit(tensor.data() + (from - first), from - begin, to - from);
      first += tensor.size();
    }
  }

  std::vector<std::span<std::byte>> tensors;
  std::size_t bytes = 0;  ///< of all of them
};

/// One rank's GPU, for the calls of one NamedState. Neither a kernel nor a stream of it ever waits,
/// so its calls need no common order with those of an exchange or of NCCL.
class NamedDevice {
 public:
  virtual ~NamedDevice() = default;

  /// Throws InvalidArgument, which begins with `name`, unless `data` is memory of this GPU.
  virtual void check_memory(const void* data, const std::string& name) const = 0;
  /// Calls `function` when all that is in `stream` now is done, on a thread that must not block.
  virtual void when_reached(Stream stream, std::function<void(const Status&)> function) = 0;

  /// Memory for a result, which may outlive this. It is pinned memory if the GPU is full. [engine]
  virtual std::shared_ptr<void> allocate(std::size_t bytes) = 0;

  /// Carries out a run between the GPUs of one host. All ranks call it for the same runs, in the
  /// same order. Returns false on all of them if their GPUs can share no memory. [engine]
  virtual Task<bool> run_inside_host(Operation& op, const NamedRun& run) = 0;

  /// These copy all bytes of the tensors. [engine]
  virtual Task<> to_host(Operation& op, std::byte* to, const JoinedTensors& from) = 0;
  virtual Task<> from_host(Operation& op, const JoinedTensors& to, const std::byte* from) = 0;
};

/// Opens the calling thread's current GPU. It asks no other rank, but may wait for the GPU's
/// streams. `set_up` is a group of the calls' ranks that nothing else uses. `stream` is that of the
/// first call.
std::shared_ptr<NamedDevice> open_named_device(const std::shared_ptr<Session>& session,
                                               std::shared_ptr<Group> set_up, Stream stream);

/// Puts a copy of a result of allocate() into `stream`, and keeps the result until that is done.
void copy_named_result(void* to, std::shared_ptr<void> result, std::size_t bytes, Stream stream);

/// Carries out a run whose tensors are on `device`. What kernels cannot do goes through host memory.
Task<> run_on_device(Operation& op, const NamedRun& run, NamedDevice& device);

/// A run whose tensors are on a GPU, with copies of them in host memory.
class HostCopy {
 public:
  /// `memory` gives host memory that outlives this.
  HostCopy(const NamedRun& run, int rank, const std::function<std::byte*(std::size_t)>& memory);

  /// The same run on the copies.
  const NamedRun& run() const noexcept { return run_; }
  Task<> load(Operation& op, NamedDevice& device) const;
  Task<> store(Operation& op, NamedDevice& device) const;

 private:
  NamedRun run_;
  JoinedTensors inputs_, outputs_;
  std::byte *input_, *output_;
};

}  // namespace runtime
}  // namespace tersum
