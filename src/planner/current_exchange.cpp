#include "src/planner/current_exchange.hpp"

#include <algorithm>
#include <map>

#include "compressors/feedback.hpp"
#include "src/base/config.hpp"
#include "src/planner/forecast.hpp"
#include "src/planner/widths.hpp"

namespace tersum {
namespace {

constexpr std::uint64_t kWatchedSteps = 10;

bool may_plan(const Communicator& communicator, const std::vector<Gradient>& gradients,
              const ExchangeOptions& options) {
  const std::string wanted = options.plan.value_or(communicator.config().plan);
  if (wanted != "off" && wanted != "auto")
    throw Error(Code::InvalidArgument, "the plan '" + wanted + "' is neither off nor auto");
  return wanted == "auto" && communicator.size() > 1 &&
         std::ranges::all_of(gradients, [](const Gradient& gradient) {
           return gradient.memory == MemoryType::Host;
         });
}

/// The compressor of most bytes, or "none".
std::string main_compressor(const ExchangePlan& plan) {
  std::map<std::string, std::size_t> bytes;
  for (const PlannedGradient& gradient : plan.gradients)
    if (gradient.method->traits().name != "none")
      bytes[gradient.method->spec()] += gradient.bytes();
  const auto most = std::ranges::max_element(bytes, {}, [](const auto& one) { return one.second; });
  return most == bytes.end() ? "none" : most->first;
}

/// Optimizers have left their momentum to these compressors.
bool has_momentum(const ExchangePlan& plan) {
  return std::ranges::any_of(plan.gradients, [](const PlannedGradient& gradient) {
    return compressors::momentum_of(*gradient.method) != 0 ||
           gradient.method->traits().name == "demo";
  });
}

}  // namespace

/// What is known until there is a plan.
struct CurrentExchange::Planning {
  Communicator communicator;  ///< of the same ranks, whose calls meet no others
  std::vector<Gradient> gradients;
  ExchangeOptions options;
  std::string compressor;  ///< what the user allows
  bool may_be_dense;       ///< without losing what compressors remember
  bool watches = false;
  std::shared_ptr<planner::StepClock> clock;
  std::vector<bool> has_compressor = {};  ///< by gradient: its compressor is `compressor`
};

CurrentExchange::CurrentExchange(Communicator communicator, std::vector<Gradient> gradients,
                                 const ExchangeOptions& options)
    : may_change_(may_plan(communicator, gradients, options)), plans_(may_change_) {
  if (!may_change_) {
    exchange_ = ExchangeState::open(communicator, gradients, options);
    has_state_ = exchange_->has_state();
    return;
  }
  const Communicator own = communicator.split(0);
  exchange_ = ExchangeState::open(own, gradients, options);
  has_state_ = exchange_->has_state();
  const ExchangePlan& plan = exchange_->plan();
  planning_ = std::make_unique<Planning>(
      Planning{own, std::move(gradients), options, main_compressor(plan), !has_momentum(plan),
               false, std::make_shared<planner::StepClock>(plan.gradients.size())});
  for (const PlannedGradient& gradient : plan.gradients)
    planning_->has_compressor.push_back(gradient.method->spec() == planning_->compressor);
}

CurrentExchange::~CurrentExchange() {
  if (exchange_) exchange_->close();
}

std::shared_ptr<ExchangeState> CurrentExchange::now() const {
  if (!may_change_) return exchange_;
  const std::lock_guard lock(mutex_);
  return exchange_;
}

Work CurrentExchange::submit(std::span<const Submission> bucket, Stream stream) {
  if (!plans_) return now()->submit(bucket, stream);
  const std::lock_guard lock(planning_mutex_);
  if (planning_) {
    if (const auto steps = now()->steps_before_next()) begin_step(*steps);
  }
  const Work work = now()->submit(bucket, stream);
  if (planning_) {
    const auto clock = planning_->clock;
    const auto made = std::chrono::steady_clock::now();
    for (const Submission& given : bucket) clock->made(given.gradient, made);
    work.on_complete([clock](const Status&) { clock->arrived(std::chrono::steady_clock::now()); });
  }
  return work;
}

void CurrentExchange::begin_step(std::uint64_t steps_before) {
  if (!planning_->watches) watch();
  if (steps_before >= kWatchedSteps) return choose();
  planning_->clock->begin_step(std::chrono::steady_clock::now());
}

/// Dense steps are watched, if no rank brings something along that only compressors can send.
void CurrentExchange::watch() {
  Planning& planning = *planning_;
  auto may_be_dense = static_cast<std::uint8_t>(planning.may_be_dense);
  planning.communicator.all_reduce(&may_be_dense, &may_be_dense, 1, DType::UInt8, ReduceOp::Min)
      .wait();
  planning.may_be_dense = may_be_dense != 0;
  if (planning.may_be_dense && planning.compressor != "none") replace("none");
  planning.watches = true;
}

void CurrentExchange::choose() {
  Planning& planning = *planning_;
  const ExchangePlan& plan = now()->plan();
  Config config = planning.communicator.config();
  config.compressor = planning.compressor;
  config.bucket_bytes = planning.options.bucket_bytes.value_or(config.bucket_bytes);
  config.slice_bytes = planning.options.slice_bytes.value_or(config.slice_bytes);
  config.credit_bytes = planning.options.credit_bytes.value_or(config.credit_bytes);
  std::size_t bytes = 0;
  for (const PlannedGradient& gradient : plan.gradients) bytes += gradient.bytes();
  config = with_slice_sizes(config, bytes, planning.communicator.size());
  std::vector<std::string> specs = planner::with_wider_widths(planning.compressor);
  if (planning.compressor != "none") specs.insert(specs.begin(), "none");
  const auto costs = planner::measure_exchanges(
      planning.communicator, specs, {std::min(bytes, planner::Probe().most_bytes), plan.in_place});

  struct Choice {
    std::uint64_t spec, bucket_bytes, slice_bytes, credit_bytes;
  } choice{};
  if (planning.communicator.rank() == 0) {  // it decides, as each rank has times of its own
    std::vector<planner::MadeGradient> made;
    for (std::size_t i = 0; i < plan.gradients.size(); ++i)
      made.push_back({plan.gradients[i].key, plan.gradients[i].bytes() / sizeof(float),
                      planning.clock->made(i)});
    const auto step = planner::training_step(std::move(made), planning.clock->forward());
    const planner::Advice advice = planner::advise(
        planner::forecast(planner::layers_of(step), costs, config), config, planning.may_be_dense);
    const auto spec = std::ranges::find(specs, advice.compressor) - specs.begin();
    choice = {static_cast<std::uint64_t>(spec), advice.sizes.plan.bucket_bytes,
              advice.sizes.plan.slice_bytes, advice.sizes.scheduler.credit_bytes};
    std::string text = "TERSUM_PLAN=auto has chosen " + advice.reason;
    text += planner::listed(advice.settings);
    planning.communicator.state()->session->engine().logger().warn(text);
  }
  planning.communicator.broadcast(&choice, sizeof(choice), DType::UInt8, 0).wait();
  planning.options.bucket_bytes = choice.bucket_bytes;
  planning.options.buckets.clear();  // made for other compressors, and without this advice
  planning.options.slice_bytes = choice.slice_bytes;
  planning.options.credit_bytes = choice.credit_bytes;
  replace(specs.at(choice.spec));
  planning_.reset();
  plans_ = false;
}

/// What compressors remember goes over to the new exchange.
void CurrentExchange::replace(const std::string& compressor) {
  const std::shared_ptr<ExchangeState> before = now();
  before->commit();
  const std::vector<std::byte> saved = before->save();
  std::vector<Gradient> gradients = planning_->gradients;
  for (std::size_t g = 0; g < gradients.size() && compressor != planning_->compressor; ++g)
    if (compressor == "none" || planning_->has_compressor[g]) gradients[g].compressor = compressor;
  auto next = ExchangeState::open(planning_->communicator, gradients, planning_->options);
  const std::span<const std::byte> view(saved);
  next->load({&view, 1}, ExchangeState::Source::Own);
  next->velocities().load(before->velocities().save());
  before->close();
  const ExchangeStatistics counted = before->statistics();
  const std::lock_guard lock(mutex_);
  exchange_ = std::move(next);
  earlier_ += counted;
}

void CurrentExchange::load(std::span<const std::span<const std::byte>> saved,
                           ExchangeState::Source source, bool warns) {
  const std::lock_guard lock(planning_mutex_);
  if (planning_ && planning_->watches && planning_->may_be_dense && planning_->compressor != "none")
    throw Error(Code::InvalidState, "load: with TERSUM_PLAN=auto the first " +
                                        std::to_string(kWatchedSteps) +
                                        " steps are not compressed: load before them, or after");
  now()->load(saved, source, warns);
  if (planning_) planning_->may_be_dense = false;
}

ExchangeStatistics CurrentExchange::statistics() const {
  ExchangeStatistics all = now()->statistics();
  const std::lock_guard lock(mutex_);
  return all += earlier_;
}

}  // namespace tersum
