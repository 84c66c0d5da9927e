// Checkpoint: what can be said of a saved exchange without a plan.
#include <cstring>
#include <limits>
#include <mutex>

#include "src/base/rethrow.hpp"
#include "src/exchange/checkpoints/checkpoint_format.hpp"
#include "tersum/exchange/checkpoint.hpp"

namespace tersum {
namespace {

/// Adds `weight` times a state of one array (compressors::SavedBuffers) to `sum`.
void add_residual(checkpoint::View state, double weight, std::vector<float>& sum) {
  std::uint64_t head[2];
  if (state.size() < sizeof(head)) return;
  std::memcpy(head, state.data(), sizeof(head));
  const auto [arrays, count] = head;
  const checkpoint::View values = state.subspan(sizeof(head));
  if (arrays != 1 || count > values.size() / sizeof(float)) return;
  if (sum.empty()) sum.resize(count);
  if (sum.size() != count) return;
  for (std::size_t i = 0; i < count; ++i) {
    float value = 0;
    std::memcpy(&value, &values[i * sizeof(float)], sizeof(float));
    sum[i] += value * static_cast<float>(weight);
  }
}

}  // namespace

struct Checkpoint::Contents {
  explicit Contents(checkpoint::View bytes) : saved(bytes) {}

  /// The weights are those of ExchangeState::load().
  void gather() {
    const checkpoint::Header& header = saved.header;
    if (saved.format < 3)
      checkpoint::refuse(
          "the checkpoint has an early format that names no gradients. Load it with the "
          "gradients, compressors, slices and seed of the run that saved it, then save it again");
    const bool averages = header.sums == 0;
    if (saved.format < 5 && header.hosts != 0 && averages)
      checkpoint::refuse(
          "the GPUs of a host shared their residuals when the state was saved, by an earlier "
          "release: go on with the same ranks on each host, or without this state",
          Reason::SharedResiduals);
    const auto ranks = static_cast<double>(header.size);
    std::vector<std::vector<float>> sums;
    std::vector<Residual> found;
    for (const auto& [key, own] : saved.gradients) {
      if (!own.is_owed) continue;
      std::vector<float> sum;
      const bool is_of_hosts_average = own.of_host && averages;
      add_residual(own.state, is_of_hosts_average ? ranks / static_cast<double>(header.hosts) : 1,
                   sum);
      add_residual(own.reducer, averages ? ranks : 1, sum);
      if (!sum.empty()) found.push_back({std::string(key), sums.emplace_back(std::move(sum))});
    }
    values = std::move(sums);
    residuals = std::move(found);
  }

  const checkpoint::Saved saved;
  std::mutex mutex;  // guards all below
  std::vector<std::vector<float>> values;
  std::optional<std::vector<Residual>> residuals;
};

Checkpoint::Checkpoint(std::span<const std::byte> bytes) try
    : contents_(std::make_shared<Contents>(bytes)) {
  const checkpoint::Header& header = contents_->saved.header;
  if (header.rank >= header.size || header.size > std::numeric_limits<int>::max())
    checkpoint::refuse("the checkpoint is damaged: it is of " + contents_->saved.whose(),
                       Reason::Damaged);
} catch (...) {
  rethrow_as_error("a checkpoint cannot be read");
}

int Checkpoint::rank() const noexcept {
  return static_cast<int>(contents_->saved.header.rank);
}
int Checkpoint::size() const noexcept {
  return static_cast<int>(contents_->saved.header.size);
}
std::uint64_t Checkpoint::step() const noexcept {
  return contents_->saved.header.step;
}
bool Checkpoint::sums() const noexcept {
  return contents_->saved.header.sums != 0;
}
bool Checkpoint::has_state() const noexcept {
  return contents_->saved.has_state;
}

const std::vector<Residual>& Checkpoint::residuals() const try {
  const std::lock_guard lock(contents_->mutex);
  if (!contents_->residuals) contents_->gather();
  return *contents_->residuals;
} catch (...) {
  rethrow_as_error("residuals");
}

}  // namespace tersum
