// Checkpoints of an exchange: a header that says whose they are, then what is remembered of each
// gradient, under its name.
#include <algorithm>
#include <cmath>
#include <cstring>
#include <map>
#include <set>
#include <string_view>

#include "compressors/kernels/kernels.hpp"
#include "compressors/state/step_buffers.hpp"
#include "src/exchange/checkpoints/checkpoint_format.hpp"
#include "src/exchange/checkpoints/common_state.hpp"
#include "src/exchange/checkpoints/edits.hpp"
#include "src/exchange/checkpoints/host_residuals.hpp"
#include "src/exchange/checkpoints/saved_names.hpp"
#include "src/exchange/checkpoints/scalable_state.hpp"
#include "src/exchange/checkpoints/sum_residuals.hpp"
#include "src/exchange/exchange_state.hpp"

namespace tersum {
namespace {

using Bytes = std::vector<std::byte>;
using View = std::span<const std::byte>;
using checkpoint::Header;
using checkpoint::Kind;
using checkpoint::refuse;
using checkpoint::Remembered;
using checkpoint::Saved;
using checkpoint::scaled;
using compressors::SavedBuffers;

SavedBuffers copy_of(View bytes) {
  return SavedBuffers(Bytes(bytes.begin(), bytes.end()));
}

void scale_state(CompressorState& state, double factor) {
  auto* const scalable = dynamic_cast<ScalableState*>(&state);
  if (scalable == nullptr || !scalable->scale(static_cast<float>(factor)))
    state.load(scaled(state.save(), factor));
}

/// What ranks owe of one gradient becomes one state, `into`. A rank's own residuals count as its
/// gradients do; owners' of shards are parts of the result. So the latter weigh as many times more
/// as there were ranks, if these average.
class Gathering {
 public:
  explicit Gathering(Bytes into) : into_(std::move(into)) {
    for (std::size_t a = 0; a < into_.arrays(); ++a) std::ranges::fill(into_.array(a), 0.0f);
  }

  void add(const Remembered& from, double weight, double reducer_weight) {
    if (!from.is_owed) return;
    if (!from.state.empty()) add(copy_of(from.state), weight);
    if (!from.reducer.empty()) add(copy_of(from.reducer), reducer_weight);
  }
  const Bytes& bytes() const noexcept { return into_.bytes(); }

 private:
  void add(SavedBuffers from, double weight) {
    if (from.count() != into_.count()) return;  // warn_of_strays() says so
    for (std::size_t a = 0; a < std::min(from.arrays(), into_.arrays()); ++a)
      compressors::kernels::add_scaled(into_.array(a).data(), static_cast<float>(weight),
                                       from.array(a).data(), from.count());
  }

