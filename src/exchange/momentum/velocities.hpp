// Turns the velocities that compressors with momentum return back into gradients.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "src/exchange/momentum/arrays.hpp"
#include "tersum/exchange/gradient.hpp"

namespace tersum::runtime {

/// tersum/exchange/c_velocities.h describes its calls. It is no part of an exchange, because all
/// ranks have the same velocities, which outlive plans and go to the ranks that join a job.
class Velocities {
 public:
  Velocities(std::span<const Gradient> gradients, std::span<const double> momenta);

  void subtract(std::size_t index, void* result, Stream stream);
  void commit();
  void rollback();
  void mark(std::size_t index);
  void return_to_mark(std::size_t index);
  void scale(double factor);
  void get(std::size_t index, bool marked, void* values);
  void set(std::size_t index, const void* values);

 private:
  using Memory = std::shared_ptr<std::byte>;
  struct Entry {
    Gradient gradient;
    double momentum = 0;
    ArrayPasses* passes = nullptr;
    std::vector<Memory> copies = {};  ///< none without momentum
    /// These point into `copies`. `next` is null between steps, and `marked` without a mark.
    std::byte *last = nullptr, *next = nullptr, *marked = nullptr;

    Values at(void* data) const {
      return {static_cast<std::byte*>(data), gradient.count, gradient.dtype};
    }
    std::size_t bytes() const { return at(last).bytes(); }
    std::byte* spare();
  };

  Entry& entry(std::size_t index);
  Entry& entry_with_velocity(std::size_t index);

  std::unique_ptr<ArrayPasses> host_, device_;  ///< null where no gradient lies
  std::vector<Entry> entries_;
};

}  // namespace tersum::runtime
