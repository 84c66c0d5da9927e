// Splits a slice into its gradients for one round, because a caller waits for one of them before it
// has submitted the others. Results and residuals are those of the whole slice.
//
// A rank that hears of the wish agrees, tells all ranks, and holds the whole slice back. But a rank
// that has the whole slice ready may have started it, so it refuses, and then all keep it whole.
#include <algorithm>
#include <cstring>

#include "src/exchange/exchange_rounds.hpp"

namespace tersum {

// ---- any thread ----

std::vector<ExchangeRounds::Single> ExchangeRounds::singles_of(const ExchangePlan& plan) {
  std::vector<Single> singles;
  for (std::uint32_t slice = 0; slice < plan.slices.size(); ++slice) {
    const PlannedSlice& whole = plan.slices[slice];
    if (whole.gradients.size() == 1) continue;
    for (const std::size_t gradient : whole.gradients) {
      Single& single = singles.emplace_back();
      single.whole = slice;
      single.planned.gradients = {gradient};
      single.planned.keys = plan.gradients[gradient].key;
      single.planned.charge = whole.charge;  // on a GPU it takes the whole slice's buffers
      single.planned.turn = whole.turn;
    }
  }
  return singles;
}

void ExchangeRounds::ask_to_split(std::uint64_t round, std::vector<std::uint32_t> slices) {
  engine().submit(runtime::make_command([self = shared_from_this(), round, of = std::move(slices)] {
    for (const std::uint32_t slice : of) self->on_vote(self->group_->rank(), {round, slice, 1});
  }));
}

Companions ExchangeRounds::companions(std::uint64_t round, std::size_t gradient) {
  Companions found;
  const auto add = [&](std::size_t other, bool is_inseparable) {
    found.all.insert(other);
    if (is_inseparable) found.inseparable.insert(other);
  };
  communicator_->session->run_on_engine([&] {
    const bool has_begun = round == round_;
    for (std::uint32_t slice : plan_->gradients[gradient].slices) {
      if (has_begun && slices_[slice].split == Split::Agreed) slice = single_of(slice, gradient);
      for (const std::size_t other : planned(slice).gradients)
        add(other, has_begun && (waiting_ || slices_[slice].split == Split::Refused));
      if (has_begun && !waiting_ && slices_[slice].second_half)  // all first halves come before
        for (std::size_t other = 0; other < gradients_.size(); ++other) add(other, true);
    }
  });
  return found;
}

// ---- the engine's thread ----

const PlannedSlice& ExchangeRounds::planned(std::uint32_t slice) const {
  const std::size_t wholes = plan_->slices.size();
  return slice < wholes ? plan_->slices[slice] : singles_[slice - wholes].planned;
}

std::uint32_t ExchangeRounds::whole_of(std::uint32_t slice) const {
  const std::size_t wholes = plan_->slices.size();
  return slice < wholes ? slice : singles_[slice - wholes].whole;
}

std::uint32_t ExchangeRounds::single_of(std::uint32_t slice, std::size_t gradient) const {
  const auto& gradients = plan_->slices[slice].gradients;
  const auto first = std::ranges::lower_bound(singles_, slice, {}, &Single::whole);
  const auto place = std::ranges::find(gradients, gradient) - gradients.begin();
  return static_cast<std::uint32_t>(std::ssize(plan_->slices) + (first - singles_.begin()) + place);
}

/// A gradient of a slice of the plan has been handed over.
void ExchangeRounds::on_gradient(std::uint32_t slice, std::size_t gradient) {
  SliceTrack& track = slices_[slice];
  --track.gradients_to_come;
  if (track.split == Split::Agreed)
    on_ready(single_of(slice, gradient));
  else if (track.gradients_to_come == 0 && track.split != Split::Asked)
    on_ready(slice);
}

void ExchangeRounds::on_letter(int member, const std::string& text) {
  Vote vote;
  if (text.size() != sizeof(vote)) return;
  std::memcpy(static_cast<void*>(&vote), text.data(), sizeof(vote));
  if (vote.slice < plan_->slices.size() && planned(vote.slice).gradients.size() > 1)
    on_vote(member, vote);
}

/// `member` is this rank for the wish of its own caller.
void ExchangeRounds::on_vote(int member, const Vote& vote) {
  if (vote.round > round_) return early_votes_[vote.round].push_back({member, vote});
  const auto send = [&](int to, bool agrees) {
    const Vote own{vote.round, vote.slice, agrees ? 1U : 0U};
    if (to != group_->rank())
      engine().send_letter(*group_, to, {reinterpret_cast<const char*>(&own), sizeof(own)});
  };
  SliceTrack& track = slices_[vote.slice];
  const bool is_past = vote.round < round_;
  if (!is_past && !failure_.is_ok()) return;
  if (vote.agrees == 0) {
    if (is_past || track.split != Split::Asked) return;
    track.split = Split::Refused;
    if (track.gradients_to_come == 0) on_ready(vote.slice);
    return pump_later();
  }
  // Payloads that wait are accounted for by the slices of the plan.
  if (is_past || (track.split == Split::Unasked && (track.gradients_to_come == 0 || waiting_)))
    return send(member, false);
  if (track.split == Split::Unasked) {
    track.split = Split::Asked;
    track.votes = 1;
    for (int to = 0; to < group_->size(); ++to) send(to, true);
  }
  if (member != group_->rank()) ++track.votes;
  if (track.split == Split::Asked && track.votes == group_->size()) split(vote.slice);
}

void ExchangeRounds::count_early_votes() {
  if (auto early = early_votes_.extract(round_); !early.empty())
    for (const auto& [member, vote] : early.mapped()) on_vote(member, vote);
}

void ExchangeRounds::split(std::uint32_t slice) {
  const auto& gradients = plan_->slices[slice].gradients;
  slices_[slice].split = Split::Agreed;
  slices_to_end_ += gradients.size() - 1;
  first_halves_to_end_ += gradients.size() - 1;
  for (const std::size_t gradient : gradients)
    if (gradients_[gradient].submitted) on_ready(single_of(slice, gradient));
  pump_later();
}

}  // namespace tersum
