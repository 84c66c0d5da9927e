// LateGradients: what a rank has computed for steps that went on without it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <mutex>
#include <optional>
#include <span>
#include <vector>

#include "src/elastic/lasting_exchange.hpp"

namespace tersum::elastic {

/// Their sum, for one exchange, until a later step takes it along. Any thread.
class LateGradients {
 public:
  struct Sum {
    std::uint64_t count = 0;  ///< of the steps in it
    std::vector<std::byte> bytes;
  };

  explicit LateGradients(const LastingExchange& exchange);

  /// One step's, by gradient. Zeros alone do not count as a step.
  void add(std::span<const std::optional<Submitted>> gradients);
  /// Another rank's.
  void add(const Sum& other);
  Sum take();
  /// Adds `given`, if it has data, to a gradient of a sum that was taken. Returns where that is.
  Submitted add_to(Sum& sum, std::size_t index, const Submitted& given) const;

 private:
  struct Part {
    DType dtype;
    std::size_t count, offset;
  };

  void* add_to(Sum& sum, std::size_t index, const void* data) const;

  const LastingExchange& exchange_;
  std::vector<Part> parts_;
  std::size_t bytes_ = 0;
  std::mutex mutex_;
  Sum sum_;
};

}  // namespace tersum::elastic
