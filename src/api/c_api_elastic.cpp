// C interface: elastic jobs.
#include <string>
#include <vector>

#include "src/api/c_api.hpp"
#include "tersum/elastic_job.hpp"

namespace tersum::c_api {
namespace {

ElasticOptions elastic_options_of(const tersum_elastic_options_t& options) {
  const auto given = versioned(options, {}, sizeof(options), "options");
  ElasticOptions result;
  if (given.listen != nullptr) result.listen = given.listen;
  if (given.join != nullptr) result.join = given.join;
  if (given.min_ranks != 0) result.min_ranks = given.min_ranks;
  if (given.save != nullptr) {
    result.save = [given] {
      const void* data = nullptr;
      std::size_t bytes = 0;
      if (given.save(given.user, &data, &bytes) != 0 || (data == nullptr && bytes > 0))
        throw Error(Code::Aborted, "the program could not save its state");
      const auto* const first = static_cast<const std::byte*>(data);
      return std::vector<std::byte>(first, first + bytes);
    };
  }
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
  return guarded([&] {
    auto& result = required(job, "job");
    const ElasticJob made(elastic_options_of(required(options, "options")),
                          config != nullptr ? tersum::config_from(config->settings)
                                            : tersum::Config::from_environment());
    result = new tersum_elastic{made, made.address(), {}, {}};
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

int tersum_elastic_begin_step(tersum_elastic_t* job, tersum_elastic_step_t* step) {
  return give_step(job, step, &ElasticJob::begin_step);
}

int tersum_elastic_set_check(tersum_elastic_t* job, uint64_t hash) {
  return guarded([&] { required(job, "job").job.set_check(hash); });
}

int tersum_elastic_wait_for_all(tersum_elastic_t* job) {
  return guarded([&] { required(job, "job").job.wait_for_all(); });
}

int tersum_elastic_submit(tersum_elastic_t* job, size_t exchange, size_t index, void* data) {
  return guarded([&] { required(job, "job").job.submit(exchange, index, data); });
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
