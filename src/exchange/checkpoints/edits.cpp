#include "src/exchange/checkpoints/edits.hpp"

#include <algorithm>
#include <cstring>

#include "compressors/kernels/kernels.hpp"
#include "compressors/state/step_buffers.hpp"
#include "src/exchange/exchange_state.hpp"

namespace tersum::checkpoint {

Bytes scaled(Bytes state, double factor) {
  compressors::SavedBuffers buffers(std::move(state));
  for (std::size_t a = 0; a < buffers.arrays(); ++a)
    compressors::kernels::multiply(buffers.array(a).data(), static_cast<float>(factor),
                                   buffers.array(a).data(), buffers.count());
  return std::move(buffers).bytes();
}

void move_to_step(std::span<std::byte> saved, std::uint64_t step) {
  const Saved parsed(saved);
  if (parsed.format < 3)
    refuse("the ranks have saved in different steps: load the checkpoints of one step");
  Header header;
  std::memcpy(&header, saved.data(), sizeof(header));  // It keeps its format.
  header.plan_hash = 0;
  header.step = step;
  std::memcpy(saved.data(), &header, sizeof(header));
  seal_checkpoint(saved);
}

void rescale(std::span<std::byte> saved, const ExchangePlan& plan, double factor) {
  if (factor == 1) return;
  const Saved parsed(saved);
  for (const auto& [key, remembered] : parsed.gradients) {
    if (!plan.gradient(plan.index_of(key)).method->traits().keeps_gradients) continue;
    for (const View state : {remembered.state, remembered.reducer}) {
      if (state.empty()) continue;
      std::ranges::copy(scaled({state.begin(), state.end()}, factor),
                        saved.begin() + (state.data() - saved.data()));
    }
  }
  seal_checkpoint(saved);
}

}  // namespace tersum::checkpoint
