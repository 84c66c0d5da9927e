// C interface: gradient exchanges.
#include <memory>
#include <vector>

#include "src/api/c_api.hpp"
#include "src/planner/current_exchange.hpp"

namespace tersum::c_api {
namespace {

std::optional<std::string> text_or_none(const char* text) {
  return text != nullptr ? std::optional<std::string>(text) : std::nullopt;
}

std::optional<std::size_t> number_or_none(std::size_t number) {
  return number != 0 ? std::optional<std::size_t>(number) : std::nullopt;
}

}  // namespace

ExchangeOptions exchange_options_of(const tersum_exchange_options_t* options) {
  const tersum_exchange_options_t defaults = TERSUM_EXCHANGE_OPTIONS_INIT;
  const auto& given = options != nullptr ? sized(*options, "options") : defaults;
  ExchangeOptions result;
  result.compressor = text_or_none(given.compressor);
  result.compressor_rules = text_or_none(given.compressor_rules);
  result.policy = text_or_none(given.policy);
  result.compress_min_bytes = number_or_none(given.compress_min_bytes);
  result.bucket_bytes = number_or_none(given.bucket_bytes);
  result.slice_bytes = number_or_none(given.slice_bytes);
  result.credit_bytes = number_or_none(given.credit_bytes);
  if (given.seed != nullptr) result.seed = *given.seed;
  result.op = op_of(given.op);
  result.allow_integers = given.allow_integers != 0;
  result.in_place = given.in_place != 0;
  result.momentum = given.momentum;
  result.residuals_by_host = given.residuals_by_host != 0;
  result.relay_sums = given.relay_sums != 0;
  result.sums_on_gpus = given.sums_on_gpus != 0;
  result.counts_steps = given.is_probe == 0;
  if (given.bucket_count > 0) {
    const std::size_t* const first = &required(given.buckets, "options.buckets");
    result.buckets.assign(first, first + given.bucket_count);
  }
  return result;
}

std::vector<Gradient> gradients_of(const tersum_gradient_t* gradients, std::size_t count) {
  if (count > 0) required(gradients, "gradients");
  std::vector<Gradient> result;
  for (std::size_t i = 0; i < count; ++i) {
    const tersum_gradient_t& given = gradients[i];
    const std::string name = "gradients[" + std::to_string(i) + "]";
    Gradient gradient;
    gradient.key = &required(given.key, (name + ".key").c_str());
    gradient.count = given.count;
    gradient.dtype = dtype_of(given.dtype);
    gradient.position = given.position;
    if (given.on_device != 0 && given.on_device != 1)
      throw Error(Code::InvalidArgument, name + ".on_device must be 0 or 1");
    gradient.memory = given.on_device == 1 ? MemoryType::Cuda : MemoryType::Host;
    gradient.compressor = text_or_none(given.compressor);
    if (given.owner != 0) gradient.owner = given.owner - 1;
    gradient.shape = shape_of(given, name);
    gradient.undoes_momentum = given.undoes_momentum != 0;
    for (std::size_t s = 0; s < given.segment_count; ++s) {
      const tersum_segment_t& segment = (&required(given.segments, (name + ".segments").c_str()))[s];
      const std::string own = name + ".segments[" + std::to_string(s) + "]";
      gradient.segments.push_back({&required(segment.name, (own + ".name").c_str()), segment.count,
                                   shape_of(segment, own), segment.first});
    }
    result.push_back(std::move(gradient));
  }
  return result;
}

void copy_statistics(const ExchangeStatistics& now, tersum_exchange_statistics_t& result) {
  sized(result, "statistics");
  result.steps = now.steps;
  result.sent_bytes = now.sent_bytes;
  result.dense_bytes = now.dense_bytes;
  result.slices = now.slices;
  result.overdrawn_slices = now.overdrawn_slices;
  result.link_sent_bytes = now.link_sent_bytes;
}

std::vector<std::span<const std::byte>> views_of(const void* const* data, const std::size_t* bytes,
                                                 std::size_t count) {
  std::vector<std::span<const std::byte>> views;
  for (std::size_t i = 0; i < count; ++i) {
    const auto* const first = static_cast<const std::byte*>((&required(data, "data"))[i]);
    if ((&required(bytes, "bytes"))[i] > 0) required(first, "data");
    views.emplace_back(first, bytes[i]);
  }
  return views;
}

}  // namespace tersum::c_api

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose
using tersum::GradientExchange;

int tersum_exchange_create(tersum_comm_t* comm, const tersum_gradient_t* gradients,
                           size_t gradient_count, const tersum_exchange_options_t* options,
                           tersum_exchange_t** exchange) {
  return guarded([&] {
    auto& result = required(exchange, "exchange");
    auto list = gradients_of(gradients, gradient_count);
    GradientExchange made(required(comm, "comm").communicator, std::move(list),
                          exchange_options_of(options));
    result = new tersum_exchange{std::move(made)};
  });
}

int tersum_exchange_index(const tersum_exchange_t* exchange, const char* key, size_t* index) {
  return with(exchange, [&](const GradientExchange& gradients) {
    required(index, "index") = gradients.state()->now()->plan().index_of(&required(key, "key"));
  });
}

int tersum_exchange_submit(tersum_exchange_t* exchange, size_t index, void* data, void* stream,
                           tersum_work_t** work) {
  const tersum_submission_t alone{index, data};
  return tersum_exchange_submit_bucket(exchange, &alone, 1, stream, work);
}

