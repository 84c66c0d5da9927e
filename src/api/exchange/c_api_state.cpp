// C interface: the state that an exchange keeps from step to step, and from plan to plan.
#include <algorithm>

#include "src/api/c_api.hpp"

using namespace tersum;         // NOLINT: the functions below are this file's purpose
using namespace tersum::c_api;  // NOLINT

int tersum_exchange_set_loss_scale(tersum_exchange_t* exchange, double scale) {
  return with(exchange, [&](GradientExchange& kept) { kept.set_loss_scale(scale); });
}

int tersum_exchange_get_velocity(const tersum_exchange_t* exchange, size_t index, void* values) {
  return with(exchange, [&](const GradientExchange& kept) { kept.get_velocity(index, values); });
}

int tersum_exchange_set_velocity(tersum_exchange_t* exchange, size_t index, const void* values) {
  return with(exchange, [&](GradientExchange& kept) { kept.set_velocity(index, values); });
}

int tersum_exchange_get_progress(const tersum_exchange_t* exchange,
                                 tersum_exchange_progress_t* progress) {
  return with(exchange, [&](const GradientExchange& kept) {
    auto& result = sized(required(progress, "progress"), "progress");
    const ExchangeProgress now = kept.progress();
    result.unapplied = now.unapplied;
    result.loss_scale = kept.loss_scale().value_or(0);
    result.is_open = now.is_open ? 1 : 0;
    result.has_copy = now.has_copy ? 1 : 0;
    result.was_used = now.was_used ? 1 : 0;
  });
}

int tersum_exchange_mark(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& kept) { kept.mark(); });
}

int tersum_exchange_mark_only(tersum_exchange_t* exchange, const size_t* gradients, size_t count) {
  return with(exchange, [&](GradientExchange& kept) {
    if (count > 0) required(gradients, "gradients");
    kept.mark_only({gradients, count});
  });
}

int tersum_exchange_keep_copy(tersum_exchange_t* exchange, int is_on) {
  return with(exchange, [&](GradientExchange& kept) { kept.keep_copy(is_on != 0); });
}

int tersum_exchange_load_copy(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& kept) { kept.load_copy(); });
}

int tersum_exchange_hold_deadlines(tersum_exchange_t* exchange, int is_held) {
  return with(exchange, [&](GradientExchange& kept) { kept.hold_deadlines(is_held != 0); });
}

int tersum_exchange_describe_state(const tersum_exchange_t* exchange, int* remembers,
                                   int* can_drop) {
  return with(exchange, [&](const GradientExchange& kept) {
    required(remembers, "remembers") = kept.remembers() ? 1 : 0;
    required(can_drop, "can_drop") = kept.can_drop_state() ? 1 : 0;
  });
}

int tersum_exchange_drop_state(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& kept) { kept.drop_state(); });
}

int tersum_exchange_take_owed(tersum_exchange_t* exchange, size_t index, float* values,
                              int* is_owed) {
  return with(exchange, [&](GradientExchange& kept) {
    int& result = required(is_owed, "is_owed");
    required(values, "values");
    const std::vector<float> owed = kept.take_owed(index);
    std::ranges::copy(owed, values);
    result = owed.empty() ? 0 : 1;
  });
}

int tersum_exchange_create_empty(tersum_exchange_t** exchange) {
  return guarded([&] {
    auto& result = required(exchange, "exchange");
    result = new tersum_exchange;
  });
}

int tersum_exchange_replan(tersum_exchange_t* exchange, tersum_comm_t* comm,
                           const tersum_gradient_t* gradients, size_t gradient_count,
                           const tersum_exchange_options_t* options) {
  return with(exchange, [&](GradientExchange& kept) {
    kept.replan(required(comm, "comm").communicator, gradients_of(gradients, gradient_count),
                exchange_options_of(options), false);
  });
}

int tersum_exchange_release(tersum_exchange_t* exchange, int64_t linger_ms) {
  return with(exchange, [&](GradientExchange& kept) { kept.release(fetch_time(linger_ms)); });
}

int tersum_exchange_close(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& kept) { kept.close(); });
}

int tersum_exchange_keep(tersum_exchange_t* exchange, const void* const* data, const size_t* bytes,
                         size_t count) {
  return with(exchange, [&](GradientExchange& kept) { kept.keep(views_of(data, bytes, count)); });
}

int tersum_exchange_get_kept(const tersum_exchange_t* exchange, tersum_states_t** states) {
  return with(exchange, [&](const GradientExchange& kept) {
    auto& result = required(states, "states");
    result = new tersum_states{{.saved = kept.kept()}};
  });
}

int tersum_exchange_restore(tersum_exchange_t* exchange, int takes_over) {
  return with(exchange, [&](GradientExchange& kept) { kept.restore(takes_over != 0); });
}

int tersum_exchange_forget(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& kept) { kept.forget(); });
}
