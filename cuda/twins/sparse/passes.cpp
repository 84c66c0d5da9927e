#include "cuda/twins/sparse/passes.hpp"

#include <algorithm>
#include <bit>
#include <limits>
#include <utility>

#include "cuda/twins/room.hpp"

namespace tersum::gpu::twins {
namespace {

using compressors::Element;
using compressors::kTerms;
using compressors::PassLimits;

/// Host memory beside the elements', for sums and sizes.
constexpr std::size_t kSpareWords = 64;

std::size_t near_size_for(std::size_t count, const PassLimits& limits) {
  return std::min(limits.elements, count / 32 + 64);
}

std::size_t run_sums_for(std::size_t count) {
  return groups_of(count, compressors::kTallyRun) * kTerms;
}

std::uint32_t value_bits(const Element& one) {
  return std::bit_cast<std::uint32_t>(one.value);
}

}  // namespace

RoomSize SparsePasses::room(std::size_t count, const PassLimits& limits) {
  if (count > std::numeric_limits<std::uint32_t>::max())
    throw Error(Code::Unsupported,
                "a sparse method takes no more than 2^32 - 1 elements; cut the gradient into "
                "smaller ones");
  const std::size_t host = aligned((2 * limits.elements + kSpareWords) * sizeof(std::uint32_t));
  if (count == 0) return {0, host};
  const auto words = [](std::size_t size) { return aligned(size * sizeof(std::uint32_t)); };
  return {aligned(sizeof(sparse::Cut)) + aligned(sparse::Workspace::scan_bytes(count)) +
              words(limits.bins) + 2 * words(near_size_for(count, limits)) + words(1) +
              words(run_sums_for(count)),
          host};
}

SparsePasses::SparsePasses(tersum::Stream stream, std::size_t count, const PassLimits& limits,
                           std::span<std::byte>& device_room, std::span<std::byte>& host_room)
    : stream_(stream), near_size_(near_size_for(count, limits)) {
  const std::size_t words = 2 * limits.elements + kSpareWords;
  words_ = {take<std::uint32_t>(host_room, words), words};
  if (count == 0) return;
  const std::size_t scan = sparse::Workspace::scan_bytes(count);
  workspace_ = {take<sparse::Cut>(device_room, 1),
                {take<std::byte>(device_room, scan), scan},
                take<float>(device_room, limits.bins)};
  near_ = {take<std::uint32_t>(device_room, near_size_), take<float>(device_room, near_size_)};
  size_ = take<std::uint32_t>(device_room, 1);
  runs_ = take<float>(device_room, run_sums_for(count));
}

template <class T>
T* SparsePasses::on_host(std::size_t count) {
  constexpr std::size_t kWords = groups_of(sizeof(T), sizeof(std::uint32_t));
  const std::size_t first = groups_of(used_, kWords) * kWords;
  if (first + count * kWords > words_.size())
    throw Error(Code::Internal, "a sparse method moves more elements than it has asked room for");
  used_ = first + count * kWords;
  return reinterpret_cast<T*>(words_.data() + first);
}

bool SparsePasses::are_pending() {
  is_waiting_ = !is_waiting_;
  if (is_waiting_) return true;
  for (const auto& hand_out : std::exchange(after_wait_, {})) hand_out();
  used_ = 0;
  return false;
}

void SparsePasses::tally(std::span<const float> x, compressors::Terms terms, float threshold,
                         compressors::Tally& sums) {
  double* const found = on_host<double>(kTerms);
  std::fill_n(found, kTerms, 0.0);
  if (!x.empty()) sparse::tally(stream_, x, terms, threshold, runs_, found);
  after_wait_.emplace_back([found, &sums] { std::copy_n(found, kTerms, sums.sums.begin()); });
}

template <class Rule>
void SparsePasses::choose_up_to(std::size_t most, std::span<const float> x, const Rule& rule,
                                Entries& chosen) {
  chosen.clear();
  most = std::min(most, x.size());
  if (most == 0) return;
  const sparse::Chosen list{near_,
                            {on_host<std::uint32_t>(most), on_host<float>(most)},
                            static_cast<std::uint32_t>(std::min(most, near_size_)),
                            static_cast<std::uint32_t>(most),
                            size_,
                            on_host<std::uint32_t>(1)};
  near_copy_.clear();
  sparse::choose(stream_, x, rule, workspace_, list);
  after_wait_.emplace_back([this, list, &chosen] {
    chosen.resize(*list.host_size);
    for (std::size_t j = 0; j < chosen.size(); ++j)
      chosen[j] = {list.host.positions[j], list.host.values[j]};
    near_copy_ = chosen.size() <= list.near_size ? chosen : Entries();
  });
}

void SparsePasses::choose(std::span<const float> x, const compressors::ByRank& rule,
                          Entries& chosen) {
  choose_up_to(rule.k, x, rule, chosen);
}

void SparsePasses::choose(std::span<const float> x, const compressors::ByThreshold& rule,
                          Entries& chosen) {
  choose_up_to(rule.most, x, rule, chosen);
}

void SparsePasses::choose(std::span<const float> x, const compressors::ByChance& rule,
                          Entries& chosen) {
  choose_up_to(rule.most, x, rule, chosen);
}

void SparsePasses::choose(std::span<const float> x, const compressors::ByBins& rule,
                          Entries& chosen) {
  compressors::ByBins own = rule;
  own.tops = on_host<double>(1);
  *own.tops = 0;
  choose_up_to(x.size(), x, own, chosen);
  after_wait_.emplace_back([found = own.tops, tops = rule.tops] { *tops = *found; });
}

void SparsePasses::pick(std::span<const float> x, Entries& entries) {
  const sparse::List list{on_host<std::uint32_t>(entries.size()), on_host<float>(entries.size())};
  std::ranges::transform(entries, list.positions, &Element::position);
  sparse::pick(stream_, x.data(), list, entries.size());
  after_wait_.emplace_back([list, &entries] {
    for (std::size_t j = 0; j < entries.size(); ++j) entries[j].value = list.values[j];
  });
}

/// What the device has from the last choice stays there, and one or two common values need no list.
void SparsePasses::put(std::span<const Element> entries,
                       const compressors::Destination& destination) {
  if (entries.empty() || destination.values == nullptr) return;
  const auto are_near = [&](auto part) {
    return std::ranges::equal(entries, near_copy_, {}, part, part);
  };
  const auto end_of_run = [&](auto first) {
    return std::find_if(first, entries.end(),
                        [&](const Element& one) { return value_bits(one) != value_bits(*first); });
  };
  const auto second = end_of_run(entries.begin());
  sparse::Source source{near_, entries.size(), static_cast<std::size_t>(second - entries.begin()),
                        entries.front().value, entries.back().value};
  if (!are_near(&Element::position)) {
    source.list.positions = on_host<std::uint32_t>(entries.size());
    std::ranges::transform(entries, source.list.positions, &Element::position);
  }
  if (end_of_run(second) == entries.end()) {
    source.list.values = nullptr;
  } else if (!are_near(&value_bits)) {
    source.list.values = on_host<float>(entries.size());
    std::ranges::transform(entries, source.list.values, &Element::value);
  }
  sparse::put(stream_, source, destination);
}

void SparsePasses::clear(std::span<float> x) {
  fill(stream_, x.data(), x.size(), 0);
}

void SparsePasses::zero_nonfinite(std::span<float> x) {
  twins::zero_nonfinite(stream_, x.data(), x.size());
}

void SparsePasses::accumulate(std::span<const float> gradient, float scale, float momentum,
                              const compressors::MomentumArrays& arrays) {
  sparse::accumulate(stream_, gradient, scale, momentum, arrays);
}

}  // namespace tersum::gpu::twins
