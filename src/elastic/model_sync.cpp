#include "src/elastic/model_sync.hpp"

#include <algorithm>

#include "src/sync/plan.hpp"

namespace tersum::elastic {
namespace {

/// A round ends where it starts, so newcomers never find one under way.
class JobAveraging final : public sync::Averaging {
 public:
  JobAveraging(std::shared_ptr<Job> job, std::size_t exchange)
      : job_(std::move(job)), exchange_(exchange) {}

  void start(std::span<const Submission> all, double memory, Stream stream) override {
    if (memory < 1) job_->scale_residuals(exchange_, memory);
    for (const Submission& one : all) job_->submit(exchange_, one.gradient, one.data, stream);
    ranks_ = std::max(1, static_cast<int>(job_->finish_step().members.size()));
  }
  void arrive() override {}
  int ranks() const override { return ranks_; }

  std::vector<std::byte> save() override { return {}; }  // residuals stay with their ranks
  void load(std::span<const std::byte> /*bytes*/) override {}
  std::uint64_t sent_bytes() const override { return job_->statistics(exchange_).sent_bytes; }

 private:
  const std::shared_ptr<Job> job_;
  const std::size_t exchange_;
  int ranks_ = 1;
};

}  // namespace

std::shared_ptr<SyncState> make_model_sync(const std::shared_ptr<Job>& job,
                                           std::vector<SyncParameter> parameters,
                                           const SyncPlan& plan) {
  if (plan.graph != SyncGraph::All) {
    throw Error(Code::Unsupported,
                "this sync method needs a fixed number of ranks: an elastic job takes those in "
                "which all ranks meet, as local, diloco and the presets");
  }
  auto state = std::make_shared<SyncState>(
      job->alone(), std::move(parameters), plan,
      [job, outer = plan.momentum](std::vector<Gradient> gradients,
                                   const ExchangeOptions& options) {
        const std::size_t count = gradients.size();
        const std::size_t exchange = job->add_exchange(std::move(gradients), options);
        for (std::size_t index = 0; index < count && outer > 0; ++index)
          if (job->momentum(exchange, index) != 0)
            throw Error(Code::Unsupported, sync::kTwoOuterMomenta);
        return std::make_unique<JobAveraging>(job, exchange);
      });
  job->add_term("The sync method=" + sync::describe(plan));
  return state;
}

}  // namespace tersum::elastic