  SavedBuffers into_;
};

/// Those whose residuals this rank takes on: its own, or everybody's if there were others ranks.
std::vector<const Saved*> choose(const std::vector<Saved>& saved, const runtime::Group& group,
                                 bool all) {
  const auto rank = static_cast<std::uint64_t>(group.rank()),
             size = static_cast<std::uint64_t>(group.size());
  std::map<std::uint64_t, const Saved*> by_rank;
  for (const Saved& one : saved) {
    const Header &header = one.header, &first = saved.front().header;
    if (header.size != first.size || header.step != first.step)
      refuse("the checkpoints are of different runs or steps: " + saved.front().whose() +
             " after step " + std::to_string(first.step) + ", " + one.whose() + " after step " +
             std::to_string(header.step));
    by_rank[header.rank] = &one;
  }
  if (by_rank.empty()) refuse("there is no checkpoint");
  const std::uint64_t before = saved.front().header.size;
  if (before == size) {
    if (const auto own = by_rank.find(rank); own != by_rank.end()) return {own->second};
  }
  const std::string now = "rank " + std::to_string(rank) + " of " + std::to_string(size);
  if (!all || before == size)
    refuse(
        "it is of " + saved.front().whose() + ", not of " + now +
            (before == size ? ": each rank loads its own"
                            : ": with another number of ranks hand over what all ranks have saved"),
        Reason::OtherRank);
  std::vector<const Saved*> chosen;
  for (std::uint64_t r = 0; r < before; ++r) {
    if (!by_rank.contains(r))
      refuse("of " + std::to_string(before) + " checkpoints that of rank " + std::to_string(r) +
             " is missing");
    chosen.push_back(by_rank[r]);
  }
  return chosen;
}

Kind kind_of(const PlannedGradient& gradient) {
  if (gradient.method->traits().sends_changes) return Kind::NoResidual;
  return gradient.by_host && gradient.has_state ? Kind::HostResidual : Kind::RankResidual;
}

/// True if every saved state can be taken as it is.
bool is_of_plan(const Saved& saved, const ExchangePlan& plan) {
  return plan.is_state_hash(saved.header.plan_hash) &&
         std::ranges::all_of(plan.gradients, [&](const PlannedGradient& gradient) {
           const auto found = saved.gradients.find(gradient.key);
           return found == saved.gradients.end() ||
                  found->second.of_host == (kind_of(gradient) == Kind::HostResidual);
         });
}

}  // namespace

void seal_checkpoint(std::span<std::byte> checkpoint) {
  Header header;
  if (checkpoint.size() < sizeof(header)) return;
  std::memcpy(&header, checkpoint.data(), sizeof(header));
  header.check = checkpoint::check_of(checkpoint, sizeof(header));
  std::memcpy(checkpoint.data(), &header, sizeof(header));
}

void ExchangeState::require_between_steps(const char* call) const {
  if (submitted_count_ != 0)
    throw Error(Code::InvalidState,
                std::string(call) + ": a step is under way; commit() or rollback() first");
}

/// Of no plan, and without hosts.
Header ExchangeState::header() const {
  Header header;
  header.step = step_;
  header.rank = static_cast<std::uint64_t>(communicator_->group->rank());
  header.size = static_cast<std::uint64_t>(communicator_->group->size());
  header.sums = plan_->op == ReduceOp::Sum ? 1 : 0;
  return header;
}

std::vector<std::byte> ExchangeState::checkpoint_of(std::span<const Residual> residuals) const {
  const std::lock_guard lock(mutex_);
  require_between_steps("set_residuals");
  const Header own = header();
  Bytes bytes(sizeof(own));
  std::memcpy(bytes.data(), &own, sizeof(own));
  std::set<std::string_view> keys;
  for (const auto& [key, values] : residuals) {
    const PlannedGradient& gradient = plan_->gradient(plan_->index_of(key));
    if (!keys.insert(key).second) gradient.refuse(" is given two residuals: add them up");
    if (values.size() != gradient.count)
      throw CheckpointError(Reason::OtherShape,
                            "gradient " + key + " has " + std::to_string(gradient.count) +
                                " elements, but its residual " + std::to_string(values.size()));
    SavedBuffers state(1, values.size());
    std::ranges::copy(values, state.array(0).begin());
    checkpoint::append_part(bytes, std::as_bytes(std::span(key)));
    checkpoint::append_part(bytes, state.bytes());
    checkpoint::append_part(bytes, {});
    checkpoint::append_kind(bytes, Kind::RankResidual);
  }
  seal_checkpoint(bytes);
  return bytes;
}

void ExchangeState::commit_without(std::span<const std::size_t> gradients) {
  for (const std::size_t gradient : gradients) plan_->gradient(gradient);  // It may refuse.
  wait_all();
  communicator_->session->run_on_engine([&] {
    for (const std::size_t gradient : gradients) {
      for (CompressorState* state : {memory_->state(gradient), memory_->reducer_state(gradient)})
        if (state != nullptr) state->rollback();
      memory_->velocities().rollback(gradient);
    }
  });
  commit();
}

void ExchangeState::reset() {
  rounds_->settle();
  const std::lock_guard lock(mutex_);
  require_between_steps("reset");
  memory_->reset();
  scale_ = 1;
  step_ = 0;
  rounds_->change_step(step_);
}

std::vector<std::byte> ExchangeState::save() {
  rounds_->settle();
  std::lock_guard lock(mutex_);
  require_between_steps("save");
  return saved_as(step_, 1);
}

std::vector<std::byte> ExchangeState::saved_as(std::uint64_t step, double factor) const {
  Header header = this->header();
  header.step = step;
  header.plan_hash = plan_->state_hash;
  header.hosts = plan_->hosts_keep_state ? static_cast<std::uint64_t>(plan_->hosts.hosts()) : 0;
  Bytes bytes(sizeof(header));
  bytes.reserve(saved_bytes());  // Growing would take twice the memory.
  const auto append = [&](View part) { checkpoint::append_part(bytes, part); };
  for (std::size_t g = 0; g < plan_->gradients.size(); ++g) {
    CompressorState *const state = memory_->state(g), *const reducer = memory_->reducer_state(g);
    // On a GPU even a compressor that remembers nothing has a state, with hints for its kernels.
    if (!plan_->gradients[g].has_state || (state == nullptr && reducer == nullptr)) continue;
    append(std::as_bytes(std::span(plan_->gradients[g].key)));
    const bool scales = factor != 1 && plan_->gradients[g].method->traits().keeps_gradients;
    for (const CompressorState* const one : {state, reducer})
      append(one == nullptr ? Bytes() : scales ? scaled(one->save(), factor) : one->save());
    checkpoint::append_kind(bytes, kind_of(plan_->gradients[g]));
  }
  std::memcpy(bytes.data(), &header, sizeof(header));
  seal_checkpoint(bytes);
  return bytes;
}

void ExchangeState::load(std::span<const View> given, Source source, bool warns) {
  rounds_->settle();
  std::lock_guard lock(mutex_);
  require_between_steps("load");
  std::vector<Bytes> upgraded;
  std::vector<Saved> saved;
  const checkpoint::PlannedNames names(*plan_);
  for (const View bytes : given) {
    std::optional<Bytes> newer = checkpoint::upgrade(bytes, *plan_, *memory_);
    names.rename(
        saved.emplace_back(newer ? View(upgraded.emplace_back(std::move(*newer))) : bytes));
  }
  const bool survives = source == Source::Survivor || source == Source::Member;
  std::vector<const Saved*> chosen;
  // Without state a checkpoint is the number of the step, which is the same on all ranks.
  const bool is_step = !plan_->has_state && saved.size() == 1 && saved[0].gradients.empty() &&
                       source != Source::All;
  if (survives || is_step) {
    for (const Saved& one : saved) chosen.push_back(&one);
  } else {
    chosen = choose(saved, *communicator_->group, source == Source::All);
  }
  const Header& header = chosen.front()->header;
  const bool same = chosen.size() == 1 && !survives && is_of_plan(*chosen.front(), *plan_);
  const bool has_estimates_of_rank =
      chosen.size() == 1 && !survives && has_own_estimates(header.plan_hash, *plan_);
  if (survives && plan_->hosts_keep_state && !plan_->residuals_by_host)
    refuse(
        "the ranks of a host share their residuals, so none can take its own along: load what all "
        "ranks have saved, or use a compressor without residuals, as preset:lean",
        Reason::SharedResiduals);
  if ((header.sums != 0) != (plan_->op == ReduceOp::Sum))
    refuse("it is of an exchange with another operator");
  const double before = static_cast<double>(header.size), now = communicator_->group->size();
  const bool sums = header.sums != 0;
  const double weight = survives        ? (sums ? 1 : now / before)
                        : before == now ? 1
                                        : 1 / (sums ? now : before);
  const double reducer_weight = sums ? weight : weight * before;

  const SumResiduals sum_residuals(*plan_, *memory_);
  std::vector<std::pair<CompressorState*, Bytes>> states;  // all are made before any is changed
  std::vector<std::pair<std::size_t, std::size_t>> shared;  // gradient, and its place in `states`
  for (std::size_t g = 0; g < plan_->gradients.size(); ++g) {
    const PlannedGradient& gradient = plan_->gradients[g];
    CompressorState *const state = memory_->state(g), *const reducer = memory_->reducer_state(g);
    const auto found = chosen.front()->gradients.find(gradient.key);
    const bool is_saved = found != chosen.front()->gradients.end();
    const CompressorTraits& traits = gradient.method->traits();
    const bool is_residual = traits.keeps_gradients && !traits.sends_changes;
    Bytes kept;
    if (source == Source::Member && is_saved && CommonState(gradient, state).exists())
      kept.assign(found->second.state.begin(), found->second.state.end());
    if (same && is_saved) {
      const Remembered& there = found->second;
      Bytes own(there.state.begin(), there.state.end());
      Bytes shard(there.reducer.begin(), there.reducer.end());
      sum_residuals.settle(g, own, shard);
      if (state != nullptr) states.emplace_back(state, std::move(own));
      if (reducer != nullptr) states.emplace_back(reducer, std::move(shard));
    } else if (has_estimates_of_rank && is_saved && traits.sends_changes && gradient.by_host) {
      shared.push_back({g, states.size()});
      states.emplace_back(state, part_of_host_estimates(found->second, *plan_));
      if (reducer != nullptr)
        states.emplace_back(reducer, Gathering(reducer->save()).bytes());
    } else if (!kept.empty() && !is_residual) {
      states.emplace_back(state, std::move(kept));
    } else if (state != nullptr && traits.keeps_gradients) {
      Gathering sum(kept.empty() ? state->save() : std::move(kept));
      // A host's average weighs as much as the gradients of all its ranks.
      const double unit = gradient.by_host && !sums ? plan_->hosts.hosts() / now : 1;
      for (const Saved* one : chosen) {
        const auto there = one->gradients.find(gradient.key);
        if (there == one->gradients.end() || !is_residual) continue;
        const bool is_average = there->second.of_host && !sums;
        const double ranks = is_average ? before / static_cast<double>(one->header.hosts) : 1;
        sum.add(there->second, weight * ranks * unit, reducer_weight * unit);
      }
      if (gradient.by_host) shared.push_back({g, states.size()});
      states.emplace_back(state, sum.bytes());
      if (reducer != nullptr)
        states.emplace_back(reducer, Gathering(reducer->save()).bytes());
    }
  }
  if (!same && plan_->hosts_keep_state) {
    HostResiduals host(Communicator(communicator_), *plan_, *memory_);
    for (const auto& [gradient, place] : shared)
      states[place].second = host.held_sums(gradient, std::move(states[place].second));
  }
  std::vector<Bytes> old;
  try {
    for (const auto& [state, bytes] : states) {
      old.push_back(state->save());
      state->load(bytes);
    }
  } catch (const Error&) {  // a state looked right from outside only: nothing of it may stay
    for (std::size_t i = 0; i < old.size(); ++i) states[i].first->load(old[i]);
    throw;
  }
  memory_->velocities().load({});
  if (warns && communicator_->group->rank() == 0)
    checkpoint::warn_of_strays(*chosen.front(), *plan_, communicator_->session->engine().logger());
  scale_ = 1;
  // Steps are counted anew: ranks that are new know no other number.
  if (source == Source::Survivor) return;
  step_ = header.step;
  rounds_->change_step(step_);
}

void ExchangeState::scale_residuals(double factor) {
  if (!(factor > 0) || !std::isfinite(factor))
    throw Error(Code::InvalidArgument,
                "scale_residuals: the factor must be positive, not " + std::to_string(factor));
  rounds_->settle();
  std::lock_guard lock(mutex_);
  require_between_steps("scale_residuals");
  for (std::size_t g = 0; g < plan_->gradients.size(); ++g) {
    if (!plan_->gradients[g].method->traits().keeps_gradients) continue;
    for (CompressorState* const state : {memory_->state(g), memory_->reducer_state(g)})
      if (state != nullptr) scale_state(*state, factor);
  }
  memory_->velocities().scale(factor);
  scale_ *= factor;
}

}  // namespace tersum
