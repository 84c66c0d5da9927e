// Where a model's parameters are, host or GPU: memory there, and passes over it.
#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "compressors/wire/outer_step.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum::sync {

/// Owns fp32 numbers, which the CPU may not be able to read.
struct FloatArray {
  std::shared_ptr<void> owner;
  std::span<float> values;

  /// Null if it is empty.
  float* at(std::size_t offset) const { return values.empty() ? nullptr : values.data() + offset; }
};

class ModelMemory {
 public:
  virtual ~ModelMemory() = default;

  virtual MemoryType type() const noexcept = 0;
  /// Zeros. `on_host`: in host memory, which passes reach wherever they run. Error OutOfMemory.
  virtual FloatArray allocate(std::size_t count, bool on_host) = 0;
  /// Starts a pass over `parameter`, after the work that `stream` has.
  virtual void run(const compressors::OuterStep& step, const Elements& parameter,
                   Stream stream) = 0;
  /// Until the passes have ended.
  virtual void wait(Stream stream) = 0;
  /// Between such an array and host memory. Blocks.
  virtual void copy(void* to, const void* from, std::size_t bytes, Stream stream) = 0;
  /// The same, but it ends with the work of `stream`.
  virtual void start_copy(void* to, const void* from, std::size_t bytes, Stream stream) = 0;
  /// One in which nothing of the program waits.
  virtual Stream own_stream() const noexcept = 0;
  /// Its GPU is the current one of this thread while the result lives.
  virtual std::shared_ptr<void> make_current() const = 0;
};

std::unique_ptr<ModelMemory> make_host_memory();

/// Whether this build can work on GPUs.
bool has_device_memory() noexcept;
/// For the GPU that is current. Error InvalidArgument unless that is where `parameters` are.
std::unique_ptr<ModelMemory> make_device_memory(std::span<const void* const> parameters);

}  // namespace tersum::sync
