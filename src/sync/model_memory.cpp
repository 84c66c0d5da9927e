#include "src/sync/model_memory.hpp"

#include <algorithm>
#include <cstring>
#include <vector>

#include "compressors/kernels/convert.hpp"

namespace tersum::sync {
namespace {

using compressors::OuterStep;

template <OuterStep::Pass kPass>
void run_on_floats(OuterStep step, float* own) {
  step.pass = kPass;  // known to the compiler
  const auto [rows, columns, side] = step.tiles;
  const std::size_t run = side == 0 ? columns : side;
  for (std::size_t row = 0; row < rows; ++row)
    for (std::size_t column = 0; column < columns; column += run) {
      const std::size_t first = row * columns + column, place = step.tiles.place(row, column);
      const std::size_t count = std::min(run, columns - column);
      for (std::size_t i = 0; i < count; ++i) {
        const float value = step(first + i, place + i, own[first + i]);
        if constexpr (kPass == OuterStep::Pass::Follow) own[first + i] = value;
      }
    }
}

class HostMemory final : public ModelMemory {
 public:
  MemoryType type() const noexcept override { return MemoryType::Host; }

  FloatArray allocate(std::size_t count, bool /*on_host*/) override {
    const auto owner = std::make_shared<std::vector<float>>(count);
    return {owner, *owner};
  }

  void run(const OuterStep& step, const Elements& parameter, Stream /*stream*/) override {
    const auto& [data, count, dtype] = parameter;
    std::vector<float> widened(dtype == DType::Float32 ? 0 : count);
    if (!widened.empty()) compressors::to_float(dtype, data, widened.data(), count);
    float* const own = widened.empty() ? static_cast<float*>(data) : widened.data();
    if (step.pass == OuterStep::Pass::Keep) return run_on_floats<OuterStep::Pass::Keep>(step, own);
    if (step.pass == OuterStep::Pass::Measure)
      return run_on_floats<OuterStep::Pass::Measure>(step, own);
    run_on_floats<OuterStep::Pass::Follow>(step, own);
    if (!widened.empty()) compressors::from_float(own, dtype, data, count);
  }

  void wait(Stream /*stream*/) override {}

  void copy(void* to, const void* from, std::size_t bytes, Stream /*stream*/) override {
    if (bytes > 0) std::memcpy(to, from, bytes);
  }
  void start_copy(void* to, const void* from, std::size_t bytes, Stream stream) override {
    copy(to, from, bytes, stream);
  }
  Stream own_stream() const noexcept override { return {}; }
  std::shared_ptr<void> make_current() const override { return nullptr; }
};

}  // namespace

std::unique_ptr<ModelMemory> make_host_memory() {
  return std::make_unique<HostMemory>();
}

}  // namespace tersum::sync
