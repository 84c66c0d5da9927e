// C interface: checkpoints of exchanges, and residuals by name.
#include <mutex>
#include <vector>

#include "src/api/c_api.hpp"
#include "src/exchange/checkpoints/edits.hpp"
#include "src/exchange/checkpoints/saved_names.hpp"
#include "src/planner/current_exchange.hpp"

struct tersum_checkpoint {
  explicit tersum_checkpoint(std::span<const std::byte> bytes) : checkpoint(bytes) {}

  const tersum::Checkpoint checkpoint;
  std::mutex mutex;  // guards the residuals
  std::vector<tersum_residual_t> residuals;
};

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose

int tersum_checkpoint_open(const void* data, size_t bytes, tersum_checkpoint_t** checkpoint) {
  return guarded([&] {
    auto& result = required(checkpoint, "checkpoint");
    const auto* const first = static_cast<const std::byte*>(data);
    if (bytes > 0) required(first, "data");
    result = new tersum_checkpoint({first, bytes});
  });
}

int tersum_checkpoint_get_info(const tersum_checkpoint_t* checkpoint,
                               tersum_checkpoint_info_t* info) {
  return guarded([&] {
    const tersum::Checkpoint& saved = required(checkpoint, "checkpoint").checkpoint;
    auto& result = sized(required(info, "info"), "info");
    result.step = saved.step();
    result.rank = saved.rank();
    result.ranks = saved.size();
    result.sums = saved.sums() ? 1 : 0;
    result.has_state = saved.has_state() ? 1 : 0;
  });
}

int tersum_checkpoint_residuals(tersum_checkpoint_t* checkpoint,
                                const tersum_residual_t** residuals, size_t* count) {
  return guarded([&] {
    auto& own = required(checkpoint, "checkpoint");
    auto& first = required(residuals, "residuals");
    auto& number = required(count, "count");
    const auto& found = own.checkpoint.residuals();
    const std::lock_guard lock(own.mutex);
    if (own.residuals.empty()) {
      own.residuals.reserve(found.size());
      for (const auto& [key, values] : found)
        own.residuals.push_back({key.c_str(), values.data(), values.size()});
    }
    first = own.residuals.data();
    number = own.residuals.size();
  });
}

int tersum_checkpoint_destroy(tersum_checkpoint_t* checkpoint) {
  delete checkpoint;
  return TERSUM_OK;
}

int tersum_checkpoint_move_to_step(void* data, size_t bytes, uint64_t step) {
  return guarded([&] {
    std::byte& first = required(static_cast<std::byte*>(data), "data");
    tersum::checkpoint::move_to_step({&first, bytes}, step);
  });
}

int tersum_exchange_set_residuals(tersum_exchange_t* exchange, const tersum_residual_t* residuals,
                                  size_t count) {
  return guarded([&] {
    if (count > 0) required(residuals, "residuals");
    std::vector<tersum::Residual> list;
    for (const tersum_residual_t& given : std::span(residuals, count)) {
      if (given.count > 0) required(given.values, "a residual's values");
      list.push_back({&required(given.key, "a residual's key"), {given.values, given.count}});
    }
    required(exchange, "exchange").exchange.set_residuals(list);
  });
}

int tersum_exchange_commit_without(tersum_exchange_t* exchange, const size_t* gradients,
                                   size_t count) {
  return guarded([&] {
    if (count > 0) required(gradients, "gradients");
    required(exchange, "exchange").exchange.commit_without({gradients, count});
  });
}

int tersum_exchange_save_committed(const tersum_exchange_t* exchange, void* buffer, size_t capacity,
                                   size_t* bytes) {
  return guarded([&] {
    copy_saved(required(exchange, "exchange").exchange.save_committed(), buffer, capacity, bytes);
  });
}

int tersum_exchange_reset(tersum_exchange_t* exchange) {
  return guarded([&] { required(exchange, "exchange").exchange.reset(); });
}

int tersum_exchange_is_of_plan(const tersum_exchange_t* exchange, const void* data, size_t bytes,
                               int* is_of_plan, int* has_sizes) {
  return guarded([&] {
    auto& result = required(is_of_plan, "is_of_plan");
    const auto* const first = static_cast<const std::byte*>(data);
    if (bytes > 0) required(first, "data");
    const tersum::checkpoint::Saved saved({first, bytes});
    const auto state = required(exchange, "exchange").exchange.state()->now();
    result = state->plan().is_state_hash(saved.header.plan_hash) ? 1 : 0;
    required(has_sizes, "has_sizes") =
        tersum::checkpoint::of_other_shapes(saved, state->plan()).empty() ? 1 : 0;
  });
}
