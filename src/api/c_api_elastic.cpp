// C interface: elastic jobs.
#include <cstddef>
#include <string>
#include <tuple>
#include <vector>

#include "src/api/c_api.hpp"
#include "tersum/elastic_job.hpp"

namespace tersum::c_api {
namespace {

std::vector<std::byte> saved_state(const tersum_elastic_options_t& given) {
  const void* data = nullptr;
  std::size_t bytes = 0;
  if (given.save(given.user, &data, &bytes) == 0) {
    if (given.write != nullptr) {
      std::vector<std::byte> state(bytes);
      if (given.write(given.user, state.data(), bytes) == 0) return state;
    } else if (data != nullptr || bytes == 0) {
      const auto* const first = static_cast<const std::byte*>(data);
      return {first, first + bytes};
    }
  }
  throw Error(Code::Aborted, "the program could not save its state");
}

/// Keeps the parts that `get` returns in the handle, and points the results to them.
template <class Get>
int with_parts(tersum_elastic_t* job, const void* const** data, const size_t** bytes, size_t* count,
               Get get) {
  return guarded([&] {
    auto [pointers, sizes, number] =
        std::tie(required(data, "data"), required(bytes, "bytes"), required(count, "count"));
    auto& handle = required(job, "job");
    handle.parts = get(handle.job);
    handle.pointers.clear();
    handle.sizes.clear();
    for (const auto& part : handle.parts) {
      handle.pointers.push_back(part.data());
      handle.sizes.push_back(part.size());
    }
    pointers = handle.pointers.data();
    sizes = handle.sizes.data();
    number = handle.parts.size();
  });
}

ElasticOptions elastic_options_of(const tersum_elastic_options_t& options) {
  const auto& given = sized(options, "options");
  ElasticOptions result;
  if (given.listen != nullptr) result.listen = given.listen;
  if (given.join != nullptr) result.join = given.join;
  if (given.min_ranks != 0) result.min_ranks = given.min_ranks;
  if (given.save != nullptr) result.save = [given] { return saved_state(given); };
  if (given.load != nullptr) {
    result.load = [given](std::span<const std::byte> state) {
      if (given.load(given.user, state.data(), state.size()) != 0)
        throw Error(Code::Aborted, "the program could not load the job's state");
    };
  }
  if (given.hash != nullptr) {
    result.hash = [given] {
      std::uint64_t hash = 0;
      if (given.hash(given.user, &hash) != 0)
        throw Error(Code::Aborted, "the program could not give a hash of its state");
      return hash;
    };
  }
  result.grace = std::chrono::milliseconds(given.grace_ms);
  return result;
}

template <class Call>
int give_step(tersum_elastic_t* job, tersum_elastic_step_t* step, const Call& call) noexcept {
  return guarded([&] {
    auto& result = required(step, "step");
    ElasticStep made = std::invoke(call, required(job, "job").job);
    job->parts.clear();
    job->members = std::move(made.members);
    job->late = std::move(made.late);
    result = {made.number,         made.epoch,       made.id,          job->members.data(),
              job->members.size(), job->late.data(), job->late.size(), made.is_over ? 1 : 0};
  });
}

}  // namespace
}  // namespace tersum::c_api

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose
using tersum::ElasticJob;

int tersum_elastic_create(const tersum_elastic_options_t* options, const tersum_config_t* config,
                          tersum_elastic_t** job) {
  tersum_comm alone;
  return tersum_elastic_create_member(options, &alone, config, job);
}

int tersum_elastic_create_member(const tersum_elastic_options_t* options, tersum_comm_t* member,
                                 const tersum_config_t* config, tersum_elastic_t** job) {
  return guarded([&] {
    auto& result = required(job, "job");
    const ElasticJob made(elastic_options_of(required(options, "options")),
                          required(member, "member").communicator,
                          config != nullptr ? tersum::config_from(config->settings)
                                            : tersum::Config::from_environment());
    result = new tersum_elastic{made, made.address()};
  });
}

int tersum_elastic_address(const tersum_elastic_t* job, const char** address) {
  return guarded([&] { required(address, "address") = required(job, "job").address.c_str(); });
}

int tersum_elastic_add_exchange(tersum_elastic_t* job, const tersum_gradient_t* gradients,
                                size_t count, const tersum_exchange_options_t* options,
                                size_t* exchange) {
  return guarded([&] {
    auto& result = required(exchange, "exchange");
    result = required(job, "job")
                 .job.add_exchange(gradients_of(gradients, count), exchange_options_of(options));
  });
}

