// C interface: what the library would decide and take.
#include <algorithm>
#include <cstring>
#include <map>
#include <span>
#include <string>
#include <vector>

#include "compressors/rounds/method.hpp"
#include "compressors/rules.hpp"
#include "src/api/c_api.hpp"
#include "src/delta/memory.hpp"
#include "src/delta/sizes.hpp"
#include "src/exchange/matrices.hpp"
#include "src/exchange/sizes/device_sizes.hpp"
#include "src/planner/current_exchange.hpp"
#include "src/session/join.hpp"

namespace tersum::c_api {
namespace {

std::span<const int> ranks_on_hosts_of(const tersum_load_t& load) {
  constexpr std::int64_t kMostRanks = 1 << 20;
  const std::span counts(&required(load.ranks_on_hosts, "load.ranks_on_hosts"), load.hosts);
  std::int64_t ranks = 0;
  for (const int count : counts) ranks += count;
  if (counts.empty() || std::ranges::min(counts) < 1 || ranks > kMostRanks)
    throw Error(Code::InvalidArgument,
                "a load needs one host or more, a rank or more on each, and at most " +
                    std::to_string(kMostRanks) + " ranks");
  return counts;
}

/// Returns the most parts that a rank keeps. The first rank of a host keeps no fewer than the rest.
std::size_t most_parts(const std::vector<int>& host_ids, std::span<const int> counts) {
  std::map<int, int> first_ranks;  // by the number of ranks on their hosts
  for (int rank = 0; const int count : counts) {
    first_ranks.emplace(count, rank);
    rank += count;
  }
  std::size_t most = 0;
  for (const auto& [count, rank] : first_ranks)
    most = std::max(most, DeltaMemory(host_ids, rank, 0, DeltaPlace::Host, Logger()).held().size());
  return most;
}

tersum_sizes_t sizes_of_load(const tersum_load_t& load) {
  const std::span<const int> counts = ranks_on_hosts_of(load);
  std::vector<int> host_ids;
  for (int host = 0; const int count : counts)
    host_ids.insert(host_ids.end(), static_cast<std::size_t>(count), host++);
  const runtime::DeviceLoad gradients{
      .ranks = host_ids.size(),
      .hosts = counts.size(),
      .fewest_on_host = static_cast<std::size_t>(std::ranges::min(counts)),
      .most_on_host = static_cast<std::size_t>(std::ranges::max(counts)),
      .elements = load.gradient_elements,
      .bytes = load.gradient_bytes,
      .longest_row = load.longest_row,
      .has_owners = load.has_owners != 0,
      .has_rules = load.has_rules != 0,
      .sizes = runtime::device_slice_sizes({load.slice_bytes, load.credit_bytes}, load.hosts == 1)};
  const auto compressor = make_compressor(load.compressor != nullptr ? load.compressor : "none");
  tersum_sizes_t sizes{};
  sizes.slice_bytes = gradients.sizes.slice_bytes;
  sizes.credit_bytes = gradients.sizes.credit_bytes;
  sizes.exchange_bytes = runtime::device_buffer_bytes(gradients, *compressor);
  sizes.state_bytes = runtime::device_state_bytes(*compressor, load.gradient_elements);
  if (load.weight_bytes == 0 || load.hosts == 1) return sizes;
  const delta::Sizes weights = delta::sizes_of(host_ids, load.slice_bytes);
  sizes.round_bytes = weights.round_bytes;
  sizes.delta_bytes = weights.gpu_bytes;
  if (gradients.most_on_host > 1) sizes.delta_bytes += 2 * runtime::kGpuPageBytes;
  sizes.share_bytes = load.weight_bytes / host_ids.size() * most_parts(host_ids, counts);
  return sizes;
}

}  // namespace
}  // namespace tersum::c_api

int tersum_host_id(int rank, const char** id) {
  return tersum::c_api::guarded([&] {
    auto& result = tersum::c_api::required(id, "id");
    tersum::Config config;  // Whoever connects reports the settings that are wrong.
    (void)tersum::apply_environment(tersum::read_settings_environment(), config);
    thread_local std::string text;
    text = tersum::host_id_of(config, rank);
    result = text.c_str();
  });
}

int tersum_row_length(const size_t* shape, size_t dimensions, uint64_t* length) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& result = required(length, "length");
    const std::span sizes(dimensions > 0 ? &required(shape, "shape") : nullptr, dimensions);
    result = tersum::row_length(sizes, tersum::compressors::element_count(sizes));
  });
}

int tersum_sizes_of(const tersum_load_t* load, tersum_sizes_t* sizes) {
  using namespace tersum::c_api;
  return guarded([&] {
    const auto& given = sized(required(load, "load"), "load");
    auto& result = sized(required(sizes, "sizes"), "sizes");
    result = sizes_of_load(given);
    result.size = sizeof(result);
  });
}

int tersum_rules_for_muon(const char* compressor, const char* rules, const char* const* keys,
                          size_t count, const char** added) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& result = required(added, "added");
    const tersum::compressors::CompressorRules given(&required(compressor, "compressor"),
                                                     &required(rules, "rules"), 0);
    std::vector<std::string> names;
    for (const char* key : std::span(&required(keys, "keys"), count))
      names.emplace_back(&required(key, "a key"));
    thread_local std::string text;
    text = given.rules_for_muon(names);
    result = text.c_str();
  });
}

int tersum_exchange_get_slices(const tersum_exchange_t* exchange, uint64_t* slice_bytes,
                               uint64_t* credit_bytes) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& slice = required(slice_bytes, "slice_bytes");
    auto& credit = required(credit_bytes, "credit_bytes");
    const auto state = required(exchange, "exchange").exchange.state()->now();
    slice = state->plan().cuts.slice_bytes;
    credit = state->plan().schedule.credit_bytes;
  });
}

int tersum_exchange_get_buckets(const tersum_exchange_t* exchange, int* buckets, size_t count) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    const std::span result(&required(buckets, "buckets"), count);
    const auto state = required(exchange, "exchange").exchange.state()->now();
    const tersum::ExchangePlan& plan = state->plan();
    if (count != plan.gradients.size())
      throw tersum::Error(tersum::Code::InvalidArgument,
                          "count is " + std::to_string(count) + ", but the exchange has " +
                              std::to_string(plan.gradients.size()) + " gradients");
    const bool waits_for_all = plan.schedule.policy == tersum::scheduler::Policy::Dear;
    std::ranges::transform(plan.gradients, result.begin(), [&](const auto& gradient) {
      return waits_for_all ? 0 : plan.slices[gradient.slices.front()].bucket;
    });
  });
}
