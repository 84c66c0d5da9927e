#include "src/exchange/exchange_plan.hpp"

#include <sys/sysinfo.h>

#include <algorithm>
#include <limits>

#include "compressors/feedback.hpp"
#include "compressors/rules.hpp"
#include "compressors/text.hpp"
#include "compressors/wire/hash.hpp"
#include "scheduler/owners.hpp"
#include "src/base/config.hpp"
#include "src/exchange/sizes/device_sizes.hpp"

namespace tersum {
namespace {

constexpr std::size_t kMostElements = std::size_t{1} << 48;

/// The settings with the sizes of slices, buckets and credit for the gradients of `plan`.
/// `host_bytes` of them are in host memory, or `on_devices` all are on GPUs.
Config sizes_for(const ExchangePlan& plan, Config config, std::uint64_t host_bytes, bool on_devices,
                 bool one_host) {
  // A holder needs room for its host's dense elements. Without residuals that is most of the memory.
  const bool is_frugal = plan.hosts.is_nested() && !plan.has_state &&
                         std::ranges::any_of(plan.gradients, [](const auto& one) {
                           return one.method->traits().name != "none";
                         });
  config = with_slice_sizes(config, is_frugal ? host_bytes / 4 : host_bytes, plan.hosts.ranks());
  if (!on_devices) return config;
  const runtime::SliceSizes sizes = runtime::device_slice_sizes(
      {config.device_slice_bytes, config.device_credit_bytes}, one_host);
  config.slice_bytes = sizes.slice_bytes;
  config.credit_bytes = sizes.credit_bytes;
  config.bucket_bytes = std::max(config.bucket_bytes, config.slice_bytes);
  return config;
}

/// Memory and swap space of this machine.
std::uint64_t machine_bytes() noexcept {
  struct sysinfo info {};
  if (::sysinfo(&info) != 0) return std::numeric_limits<std::uint64_t>::max();
  return (std::uint64_t{info.totalram} + info.totalswap) * info.mem_unit;
}

/// Every gradient has a backup, or room for its result, in memory of its kind: what no memory can hold is refused
/// before time is spent on its plan. `taken`: bytes of those before it.
void check(PlannedGradient& gradient, bool allow_integers, std::uint64_t& taken) {
  if (element_bytes(gradient.dtype) == 0) gradient.refuse(" has an unknown dtype");
  if (gradient.dtype >= DType::Bool)
    gradient.refuse(" is " + std::string(to_string(gradient.dtype)) +
                    ": a gradient is a number with a sign");
  if (!is_floating(gradient.dtype) && !allow_integers)
    gradient.refuse(" is " + std::string(to_string(gradient.dtype)) +
                    ", and gradients are floats: set its dtype, or allow_integers in the options "
                    "of the exchange if integers are meant");
  if (gradient.position < 0) gradient.refuse(" has a negative forward position");
  if (gradient.owner &&
      (!is_floating(gradient.dtype) || element_bytes(gradient.dtype) > sizeof(float)))
    gradient.refuse(" has an owner: that needs floats of up to 32 bits", Code::Unsupported);
  if (gradient.shape.empty()) gradient.shape = {gradient.count};
  std::size_t elements = 1;
  for (const std::size_t size : gradient.shape)
    elements = size == 0 || elements <= kMostElements / size ? elements * size : kMostElements + 1;
  if (elements != std::min(gradient.count, kMostElements + 1))
    gradient.refuse(" has " + std::to_string(gradient.count) + " elements, but its shape is " +
                    gradient.shape_text());
  if (gradient.count > kMostElements)
    gradient.refuse(" has " + std::to_string(gradient.count) + " elements: beyond any memory");
  std::size_t listed = 0;
  for (const GradientSegment& segment : gradient.segments) {
    if (segment.count > kMostElements - listed)
      gradient.refuse(" has " + std::to_string(gradient.count) +
                      " elements, but its segments have more than " +
                      std::to_string(kMostElements));
    listed += segment.count;
  }
  if (!gradient.segments.empty() && listed != gradient.count)
    gradient.refuse(" has " + std::to_string(gradient.count) + " elements, but its segments have " +
                    std::to_string(listed));
  if (gradient.on_device()) return;  // its device will say
  const std::uint64_t memory = machine_bytes();
  if (gradient.bytes() > memory - taken)
    gradient.refuse(" has " + std::to_string(gradient.bytes()) + " bytes, those before it " +
                        std::to_string(taken) + "; this machine has " + std::to_string(memory) +
                        " bytes of memory and swap space",
                    Code::OutOfMemory);
  taken += gradient.bytes();
}

bool remembers(const Compressor& compressor) {
  const CompressorTraits& traits = compressor.traits();
  return traits.aggregation == Aggregation::Rounds || traits.dense_steps > 0 ||
         compressor.make_state(1) != nullptr;
}

/// Whether only ExchangeOptions::residuals_by_host lets hosts add up first for such a method.
bool needs_option_for_hosts(const CompressorTraits& traits) {
  return traits.aggregation == Aggregation::Rounds || traits.sends_changes;
}

/// Returns the cast with which an uncompressed gradient of 16 bits crosses the link to its owner, or
/// null. As fp32 it would take more bytes than a ring. The cast rounds the sum of a host's ranks, as
/// a ring does at each hop, so gradients that are dense beside compressed ones keep fp32 there.
std::shared_ptr<const Compressor> cast_for(const PlannedGradient& gradient,
                                           const runtime::HostLayout& hosts, bool all_are_dense) {
  static const auto bf16 = make_compressor("bf16"), fp16 = make_compressor("fp16");
  const bool crosses = gradient.owner && hosts.hosts() > 1;
  if (!crosses || gradient.method->traits().name != "none") return nullptr;
  if (hosts.is_nested() && !all_are_dense) return nullptr;
  if (gradient.dtype == DType::BFloat16) return bf16;
  return gradient.dtype == DType::Float16 ? fp16 : nullptr;
}

/// Sets the turns of the slices as scheduler::let_owners_take_turns() orders them.
void assign_turns(ExchangePlan& plan) {
  if (plan.hosts.hosts() == 1 || !plan.has_owners) return;
  std::vector<scheduler::OwnedSlice> owned;
  for (const PlannedSlice& slice : plan.slices)
    owned.push_back({plan.gradients[slice.gradients.front()].owner, slice.priority, slice.bytes});
  const std::vector<int> turns = scheduler::let_owners_take_turns(owned, plan.hosts.members());
  for (std::size_t index = 0; index < turns.size(); ++index) plan.slices[index].turn = turns[index];
}

/// Returns the size of a slice's payload if this rank only sends it, and keeps nothing else of it.
std::optional<std::size_t> sent_payload_of(const ExchangePlan& plan, const PlannedSlice& slice) {
  const PlannedGradient& first = plan.gradients[slice.gradients.front()];
  const bool only_sends = first.owner && *first.owner != plan.hosts.rank() && !first.is_relayed;
  if (!only_sends || first.method->traits().name != "lean" || first.has_state) return std::nullopt;
  return first.method->max_payload_bytes(slice.bytes / element_bytes(first.dtype));
}

/// What ranks compare of `plan`, whose gradients have the keys of `inputs` and the slices of `cut`.
std::string description_of(const ExchangePlan& plan,
                           const std::vector<scheduler::PlanInput>& inputs,
                           const scheduler::Plan& cut) {
  std::string text = "operator " + std::string(to_string(plan.op)) + ", seed " +
                     std::to_string(plan.seed) + "\n" + scheduler::describe(inputs, cut);
  for (std::size_t g = 0; g < inputs.size(); ++g)  // the stretches have all that others see of shapes
    if (plan.gradients[g].method->traits().aggregation == Aggregation::Rounds)
      text += "gradient " + inputs[g].key + " shape=" + plan.gradients[g].shape_text() + "\n";
  if (plan.schedule.policy == scheduler::Policy::Dear) text += "policy dear\n";  // other messages
  if (plan.over_senders) text += "average over the senders\n";
  return text;
}

/// PlanInput::group of a gradient.
std::string group_of(const PlannedGradient& gradient, bool on_device) {
  return std::string(to_string(gradient.dtype)) + "|" + gradient.method->spec() +
         (on_device ? "|cuda" : "") +
         (gradient.owner ? "|to rank " + std::to_string(*gradient.owner) : "");
}

scheduler::PlanOptions cuts_of(const ExchangeOptions& options, const Config& sizes) {
  return {options.bucket_bytes.value_or(sizes.bucket_bytes),
          options.slice_bytes.value_or(sizes.slice_bytes), options.buckets};
}

std::uint64_t hash_of_runs(const ExchangePlan& plan, const std::vector<scheduler::PlanInput>& inputs,
                           const scheduler::PlanOptions& cuts) {
  const scheduler::Plan runs = scheduler::plan_runs(inputs, cuts);
  return runtime::mix(runs.hash, compressors::key_hash(description_of(plan, inputs, runs)));
}

std::vector<scheduler::PlanInput> inputs_if_moved(const ExchangePlan& plan, bool on_devices) {
  std::vector<scheduler::PlanInput> inputs = plan.inputs;
  for (std::size_t g = 0; g < inputs.size(); ++g)
    inputs[g].group = group_of(plan.gradients[g], on_devices);
  return inputs;
}

/// ExchangePlan::hash_without_hosts if all gradients were on GPUs, or all in host memory.
std::uint64_t hash_if_moved(const ExchangePlan& plan, const ExchangeOptions& options,
                            const Config& config, bool on_devices, bool one_host) {
  std::uint64_t host_bytes = 0;
  for (const PlannedGradient& gradient : plan.gradients)
    host_bytes += on_devices ? 0 : gradient.bytes();
  return hash_of_runs(plan, inputs_if_moved(plan, on_devices),
                      cuts_of(options, sizes_for(plan, config, host_bytes, on_devices, one_host)));
}

}  // namespace

/// Whether a sum may be encoded once more. Casts promise exact sums of what they have rounded, and
/// residuals would have to stay with the hosts that add up.
bool is_quantised_without_state(const PlannedGradient& gradient) {
  const CompressorTraits& traits = gradient.method->traits();
  const bool is_cast = traits.name == "none" || traits.name == "lossless" ||
                       traits.name == "fp16" || traits.name == "bf16";
  return traits.aggregation == Aggregation::Recompress && !traits.sparse && !is_cast &&
         !gradient.has_state;
}

ExchangePlan::ExchangePlan(const CommunicatorState& communicator, std::vector<Gradient> list,
                           const ExchangeOptions& options)
    : op(options.op),
      in_place(options.in_place),
      residuals_by_host(options.residuals_by_host),
      relay_sums(options.relay_sums),
      sums_on_gpus(options.sums_on_gpus),
      hosts(communicator.session->hosts_of(*communicator.group), communicator.group->rank()) {
  if (op != ReduceOp::Average && op != ReduceOp::Sum)
    throw Error(Code::InvalidArgument,
                "a gradient exchange averages or sums, not " + std::string(to_string(op)));
  if (list.empty())
    throw Error(Code::InvalidArgument, "a gradient exchange needs at least one gradient");
  if (!(options.momentum >= 0 && options.momentum < 1))
    throw Error(Code::InvalidArgument, "the optimizer's momentum is " +
                                           compressors::number_text(options.momentum) +
                                           ": it must be from 0 to below 1");
  const Session& session = *communicator.session;
  const Config& config = session.config();
  const compressors::CompressorRules rules(
      options.compressor.value_or(config.compressor),
      options.compressor_rules.value_or(config.compressor_rules),
      options.compress_min_bytes.value_or(config.compress_min_bytes));
  seed = options.seed.value_or(config.seed);
  counts_steps = options.counts_steps;
  over_senders = options.over_senders;
  if (over_senders && op != ReduceOp::Average)
    throw Error(Code::InvalidArgument, "over_senders averages, and this exchange sums");
  const bool is_dense = rules.choose("", kMostElements, DType::Float32, {})->spec() == "none";
  std::vector<std::string> keys;
  const auto ranks = static_cast<std::uint64_t>(communicator.group->size());
  std::uint64_t elements = 0, taken = 0;  // elements: each counts for its way there, and back
  for (Gradient& given : list) {
    PlannedGradient& gradient = gradients.emplace_back(std::move(given));
    check(gradient, options.allow_integers, taken);
    if (gradient.owner &&
        (*gradient.owner < 0 || static_cast<std::uint64_t>(*gradient.owner) >= ranks))
      gradient.refuse(" has the owner " + std::to_string(*gradient.owner) + ", but there are " +
                      std::to_string(ranks) + " ranks");
    gradient.method =
        rules.choose(gradient.key, gradient.count, gradient.dtype, gradient.compressor);
    if (options.without_state) gradient.method = method_without_state(gradient);
    gradient.method = compressors::with_momentum_of_optimizer(gradient.method, options.momentum);
    gradient.reducer = gradient.method->reducer() ? gradient.method->reducer() : gradient.method;
    gradient.cast = cast_for(gradient, hosts, is_dense);
    gradient.has_state = remembers(*gradient.method) || remembers(*gradient.reducer);
    gradient.on_host = gradient.on_device() && !runtime::has_device_form(*gradient.method);
    has_state = has_state || gradient.has_state;
    has_owners = has_owners || gradient.owner.has_value();
    gradient.is_relayed =
        relay_sums && gradient.owner && hosts.hosts() > 2 && is_quantised_without_state(gradient);
    gradient.name_hash = compressors::key_hash(gradient.key);
    const CompressorTraits& traits = gradient.method->traits();
    inputs.push_back({gradient.key, gradient.count, element_bytes(gradient.dtype),
                      gradient.position, group_of(gradient, gradient.on_device()),
                      traits.name == "none" ? 1 : traits.block_count, gradient.owner.value_or(-1)});
    gradient.matrices = matrices_in(gradient, *gradient.method);
    inputs.back().stretches = stretches_of(gradient.matrices, gradient.count, traits.tile_rows);
    if (residuals_by_host && gradient.has_state && !gradient.owner && may_go_by_host(gradient))
      inputs.back().period = hosts.period();
    elements += gradient.count * (gradient.owner ? 1 : 2);
    keys.push_back(gradient.key);
    index.emplace(gradient.key, index.size());
  }
  Config asked = config;
  asked.slice_bytes = options.slice_bytes.value_or(config.slice_bytes);
  const bool on_devices = std::ranges::all_of(gradients, &PlannedGradient::on_device);
  const bool one_host = session.share_a_host(*communicator.group) && !sums_on_gpus;
  const Config sizes = sizes_for(*this, asked, taken, on_devices, one_host);
  cuts = cuts_of(options, sizes);
  if (has_state) hash_in_other_memory = hash_if_moved(*this, options, asked, !on_devices, one_host);
  runs = scheduler::plan_runs(inputs, cuts);
  scheduler::Plan plan = scheduler::join_runs(inputs, runs, cuts);
  schedule.policy = scheduler::parse_policy(options.policy.value_or(config.policy));
  schedule.credit_bytes = options.credit_bytes.value_or(sizes.credit_bytes);
  scheduler::Scheduler{schedule};  // refuses what is wrong with it
  const std::size_t usual = options.slice_bytes.value_or(sizes.slice_bytes);
  const bool has_credit =
      options.credit_bytes || (on_devices ? config.device_credit_bytes : config.credit_bytes) != 0;
  // In a fifo nothing overtakes, and no slice of a sharded model is more urgent than another.
  if (!has_credit && !has_owners && hosts.hosts() > 1 && schedule.policy != scheduler::Policy::Fifo)
    link_credit.emplace(schedule.credit_bytes, usual);
  description = description_of(*this, inputs, plan);
  hash = runtime::mix(plan.hash, compressors::key_hash(description));
  state_hash = hash_without_hosts =
      runtime::mix(runs.hash, compressors::key_hash(description_of(*this, inputs, runs)));

  for (scheduler::Slice& planned : plan.slices) {
    const auto number = static_cast<std::uint32_t>(slices.size());
    PlannedSlice& slice = slices.emplace_back(std::move(planned));
    for (const auto& segment : slice.segments) {
      if (!slice.gradients.empty() && slice.gradients.back() == segment.gradient) continue;
      slice.gradients.push_back(segment.gradient);
      slice.keys += (slice.keys.empty() ? "" : ",") + gradients[segment.gradient].key;
      gradients[segment.gradient].slices.push_back(number);
    }
    // A gradient that its compressor cannot cut would take all credit for a small payload.
    const PlannedGradient& first = gradients[slice.gradients.front()];
    const bool is_whole = inputs[slice.gradients.front()].block_count == 0 && !first.on_device();
    const std::size_t charge =
        is_whole ? std::min(slice.bytes, usual)
                 : scheduler::charge_of(slice.bytes, sent_payload_of(*this, slice), hosts.members());
    slice.charge = std::max(charge, runtime::kSmallestCharge);
    slice.turn = slice.priority;
  }
  assign_turns(*this);
  dense_bytes_per_step = (ranks - 1) * elements * 4 / ranks;
  if (communicator.group->rank() != 0) return;
  for (const std::string& rule : rules.without_match(keys)) session.engine().logger().warn(rule);
}

bool ExchangePlan::may_go_by_host(const PlannedGradient& gradient) const {
  const CompressorTraits& traits = gradient.method->traits();
  const bool counts_senders = over_senders && traits.aggregation == Aggregation::SparseMerge;
  return is_floating(gradient.dtype) && element_bytes(gradient.dtype) <= sizeof(float) &&
         (residuals_by_host || !needs_option_for_hosts(traits)) && !traits.counts_ranks &&
         !counts_senders;
}

bool ExchangePlan::is_summed_for_owner(const PlannedGradient& gradient) const {
  return hosts.is_nested() || (sums_on_gpus && hosts.hosts() < hosts.ranks() &&
                               gradient.on_device() && gradient.method->traits().name == "none");
}

bool ExchangePlan::is_summed_by_gpus(const PlannedGradient& gradient) const {
  return may_go_by_host(gradient) && hosts.is_nested() && hosts.is_even() && !gradient.owner &&
         gradient.is_compressed_on_device() && !needs_option_for_hosts(gradient.method->traits());
}

void ExchangePlan::choose_paths(bool gpus_add_up) {
  for (PlannedGradient& gradient : gradients) {
    if (!may_go_by_host(gradient)) continue;
    // A dense all-reduce in host memory adds up by host anyway.
    gradient.dense_by_host = gradient.owner ? is_summed_for_owner(gradient)
                                            : gpus_add_up && gradient.is_compressed_on_device();
    if (gradient.method->traits().name == "none")
      gradient.by_host = gradient.dense_by_host;
    else
      gradient.by_host = hosts.is_nested() && (!gradient.has_state || residuals_by_host ||
                                               (gpus_add_up && is_summed_by_gpus(gradient)));
    hosts_keep_state = hosts_keep_state || (gradient.by_host && gradient.has_state);
  }
  if (!hosts_keep_state) return;
  layout_hash = hosts.digest();
  // No entry of a checkpoint says whether its estimates are those of a rank or of a host.
  const auto has_estimates = [](const PlannedGradient& gradient) {
    return gradient.by_host && gradient.method->traits().sends_changes;
  };
  if (std::ranges::any_of(gradients, has_estimates)) layout_hash = runtime::mix(layout_hash, 1);
  hash = runtime::mix(hash, layout_hash);
  state_hash = runtime::mix(state_hash, layout_hash);
  // The slices say which rank of a host holds a residual, so the other side must have cut the same.
  const bool on_devices = std::ranges::all_of(gradients, &PlannedGradient::on_device);
  hash_in_other_memory =
      runtime::mix(hash_of_runs(*this, inputs_if_moved(*this, !on_devices), cuts), layout_hash);
}

std::uint64_t ExchangePlan::hash_with_keys(const std::vector<std::string>& keys) const {
  std::vector<scheduler::PlanInput> named = inputs;
  for (std::size_t g = 0; g < named.size(); ++g) named[g].key = keys[g];
  const std::uint64_t own = hash_of_runs(*this, named, cuts);
  return hosts_keep_state ? runtime::mix(own, layout_hash) : own;
}

std::size_t ExchangePlan::index_of(std::string_view key) const {
  const auto found = index.find(std::string(key));
  if (found != index.end()) return found->second;
  throw Error(Code::InvalidArgument,
              "no gradient is registered under the key '" + std::string(key) + "'");
}

const PlannedGradient& ExchangePlan::gradient(std::size_t number) const {
  if (number < gradients.size()) return gradients[number];
  throw Error(Code::InvalidArgument, "gradient index " + std::to_string(number) +
                                         " is outside 0.." + std::to_string(gradients.size() - 1));
}

}  // namespace tersum