int tersum_exchange_submit_bucket(tersum_exchange_t* exchange, const tersum_submission_t* bucket,
                                  size_t count, void* stream, tersum_work_t** work) {
  return with(exchange, [&](GradientExchange& gradients) {
    if (count > 0) required(bucket, "bucket");
    std::vector<tersum::Submission> list;
    list.reserve(count);
    for (const auto& [gradient, data] : std::span(bucket, count)) list.push_back({gradient, data});
    std::unique_ptr<tersum_work> handle;
    if (work != nullptr) handle = std::make_unique<tersum_work>();
    tersum::Work submitted = gradients.submit(list, tersum::Stream{stream});
    if (work == nullptr) return;
    handle->work = std::move(submitted);
    *work = handle.release();
  });
}

int tersum_exchange_skip_rest(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& gradients) { gradients.skip_rest(); });
}

int tersum_exchange_let_payloads_wait(tersum_exchange_t* exchange, int* is_on) {
  return with(exchange, [&](GradientExchange& gradients) {
    int& result = required(is_on, "is_on");
    result = gradients.let_payloads_wait() ? 1 : 0;
  });
}

int tersum_exchange_set_aside(tersum_exchange_t* exchange, size_t index, tersum_work_t** work) {
  return with(exchange, [&](GradientExchange& gradients) {
    auto& result = required(work, "work");
    auto handle = std::make_unique<tersum_work>();
    handle->work = gradients.set_aside(index);
    result = handle.release();
  });
}

int tersum_exchange_waiting(const tersum_exchange_t* exchange, size_t index,
                            tersum_waiting_gradient_t* waiting) {
  return with(exchange, [&](const GradientExchange& gradients) {
    const tersum::WaitingGradient now = gradients.waiting(index);
    required(waiting, "waiting") = {now.bucket, now.bytes, now.lacks_memory ? 1 : 0,
                                    now.has_arrived ? 1 : 0};
  });
}

int tersum_exchange_give_memory(tersum_exchange_t* exchange, size_t index, void* data,
                                void* stream) {
  return with(exchange, [&](GradientExchange& gradients) {
    gradients.give_memory(index, data, tersum::Stream{stream});
  });
}

int tersum_exchange_wait(tersum_exchange_t* exchange, size_t index) {
  return with(exchange, [&](GradientExchange& gradients) { gradients.wait(index); });
}

int tersum_exchange_wait_all(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& gradients) { gradients.wait_all(); });
}

int tersum_exchange_commit(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& gradients) { gradients.commit(); });
}

int tersum_exchange_rollback(tersum_exchange_t* exchange) {
  return with(exchange, [](GradientExchange& gradients) { gradients.rollback(); });
}

int tersum_exchange_save(const tersum_exchange_t* exchange, void* buffer, size_t capacity,
                         size_t* bytes) {
  return with(exchange, [&](const GradientExchange& gradients) {
    copy_saved(gradients.save(), buffer, capacity, bytes);
  });
}

int tersum_exchange_load(tersum_exchange_t* exchange, const void* data, size_t bytes) {
  return with(exchange, [&](GradientExchange& gradients) {
    gradients.load({&required(static_cast<const std::byte*>(data), "data"), bytes});
  });
}

int tersum_exchange_take_over(tersum_exchange_t* exchange, const void* data, size_t bytes) {
  return with(exchange, [&](GradientExchange& gradients) {
    gradients.take_over(views_of(&data, &bytes, 1).front());
  });
}

int tersum_exchange_load_all(tersum_exchange_t* exchange, const void* const* data,
                             const size_t* bytes, size_t count) {
  return with(exchange,
              [&](GradientExchange& gradients) { gradients.load(views_of(data, bytes, count)); });
}

int tersum_exchange_scale_residuals(tersum_exchange_t* exchange, double factor) {
  return with(exchange, [&](GradientExchange& gradients) { gradients.scale_residuals(factor); });
}

int tersum_exchange_has_state(const tersum_exchange_t* exchange, int* has_state) {
  return with(exchange, [&](const GradientExchange& gradients) {
    required(has_state, "has_state") = gradients.has_state() ? 1 : 0;
  });
}

int tersum_exchange_set_step(tersum_exchange_t* exchange, uint64_t step) {
  return with(exchange, [&](GradientExchange& gradients) { gradients.set_step(step); });
}

int tersum_exchange_momentum(const tersum_exchange_t* exchange, size_t index, double* momentum) {
  return with(exchange, [&](const GradientExchange& gradients) {
    required(momentum, "momentum") = gradients.momentum(index);
  });
}

int tersum_exchange_get_statistics(const tersum_exchange_t* exchange,
                                   tersum_exchange_statistics_t* statistics) {
  return with(exchange, [&](const GradientExchange& gradients) {
    copy_statistics(gradients.statistics(), required(statistics, "statistics"));
  });
}

int tersum_exchange_plan_hash(const tersum_exchange_t* exchange, uint64_t* hash) {
  return with(exchange, [&](const GradientExchange& gradients) {
    required(hash, "hash") = gradients.plan_hash();
  });
}

int tersum_exchange_destroy(tersum_exchange_t* exchange) {
  delete exchange;
  return TERSUM_OK;
}
