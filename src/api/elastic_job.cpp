#include "tersum/elastic_job.hpp"

#include "src/base/process.hpp"
#include "src/base/rethrow.hpp"
#include "src/elastic/job.hpp"

namespace tersum {

ElasticJob::ElasticJob(ElasticOptions options, const Config& config)
    : ElasticJob(std::move(options), Communicator(), config) {}

ElasticJob::ElasticJob(ElasticOptions options, const Communicator& member,
                       const Config& config) try {
  config.validate();
  // A forked child has none of the job's threads, and exit() has ended its communicators.
  const auto end = [generation = process::generation()](elastic::Job* job) {
    if (generation == process::generation() && !process::exits()) delete job;
  };
  job_ = std::shared_ptr<elastic::Job>(new elastic::Job(std::move(options), member, config), end);
} catch (...) {
  rethrow_as_error("an elastic job cannot be made");
}

std::string ElasticJob::address() const {
  return job_->address();
}
std::size_t ElasticJob::add_exchange(std::vector<Gradient> gradients,
                                     const ExchangeOptions& options) try {
  return job_->add_exchange(std::move(gradients), options);
} catch (...) {
  rethrow_as_error("add_exchange");
}
ElasticStep ElasticJob::begin_step() {
  return job_->begin_step();
}
void ElasticJob::set_check(std::uint64_t hash) {
  job_->set_check(hash);
}
void ElasticJob::wait_for_all() {
  job_->wait_for_all();
}
void ElasticJob::submit(std::size_t exchange, std::size_t index, void* data, Stream stream) {
  job_->submit(exchange, index, data, stream);
}
void ElasticJob::skip(std::size_t exchange) {
  job_->skip(exchange);
}
ElasticStep ElasticJob::finish_step() {
  return job_->finish_step();
}
std::optional<ElasticStep> ElasticJob::finished_step() const {
  return job_->finished_step();
}
void ElasticJob::scale_residuals(std::size_t exchange, double factor) {
  job_->scale_residuals(exchange, factor);
}
void ElasticJob::get_velocity(std::size_t exchange, std::size_t index, void* values) const {
  job_->velocities(exchange).get(index, values);
}
void ElasticJob::set_velocity(std::size_t exchange, std::size_t index, const void* values) {
  job_->velocities(exchange).set(index, values);
}
double ElasticJob::momentum(std::size_t exchange, std::size_t index) const {
  return job_->momentum(exchange, index);
}
bool ElasticJob::has_state() const {
  return job_->has_state();
}
std::vector<std::byte> ElasticJob::save() try { return job_->save(); } catch (...) {
  rethrow_as_error("save");
}
std::vector<std::vector<std::byte>> ElasticJob::fetch() try { return job_->fetch(); } catch (...) {
  rethrow_as_error("fetch");
}
void ElasticJob::load(std::span<const std::span<const std::byte>> saved, bool of_this_rank) try {
  job_->load(saved, of_this_rank);
} catch (...) {
  rethrow_as_error("load");
}
std::vector<std::vector<std::byte>> ElasticJob::gather(std::span<const std::byte> own) {
  return job_->gather(own);
}
void ElasticJob::leave() {
  job_->leave();
}
void ElasticJob::abort() {
  job_->abort();
}
ExchangeStatistics ElasticJob::statistics() const {
  return job_->statistics();
}

}  // namespace tersum
