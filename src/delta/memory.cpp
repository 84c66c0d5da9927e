#include "src/delta/memory.hpp"

#include <algorithm>
#include <array>
#include <cstdio>
#include <utility>

#include "compressors/state/huge_pages.hpp"

namespace tersum {
namespace {

using CopyPages = compressors::HugePages<std::byte>;

std::string amount_of_memory(std::uint64_t bytes) {
  const auto size = static_cast<double>(bytes);
  const auto [unit, name] = size >= 1e9   ? std::pair(1e9, "GB")
                            : size >= 1e6 ? std::pair(1e6, "MB")
                                          : std::pair(1e3, "kB");
  std::array<char, 32> text{};
  (void)std::snprintf(text.data(), text.size(), "%.1f %s", size / unit, name);
  return text.data();
}

}  // namespace

DeltaCopies::DeltaCopies(std::size_t count, std::size_t bytes)
    : parts(CopyPages().allocate(count * bytes), count * bytes), part_bytes(bytes) {}

DeltaCopies::~DeltaCopies() {
  CopyPages().deallocate(parts.data(), parts.size());
}

DeltaMemory::DeltaMemory(const std::vector<int>& host_ids, int rank, std::uint64_t capacity,
                         Logger logger)
    : hosts_(host_ids, rank),
      rank_(rank),
      capacity_(hosts_.count() > 1 ? capacity : 0),
      logger_(std::move(logger)),
      routes_(host_ids.size()),
      held_{rank},
      is_silent_(rank != 0 || hosts_.count() == 1) {
  const auto ranks = static_cast<int>(host_ids.size());
  for (int distance = 0; distance < ranks; ++distance) {
    const int owner = (rank + ranks - distance) % ranks;
    runtime::Route& route = routes_[static_cast<std::size_t>(owner)];
    hosts_.spread_from(owner, route);
    if (route.result_from == owner && !hosts_.together(rank, owner)) held_.push_back(owner);
  }
}

void DeltaMemory::plan(const std::vector<DeltaKey>& planned) {
  const bool was_silent = std::exchange(is_silent_, true);
  std::uint64_t needed = 0, left_out = 0;
  for (const auto& [key, bytes] : planned) {
    needed += bytes;
    const auto copies = copies_of(key, (bytes + routes_.size() - 1) / routes_.size());
    // Now, so that whoever asks next sees how much is free.
    if (copies) std::ranges::fill(copies->parts, std::byte{0});
    if (!copies && bytes > 0) ++left_out;
  }
  is_silent_ = was_silent;
  if (left_out == 0) return;
  say_once_that_it_is_full("a copy of the weights takes " + amount_of_memory(needed) + ", so " +
                           std::to_string(left_out) + " of " + std::to_string(planned.size()) +
                           " tensors travel whole, with " + amount_of_memory(needed - remembered_));
}

std::shared_ptr<DeltaCopies> DeltaMemory::copies_of(const std::string& key,
                                                    std::size_t part_bytes) {
  if (const auto known = copies_.find(key); known != copies_.end()) {
    if (known->second->part_bytes == part_bytes) return known->second;
    remembered_ -= known->second->part_bytes * routes_.size();
    copies_.erase(known);
  }
  const std::uint64_t bytes = part_bytes * routes_.size();
  if (bytes == 0) return nullptr;
  if (bytes > capacity_ - remembered_) {
    say_once_that_it_is_full(amount_of_memory(remembered_) + " are taken, so '" + key + "' with " +
                             amount_of_memory(bytes) + " travels whole, as others may");
    return nullptr;
  }
  auto copies = std::make_shared<DeltaCopies>(held_.size(), part_bytes);
  copies_.emplace(key, copies);
  remembered_ += bytes;
  return copies;
}

void DeltaMemory::say_once_that_it_is_full(const std::string& what) {
  if (std::exchange(is_silent_, true)) return;
  logger_.warn("delta: a host has " + amount_of_memory(capacity_) + " for copies; " + what +
               ". Free host memory, or raise TERSUM_DELTA_BYTES: without it, copies take half of "
               "what is free");
}

void DeltaMemory::note_mended(const std::string& key, int owner, std::size_t pieces) {
  mended_ += pieces;
  logger_.warn("delta: " + std::to_string(pieces) + " pieces of '" + key +
               "' failed their hash, and come again whole. The copy of rank " +
               std::to_string(owner) + " or " + std::to_string(rank_) +
               " of the group was damaged: check the memory of their hosts");
}

DeltaStatistics DeltaMemory::statistics() const noexcept {
  return {.capacity_bytes = capacity_, .remembered_bytes = remembered_, .mended_pieces = mended_};
}

}  // namespace tersum
