// Turns the velocities that compressors with momentum return back into gradients.
#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "src/exchange/momentum/arrays.hpp"
#include "tersum/exchange/gradient.hpp"

namespace tersum::runtime {

/// Keeps the last result v of each gradient with Gradient::undoes_momentum, and turns the next one v'
/// into v' - m v. Threads may work on different gradients at once. All else is called between steps.
class Velocities {
 public:
  /// Copies in host memory, by the gradients' keys.
  using Saved = std::map<std::string, std::vector<std::byte>>;

  /// Adds the next gradient, whose compressor applies `momentum`. One on a GPU is on the current one.
  void add(const Gradient& gradient, double momentum);
  bool has(std::size_t index) const noexcept { return entries_[index].last != nullptr; }

  /// Works in place, once in a step, and on a GPU in `stream`. Without a velocity it does nothing.
  void subtract(std::size_t index, void* result, Stream stream);
  /// The results of the step become the last ones.
  void commit() noexcept;
  void commit(std::size_t index) noexcept;
  void rollback() noexcept;
  void rollback(std::size_t index) noexcept { entries_[index].is_written = false; }

  /// For a caller that does not know whether its results are finite: it shows them all to look(), and
  /// ends the step with commit_if_finite(), which blocks. Without velocities they do nothing.
  void look(std::size_t index, void* result, Stream stream);
  void commit_if_finite();

  void scale(double factor);
  /// These are as GradientExchange::get_velocity() and set_velocity().
  void get(std::size_t index, void* values) const;
  void set(std::size_t index, const void* values);
  Saved save() const;
  /// Velocities that `saved` lacks, or has in another size, become zero.
  void load(const Saved& saved);

 private:
  struct Entry {
    Gradient gradient;
    double momentum = 0;
    std::shared_ptr<std::byte> last = {}, next = {};  ///< null without a velocity
    bool is_written = false;

    Values at(void* data) const {
      return {static_cast<std::byte*>(data), gradient.count, gradient.dtype};
    }
    std::size_t bytes() const { return at(nullptr).bytes(); }
  };

  const Entry& entry_with_velocity(std::size_t index) const;
  ArrayPasses& passes(const Entry& entry) const;

  mutable std::unique_ptr<ArrayPasses> host_, device_;  ///< made when they are first needed
  std::vector<Entry> entries_;
};

}  // namespace tersum::runtime
