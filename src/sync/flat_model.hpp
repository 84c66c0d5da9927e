// The parameters of a model as one row of fp32 numbers.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "src/sync/model_memory.hpp"
#include "tersum/model_sync.hpp"

namespace tersum::sync {

using Floats = std::vector<float>;

class FlatModel {
 public:
  /// Error InvalidArgument names a parameter that does not suit the plan.
  FlatModel(std::vector<SyncParameter> parameters, const SyncPlan& plan, bool needs_gradients);

  const std::vector<SyncParameter>& parameters() const noexcept { return parameters_; }
  /// Where a parameter begins; with the number of parameters: the number of all elements.
  std::size_t offset(std::size_t parameter) const { return offsets_[parameter]; }
  std::size_t count() const noexcept { return offsets_.back(); }
  ModelMemory& memory() const noexcept { return *memory_; }

  /// Of a model in host memory. Copies all elements, or those from parameter `first` on, as many
  /// as `values` has.
  void read(std::span<float> values, std::size_t first = 0) const;
  void write(std::span<const float> values, std::size_t first = 0) const;

 private:
  std::vector<SyncParameter> parameters_;
  std::vector<std::size_t> offsets_;
  std::unique_ptr<ModelMemory> memory_;
};

}  // namespace tersum::sync