int tersum_elastic_momentum(const tersum_elastic_t* job, size_t exchange, size_t index,
                            double* momentum) {
  return guarded(
      [&] { required(momentum, "momentum") = required(job, "job").job.momentum(exchange, index); });
}

int tersum_elastic_begin_step(tersum_elastic_t* job, tersum_elastic_step_t* step) {
  return give_step(job, step, &ElasticJob::begin_step);
}

int tersum_elastic_set_check(tersum_elastic_t* job, uint64_t hash) {
  return guarded([&] { required(job, "job").job.set_check(hash); });
}

int tersum_elastic_wait_for_all(tersum_elastic_t* job) {
  return guarded([&] { required(job, "job").job.wait_for_all(); });
}

int tersum_elastic_submit(tersum_elastic_t* job, size_t exchange, size_t index, void* data,
                          void* stream) {
  return guarded([&] { required(job, "job").job.submit(exchange, index, data, {stream}); });
}

int tersum_elastic_skip(tersum_elastic_t* job, size_t exchange) {
  return guarded([&] { required(job, "job").job.skip(exchange); });
}

int tersum_elastic_finish_step(tersum_elastic_t* job, tersum_elastic_step_t* step) {
  return give_step(job, step, &ElasticJob::finish_step);
}

int tersum_elastic_finished_step(tersum_elastic_t* job, tersum_elastic_step_t* step) {
  return give_step(job, step, [](const ElasticJob& elastic) {
    return elastic.finished_step().value_or(tersum::ElasticStep());
  });
}

int tersum_elastic_get_velocity(const tersum_elastic_t* job, size_t exchange, size_t index,
                                void* values) {
  return guarded([&] { required(job, "job").job.get_velocity(exchange, index, values); });
}

int tersum_elastic_set_velocity(tersum_elastic_t* job, size_t exchange, size_t index,
                                const void* values) {
  return guarded([&] { required(job, "job").job.set_velocity(exchange, index, values); });
}

int tersum_elastic_scale_residuals(tersum_elastic_t* job, size_t exchange, double factor) {
  return guarded([&] { required(job, "job").job.scale_residuals(exchange, factor); });
}

int tersum_elastic_has_state(const tersum_elastic_t* job, int* has_state) {
  return guarded(
      [&] { required(has_state, "has_state") = required(job, "job").job.has_state() ? 1 : 0; });
}

int tersum_elastic_save(tersum_elastic_t* job, const void** data, size_t* bytes) {
  return guarded([&] {
    required(job, "job").parts.clear();
    const auto& saved = job->parts.emplace_back(job->job.save());
    required(data, "data") = saved.data();
    required(bytes, "bytes") = saved.size();
  });
}

int tersum_elastic_load(tersum_elastic_t* job, const void* const* data, const size_t* bytes,
                        size_t count, int of_this_rank) {
  return guarded([&] {
    std::vector<std::span<const std::byte>> saved;
    for (std::size_t i = 0; i < count; ++i) {
      const auto* const first = static_cast<const std::byte*>((&required(data, "data"))[i]);
      saved.emplace_back(&required(first, "data[i]"), (&required(bytes, "bytes"))[i]);
    }
    required(job, "job").job.load(saved, of_this_rank != 0);
  });
}

int tersum_elastic_gather(tersum_elastic_t* job, const void* own, size_t own_bytes,
                          const void* const** data, const size_t** bytes, size_t* count) {
  return with_parts(job, data, bytes, count, [&](tersum::ElasticJob& elastic) {
    const auto* const first = static_cast<const std::byte*>(own);
    if (own_bytes > 0) required(first, "own");
    return elastic.gather({first, own_bytes});
  });
}

int tersum_elastic_fetch(tersum_elastic_t* job, const void* const** data, const size_t** bytes,
                         size_t* count) {
  return with_parts(job, data, bytes, count,
                    [](tersum::ElasticJob& elastic) { return elastic.fetch(); });
}

int tersum_elastic_leave(tersum_elastic_t* job) {
  return guarded([&] { required(job, "job").job.leave(); });
}

int tersum_elastic_abort(tersum_elastic_t* job) {
  return guarded([&] { required(job, "job").job.abort(); });
}

int tersum_elastic_get_statistics(const tersum_elastic_t* job,
                                  tersum_exchange_statistics_t* statistics) {
  return guarded([&] {
    copy_statistics(required(job, "job").job.statistics(), required(statistics, "statistics"));
  });
}

int tersum_elastic_destroy(tersum_elastic_t* job) {
  delete job;
  return TERSUM_OK;
}
