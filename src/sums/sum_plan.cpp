#include <algorithm>
#include <numeric>

#include "src/base/config.hpp"
#include "src/exchange/sizes/device_sizes.hpp"
#include "src/sums/compressed_sum.hpp"

namespace tersum::runtime {
namespace {

/// Those of a gradient exchange with so many bytes.
SliceSizes sizes_of_sum(const Config& config, const HostLayout& hosts, std::size_t bytes,
                        bool on_device) {
  if (on_device)
    return device_slice_sizes({config.device_slice_bytes, config.device_credit_bytes},
                              hosts.hosts() == 1);
  const Config sizes =
      with_slice_sizes(config, hosts.is_nested() ? bytes / 4 : bytes, hosts.ranks());
  return {sizes.slice_bytes, sizes.credit_bytes};
}

/// Cuts `whole` evenly at multiples of the method's block, which changes no result.
std::vector<SumPlan::Slice> cut_evenly(const SumPlan::Slice& whole, std::size_t block,
                                       std::size_t most) {
  constexpr std::size_t kAlignment = 16;  // kernels are faster then
  constexpr std::size_t kMostSlices = std::size_t{1} << 16;
  if (whole.count == 0) return {};
  if (block == 0) return {whole};
  const std::size_t unit = std::lcm(block, kAlignment), units = (whole.count + unit - 1) / unit;
  const Partition cuts{
      units, static_cast<int>(std::min({units, (whole.count + most - 1) / most, kMostSlices}))};
  std::vector<SumPlan::Slice> slices;
  for (int i = 0; i < cuts.parts; ++i) {
    const std::size_t offset = cuts.offset(i) * unit;
    slices.push_back({whole.owner, whole.first + offset, offset,
                      std::min(cuts.size(i) * unit, whole.count - offset)});
  }
  return slices;
}

/// All hosts send a slice over the link of its owner's host. So owners take turns, host after host.
std::vector<SumPlan::Slice> in_turns(const std::vector<std::vector<SumPlan::Slice>>& by_owner,
                                     const HostLayout& hosts) {
  std::vector<std::size_t> owners;
  for (std::size_t seat = 0; owners.size() < by_owner.size(); ++seat)
    for (const std::vector<int>& host : hosts.members())
      if (seat < host.size()) owners.push_back(static_cast<std::size_t>(host[seat]));
  std::vector<SumPlan::Slice> slices;
  for (std::size_t turn = 0; !owners.empty(); ++turn) {
    std::erase_if(owners, [&](std::size_t owner) { return by_owner[owner].size() <= turn; });
    for (const std::size_t owner : owners) slices.push_back(by_owner[owner][turn]);
  }
  return slices;
}

}  // namespace

SumPlan::SumPlan(const Session& session, const Group& group, const CollectiveCall& call)
    : hosts(session.hosts_of(group), group.rank()),
      context{.seed = session.config().seed,
              .step = call.draw,
              .key = group.id(),
              .rank = static_cast<std::uint32_t>(group.world())},
      is_scaled(call.pre_scale != 1 || call.post_scale != 1) {
  const std::shared_ptr<const Compressor>& compressor = call.coding.compressor;
  pattern.dtype = is_scaled ? DType::Float32 : call.dtype;
  pattern.op = call.op;
  pattern.compressor = compressor;
  pattern.reducer = compressor->reducer() ? compressor->reducer() : compressor;
  pattern.lacks_parts = true;

  std::vector<std::size_t> counts = call.receive_counts;
  if (call.kind == CallKind::ReduceScatter)
    counts.assign(static_cast<std::size_t>(group.size()), call.count);
  const std::size_t element = element_bytes(call.dtype);
  const std::size_t all = counts.empty() ? call.count : std::reduce(counts.begin(), counts.end());
  const SliceSizes sizes = sizes_of_sum(session.config(), hosts, all * element, call.on_device);
  credit_bytes = sizes.credit_bytes;
  const std::size_t most = std::max<std::size_t>(1, sizes.slice_bytes / element);
  const std::size_t block = compressor->traits().block_count;
  if (counts.empty()) {
    slices = cut_evenly({.count = all}, block, most);
    return;
  }
  std::vector<std::vector<Slice>> by_owner;
  for (std::size_t owner = 0, first = 0; owner < counts.size(); first += counts[owner++])
    by_owner.push_back(cut_evenly({static_cast<int>(owner), first, 0, counts[owner]}, block, most));
  slices = in_turns(by_owner, hosts);
}

SliceJob SumPlan::job(std::uint32_t slice, const std::byte* input, std::byte* result) const {
  const Slice& planned = slices[slice];
  SliceJob made = pattern;
  made.owner = planned.owner;
  made.slice = slice;
  SlicePart& part = made.parts.emplace_back();
  part.offset = planned.offset;
  part.count = planned.count;
  part.result = result;
  part.context = context;
  part.context.key = mix(context.key, static_cast<std::uint32_t>(planned.owner));
  part.context.offset = planned.offset;
  if (hosts.is_nested()) hosts.cut(made);
  for (SlicePart& share : made.parts)
    if (input != nullptr)
      share.data = input + (share.offset - planned.offset) * element_bytes(made.dtype);
  return made;
}

}  // namespace tersum::runtime
