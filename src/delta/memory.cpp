#include "src/delta/memory.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "src/delta/site.hpp"

namespace tersum {
namespace {

std::string amount_of_memory(std::uint64_t bytes) {
  const auto size = static_cast<double>(bytes);
  const auto [unit, name] = size >= 1e9   ? std::pair(1e9, "GB")
                            : size >= 1e6 ? std::pair(1e6, "MB")
                                          : std::pair(1e3, "kB");
  return fmt::format("{:.1f} {}", size / unit, name);
}

}  // namespace

DeltaMemory::DeltaMemory(const std::vector<int>& host_ids, int rank, std::uint64_t capacity,
                         DeltaPlace place, Logger logger)
    : hosts_(host_ids, rank),
      rank_(rank),
      ranks_(host_ids.size()),
      capacity_(hosts_.count() > 1 ? capacity : 0),
      place_(place),
      logger_(std::move(logger)),
      turns_(std::make_shared<delta::Turns>()),
      is_silent_(rank != 0 || hosts_.count() == 1) {
  const auto ranks = static_cast<int>(ranks_);
  std::vector<runtime::Route> routes(ranks_);
  for (int owner = 0; runtime::Route& route : routes) hosts_.spread_from(owner++, route);
  const auto holder_of = [&](int owner) {
    const int from = routes[static_cast<std::size_t>(owner)].result_from;
    return owner != rank && hosts_.together(rank, from) ? from : rank;
  };
  const auto share_of = [&](int holder) {
    std::vector<int> owners;
    for (int distance = 0; distance < ranks; ++distance)
      if (const int owner = (holder + ranks - distance) % ranks; holder_of(owner) == holder)
        owners.push_back(owner);
    return owners;
  };
  held_ = share_of(rank);
  // Each rank begins with those behind it, so that none is everybody's first.
  for (int distance = 1; distance < ranks; ++distance)
    if (const int other = (rank + distance) % ranks; hosts_.together(rank, other))
      neighbours_.push_back({other, share_of(other)});
  for (const int to : routes[static_cast<std::size_t>(rank)].result_to)
    if (!hosts_.together(rank, to)) deputies_.push_back(to);
}

void DeltaMemory::plan(std::shared_ptr<delta::Site> site, const std::vector<DeltaKey>& planned) {
  site_ = std::move(site);
  const bool was_silent = std::exchange(is_silent_, true);
  std::uint64_t needed = 0, left_out = 0;
  for (const auto& [key, bytes] : planned) {
    needed += bytes;
    const auto copies = copies_of(key, (bytes + ranks_ - 1) / ranks_);
    // Pageable memory is taken when it is written. Now whoever asks next sees how much is free.
    if (copies && place_ == DeltaPlace::Host) std::ranges::fill(copies->parts, std::byte{0});
    if (!copies_.contains(key) && bytes > 0) ++left_out;
  }
  is_silent_ = was_silent;
  if (left_out == 0) return;
  say_once_that_it_is_full("a copy of the weights takes " + amount_of_memory(needed) + ", so " +
                           std::to_string(left_out) + " of " + std::to_string(planned.size()) +
                           " tensors are sent in full, in total " +
                           amount_of_memory(needed - remembered_));
}

void DeltaMemory::limit(std::uint64_t bytes) {
  const std::lock_guard lock(mutex_);
  capacity_ = std::clamp(bytes, remembered_.load(), capacity_.load());
  is_silent_ = true;
}

std::shared_ptr<DeltaCopies> DeltaMemory::copies_of(const std::string& key,
                                                    std::size_t part_bytes) {
  const std::lock_guard lock(mutex_);
  if (const auto known = copies_.find(key); known != copies_.end()) {
    if (known->second.part_bytes == part_bytes) return known->second.copies;
    if (known->second.copies) remembered_ -= known->second.part_bytes * ranks_;
    copies_.erase(known);
  }
  const std::uint64_t bytes = part_bytes * ranks_;
  if (bytes == 0) return nullptr;
  if (bytes > capacity_ - remembered_) {
    say_once_that_it_is_full(amount_of_memory(remembered_) + " are in use, so '" + key + "' with " +
                             amount_of_memory(bytes) + " is sent in full, and others may be too");
    return nullptr;
  }
  auto copies = allocate(key, part_bytes);
  copies_.emplace(key, Entry{part_bytes, copies});
  if (copies) remembered_ += bytes;
  return copies;
}

/// One rank may fail alone: its answers tell the owners to send whole pieces.
std::shared_ptr<DeltaCopies> DeltaMemory::allocate(const std::string& key, std::size_t part_bytes) {
  try {
    return site_->allocate(held_.size(), part_bytes);
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
    if (!std::exchange(was_refused_, true))
      logger_.warn("delta: this rank cannot allocate the weight cache for '" + key +
                   "', so this tensor and possibly others are sent in full. " +
                   error.status().message());
    return nullptr;
  }
}

void DeltaMemory::say_once_that_it_is_full(const std::string& what) {
  if (std::exchange(is_silent_, true)) return;
  const std::string remedy = place_ == DeltaPlace::Device
                                 ? "Keep the cache in pinned memory, free GPU memory,"
                                 : "Free host memory,";
  logger_.warn(
      "delta: a host has " + amount_of_memory(capacity_) + " for the weight cache; " + what + ". " +
      remedy +
      " or raise TERSUM_DELTA_BYTES: by default, the cache uses at most half of the free memory");
}

void DeltaMemory::note_mended(const std::string& key, int owner, std::size_t pieces) {
  mended_ += pieces;
  logger_.warn("delta: " + std::to_string(pieces) + " chunks of '" + key +
               "' failed their hash check and are resent in full. The weight cache of rank " +
               std::to_string(owner) + " or " + std::to_string(rank_) +
               " of the group was corrupted: check the memory of their hosts");
}

DeltaStatistics DeltaMemory::statistics() const noexcept {
  return {.capacity_bytes = capacity_,
          .remembered_bytes = remembered_,
          .mended_pieces = mended_,
          .cpu_bytes = cpu_bytes_};
}

}  // namespace tersum
