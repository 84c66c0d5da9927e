#include "src/exchange/waiting/payloads.hpp"

#include <algorithm>
#include <utility>

namespace tersum {

/// It is all or nothing: a slice that kept its credit while it waits for another host could keep
/// these from starting, since they do not overdraw the credit for other hosts.
bool WaitingPayloads::suit(const ExchangePlan& plan) {
  const auto can_wait = [](const PlannedGradient& gradient) {
    return gradient.owner && !gradient.is_relayed && gradient.count > 0 && !gradient.on_host;
  };
  return plan.in_place && !plan.has_state && plan.hosts.hosts() > 1 &&
         plan.schedule.policy != scheduler::Policy::Dear &&
         std::ranges::all_of(plan.gradients, can_wait) &&
         std::ranges::any_of(plan.gradients, is_quantised_without_state);
}

WaitingPayloads::WaitingPayloads(const ExchangePlan& plan)
    : plan_(plan), gradients_(plan.gradients.size()), slices_(plan.slices.size()) {
  for (std::uint32_t slice = 0; slice < plan.slices.size(); ++slice) {
    const auto bucket = static_cast<std::size_t>(plan.slices[slice].bucket);
    buckets_.resize(std::max(buckets_.size(), bucket + 1));
    buckets_[bucket].slices.push_back(slice);
  }
  begin_round();
}

void WaitingPayloads::begin_round() {
  for (std::size_t gradient = 0; gradient < gradients_.size(); ++gradient)
    gradients_[gradient] = {.slices_to_read = plan_.gradients[gradient].slices.size()};
  for (BucketTrack& bucket : buckets_) {
    bucket.slices_to_arrive = bucket.slices.size();
    bucket.gradients_without_memory = 0;
  }
  std::ranges::fill(slices_, Progress::Reading);
}

std::size_t WaitingPayloads::bucket_of(std::size_t gradient) const {
  return static_cast<std::size_t>(plan_.slices[plan_.gradients[gradient].slices.front()].bucket);
}

void WaitingPayloads::on_read(std::uint32_t slice) {
  moved_ = runtime::Clock::now();
  if (slices_[slice] != Progress::Reading) return;
  slices_[slice] = Progress::Read;
  for (const std::size_t gradient : plan_.slices[slice].gradients) {
    GradientTrack& track = gradients_[gradient];
    if (--track.slices_to_read == 0 && track.released) track.released->complete(Status::ok());
  }
}

WaitingPayloads::Slices WaitingPayloads::on_arrived(std::uint32_t slice) {
  on_read(slice);
  if (std::exchange(slices_[slice], Progress::Arrived) == Progress::Arrived) return {};
  BucketTrack& bucket = buckets_[static_cast<std::size_t>(plan_.slices[slice].bucket)];
  --bucket.slices_to_arrive;
  return bucket.due();
}

void WaitingPayloads::set_aside(std::size_t gradient, std::shared_ptr<WorkState> released) {
  GradientTrack& track = gradients_[gradient];
  BucketTrack& bucket = buckets_[bucket_of(gradient)];
  if (bucket.is_due()) return;
  if (plan_.gradients[gradient].owner == plan_.hosts.rank()) {
    track.lacks_memory = true;
    ++bucket.gradients_without_memory;
  }
  track.released = std::move(released);
  if (track.slices_to_read == 0) track.released->complete(Status::ok());
}

WaitingPayloads::Slices WaitingPayloads::on_memory(std::size_t gradient) {
  BucketTrack& bucket = buckets_[bucket_of(gradient)];
  gradients_[gradient].lacks_memory = false;
  --bucket.gradients_without_memory;
  return bucket.due();
}

bool WaitingPayloads::has_arrived(std::size_t gradient) const {
  return buckets_[bucket_of(gradient)].slices_to_arrive == 0;
}

WaitingPayloads::Slices WaitingPayloads::arrived_with(std::uint32_t slice) const {
  const BucketTrack& bucket = buckets_[static_cast<std::size_t>(plan_.slices[slice].bucket)];
  return bucket.slices_to_arrive == 0 ? Slices(bucket.slices) : Slices();
}

WaitingGradient WaitingPayloads::state(std::size_t gradient) const {
  const PlannedGradient& planned = plan_.gradients[gradient];
  const auto hosts = static_cast<std::size_t>(plan_.hosts.hosts());  // An owner has one of each.
  return {.bucket = bucket_of(gradient),
          .bytes = hosts * (planned.method->max_payload_bytes(planned.count) +
                            bytes_for_scales(planned.matrices, *planned.method)),
          .lacks_memory = gradients_[gradient].lacks_memory,
          .has_arrived = has_arrived(gradient)};
}

}  // namespace tersum
