#include "src/exchange/checkpoints/merged.hpp"

#include <algorithm>
#include <cstring>

#include "compressors/kernels/kernels.hpp"
#include "src/exchange/exchange_state.hpp"

namespace tersum::checkpoint {

/// The weights are those of ExchangeState::load() for another number of ranks.
void Merged::add(View saved) {
  const Saved one(saved);
  const Header& header = one.header;
  header_ = {.step = header.step, .size = 1, .sums = header.sums};
  const auto ranks = static_cast<double>(header.size);
  const bool averages = header.sums == 0;
  for (const auto& [key, own] : one.gradients) {
    if (!own.is_owed) continue;
    const double parts = own.of_host ? static_cast<double>(header.hosts) : ranks;
    add(std::string(key), own.state, averages ? 1 / parts : 1);
    add(std::string(key), own.reducer, 1);
  }
}

void Merged::add(const std::string& key, View state, double weight) {
  if (state.empty()) return;
  try {
    compressors::SavedBuffers from(Bytes(state.begin(), state.end()));
    auto& sum = sums_.try_emplace(key, from.arrays(), from.count()).first->second;
    if (sum.count() != from.count()) return;
    for (std::size_t a = 0; a < std::min(from.arrays(), sum.arrays()); ++a)
      compressors::kernels::add_scaled(sum.array(a).data(), static_cast<float>(weight),
                                       from.array(a).data(), from.count());
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): a state without arrays has no residual
  }
}

std::optional<compressors::SavedBuffers> Merged::take(const std::string& key) {
  const auto sum = sums_.extract(key);
  if (sum.empty()) return std::nullopt;
  return std::move(sum.mapped());
}

Bytes Merged::finish() && {
  Bytes bytes(sizeof(header_));
  std::memcpy(bytes.data(), &header_, sizeof(header_));
  std::size_t all = bytes.size();
  for (const auto& [key, sum] : sums_)
    all += key.size() + sum.bytes().size() + 4 * sizeof(std::uint64_t);
  bytes.reserve(all);
  while (!sums_.empty()) {
    const auto sum = sums_.extract(sums_.begin());
    append_part(bytes, std::as_bytes(std::span(sum.key())));
    append_part(bytes, sum.mapped().bytes());
    append_part(bytes, {});
    append_kind(bytes, Kind::RankResidual);
  }
  seal_checkpoint(bytes);
  return bytes;
}

bool has_only_residuals(View saved, const ExchangePlan& plan) {
  return std::ranges::all_of(Saved(saved).gradients, [&](const auto& entry) {
    const PlannedGradient& gradient = plan.gradient(plan.index_of(entry.first));
    const std::size_t one_array = 2 * sizeof(std::uint64_t) + gradient.count * sizeof(float);
    const Remembered& own = entry.second;
    return own.is_owed && gradient.method->traits().keeps_gradients &&
           own.state.size() <= one_array && own.reducer.size() <= one_array;
  });
}

}  // namespace tersum::checkpoint
