// The memory that a plan takes: compressors' states, velocities and staged results.
#include "compressors/feedback.hpp"
#include "compressors/state/small_residual.hpp"
#include "src/exchange/exchange_plan.hpp"
#include "tersum/rounds.hpp"

namespace tersum {

std::size_t ExchangePlan::residual_bytes_on_device(int shares) const {
  std::size_t bytes = 0;
  for (const PlannedGradient& gradient : gradients) {
    if (!gradient.is_compressed_on_device() || !gradient.has_state) continue;
    bytes += runtime::device_form_bytes(*gradient.method, gradient.count);
    if (gradient.method->traits().aggregation == Aggregation::Recompress && !gradient.owner)
      bytes += runtime::device_form_bytes(*gradient.reducer, gradient.count) /
               static_cast<std::size_t>(shares);
  }
  return bytes;
}

std::unique_ptr<CompressorState> state_on_host(const Compressor& compressor,
                                               const PlannedGradient& gradient) {
  if (const auto* method = dynamic_cast<const RoundsCompressor*>(&compressor))
    return method->make_shaped_state(gradient.shape);
  return compressor.make_state(gradient.count);
}

/// The owner of a share has a residual as long as the gradient, and writes only its share of it.
static void release_zeros(CompressorState* state) {
  if (auto* const full = dynamic_cast<compressors::StepBuffers*>(state)) full->release_zeros();
  if (auto* const small = dynamic_cast<compressors::SmallResidual*>(state)) small->release_zeros();
}

ExchangeMemory::ExchangeMemory(const CommunicatorState& communicator,
                               std::shared_ptr<const ExchangePlan> plan)
    : plan_(std::move(plan)), rank_(static_cast<std::uint32_t>(communicator.group->world())) {
  Session& session = *communicator.session;
  if (std::ranges::any_of(plan_->gradients, &PlannedGradient::on_device)) {
    session.lend_device_memory();
    device_ = runtime::open_device_gradients(session, communicator.group);
  }
  for (const PlannedGradient& gradient : plan_->gradients) {
    Place& place = places_.emplace_back();
    const auto make_state = [&](const Compressor& compressor) {
      auto state = gradient.is_compressed_on_device()
                       ? device_->make_state(compressor, gradient.shape)
                       : state_on_host(compressor, gradient);
      return state ? states_.emplace_back(std::move(state)).get() : nullptr;
    };
    const CompressorTraits& traits = gradient.method->traits();
    if (traits.name != "none") place.state = make_state(*gradient.method);
    if (gradient.on_device() && gradient.owner)  // its dense elements travel as payloads, too
      device_->make_state(traits.name == "none" ? *gradient.method : *plan_->none, {});
    if (gradient.on_device() && gradient.cast) device_->make_state(*gradient.cast, {});
    if (gradient.is_compressed_on_device() && gradient.is_relayed)
      device_->make_state(*gradient.reducer, {});  // for its kernels: it has no state
    if (traits.aggregation == Aggregation::Recompress && !gradient.owner)
      place.reducer_state = make_state(*gradient.reducer);
    release_zeros(place.reducer_state);
    if (plan_->residuals_by_host && plan_->hosts.is_nested() && plan_->may_go_by_host(gradient))
      release_zeros(place.state);
    velocities_.add(gradient, compressors::momentum_of(*gradient.method));
    const int rank = communicator.group->rank();
    if (gradient.on_device() && gradient.owner.value_or(rank) == rank && !plan_->in_place)
      place.result = device_->allocate(gradient.bytes());
    else if (!gradient.on_device() && !plan_->in_place)
      place.backup = backups_.emplace_back(gradient.bytes()).data();
  }
}

void ExchangeMemory::reset() {
  for (std::size_t g = 0; g < places_.size(); ++g) {
    const PlannedGradient& gradient = plan_->gradients[g];
    const auto renew = [&](CompressorState* state, const Compressor& compressor) {
      if (state == nullptr) return;
      if (const auto fresh = state_on_host(compressor, gradient)) state->load(fresh->save());
    };
    renew(places_[g].state, *gradient.method);
    renew(places_[g].reducer_state, *gradient.reducer);
  }
  velocities_.load({});
}

void ExchangeMemory::end_step(bool counts) noexcept {
  for (const auto& state : states_) counts ? state->commit() : state->rollback();
  counts ? velocities_.commit() : velocities_.rollback();
}

std::shared_ptr<runtime::SliceJob> ExchangeMemory::make_job(std::uint32_t slice,
                                                            std::uint64_t step) const {
  const PlannedSlice& planned = plan_->slices[slice];
  const PlannedGradient& first = plan_->gradients[planned.gradients.front()];
  const bool begins = step < first.method->traits().dense_steps;
  auto job = std::make_shared<runtime::SliceJob>();
  job->dtype = first.dtype;
  job->op = plan_->op;
  job->compressor = begins ? plan_->none : first.method;
  job->reducer = begins ? plan_->none : first.reducer;
  if (first.cast) job->compressor = job->reducer = first.cast;
  job->owner = first.owner.value_or(runtime::SliceJob::kAll);
  job->is_relayed = first.is_relayed;
  job->on_host = first.on_host;
  const CompressorTraits& traits = job->compressor->traits();
  job->dense = (traits.name == "none" && !first.owner) || job->on_host ||
               (job->has_rounds() && !first.on_device());
  job->over_senders = plan_->over_senders && traits.aggregation == Aggregation::SparseMerge;
  job->slice = slice;
  job->device = first.on_device() ? device_.get() : nullptr;
  if (job->device != nullptr && !job->dense && !begins && first.has_state && !first.owner &&
      traits.aggregation == Aggregation::Recompress)
    job->share_unit = device_->share_unit(first.method);
  for (const auto& [gradient, offset, count] : planned.segments) {
    const Place& place = places_[gradient];
    const PlannedGradient& own = plan_->gradients[gradient];
    const Matrix matrix = begins ? Matrix{} : matrix_at(own.matrices, offset);
    job->parts.push_back(
        {gradient,
         offset,
         count,
         nullptr,
         place.result == nullptr ? nullptr : place.result + offset * element_bytes(first.dtype),
         place.state,
         place.reducer_state,
         {plan_->seed, step, own.name_hash, offset, rank_, matrix.columns},
         own.shape});
    // Residuals lie in the order of the elements, and only the fused GPU kernels can skip columns.
    if (!own.has_state && traits.fixed_size && own.dtype != DType::Float64)
      job->parts.back().splittable_count = matrix.count;
  }
  if (job->count() == 0) return job;
  const bool shares_state = first.has_state && !first.owner && !begins &&
                            (first.by_host || traits.aggregation == Aggregation::Recompress);
  if (shares_state)
    plan_->place_residuals(*job);
  else if (begins ? first.dense_by_host : first.by_host)
    plan_->hosts.cut(*job);
  return job;
}

}  // namespace tersum
