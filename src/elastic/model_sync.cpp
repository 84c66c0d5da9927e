#include "src/elastic/model_sync.hpp"

#include "src/sync/plan.hpp"

namespace tersum::elastic {
namespace {

/// A round ends where it starts, so newcomers never find one under way.
class JobAveraging final : public sync::Averaging {
 public:
  JobAveraging(std::shared_ptr<Job> job, std::size_t exchange)
      : job_(std::move(job)), exchange_(exchange) {}

  void start(std::span<const Submission> all, double memory, Stream /*stream*/) override {
    if (memory < 1) job_->scale_residuals(exchange_, memory);
    for (const Submission& one : all) job_->submit(exchange_, one.gradient, one.data);
    job_->finish_step();
  }
  void arrive() override {}

  std::vector<std::byte> save() override { return {}; }  // residuals stay with their ranks
  void load(std::span<const std::byte> /*bytes*/) override {}
  std::uint64_t sent_bytes() const override { return job_->statistics(exchange_).sent_bytes; }

 private:
  const std::shared_ptr<Job> job_;
  const std::size_t exchange_;
};

}  // namespace

std::shared_ptr<SyncState> make_model_sync(const std::shared_ptr<Job>& job,
                                           std::vector<SyncParameter> parameters,
                                           const SyncPlan& plan) {
  if (plan.content == SyncContent::Gradients || plan.warmup > 0) {
    throw Error(Code::Unsupported,
                "sync methods of an elastic job average no gradients: leave warmup out; and in "
                "place of bsp use compress(), or the job's own exchanges");
  }
  if (plan.graph != SyncGraph::All || plan.mixing != SyncMixing::Average) {
    throw Error(Code::Unsupported,
                "this sync method needs a fixed number of ranks: an elastic job takes those in "
                "which all ranks average, as local, diloco and the presets");
  }
  auto state = std::make_shared<SyncState>(
      job->alone(), std::move(parameters), plan,
      [job](std::vector<Gradient> gradients, const ExchangeOptions& options) {
        return std::make_unique<JobAveraging>(job,
                                              job->add_exchange(std::move(gradients), options));
      });
  job->add_term("The sync method=" + sync::describe(plan));
  return state;
}

}  // namespace tersum::elastic
