// What one rank of a DeltaGather remembers.
//
// A result has a part for each rank, its owner. The owner keeps a copy of its part, and so does its
// deputy on every other host (collectives/routes.hpp). So each host has the whole result once.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "src/base/log.hpp"
#include "src/collectives/routes.hpp"
#include "src/engine/external_event.hpp"
#include "tersum/named_calls.hpp"

namespace tersum {

/// This rank's copies for one key.
class DeltaCopies {
 public:
  /// Of `count` parts of `bytes` each. Their pages are taken when they are first written.
  DeltaCopies(std::size_t count, std::size_t bytes);
  ~DeltaCopies();
  DeltaCopies(const DeltaCopies&) = delete;
  DeltaCopies& operator=(const DeltaCopies&) = delete;

  /// Those of DeltaMemory::held(), one after the other.
  const std::span<std::byte> parts;
  const std::size_t part_bytes;
  bool is_filled = false;  ///< by the last call, which has succeeded
  bool is_shared = false;  ///< and all deputies of this rank have said that they keep its part
  std::shared_ptr<runtime::ExternalEvent> last_call;  ///< happens when that has ended
};

/// All ranks make the same calls in the same order, and have the same capacity. So they remember
/// the same keys; results do not depend on that. It belongs to the engine's thread once it is made.
class DeltaMemory {
 public:
  /// `host_ids`: of the group's ranks. `capacity`: bytes of whole results.
  DeltaMemory(const std::vector<int>& host_ids, int rank, std::uint64_t capacity, Logger logger);

  /// Takes memory for those that fit, and says if some do not.
  void plan(const std::vector<DeltaKey>& planned);

  /// Those of `key` for parts of so many bytes: new ones if it had another length. Null if they do
  /// not fit.
  std::shared_ptr<DeltaCopies> copies_of(const std::string& key, std::size_t part_bytes);

  /// The owners whose parts this rank keeps: itself, then those that it is the deputy of.
  const std::vector<int>& held() const noexcept { return held_; }
  /// How the part of `owner` comes to this rank, and to whom it goes on.
  const runtime::Route& route(int owner) const { return routes_[static_cast<std::size_t>(owner)]; }
  const runtime::Hosts& hosts() const noexcept { return hosts_; }

  void note_mended(const std::string& key, int owner, std::size_t pieces);

  /// All but the bytes that were sent. Any thread.
  DeltaStatistics statistics() const noexcept;

 private:
  void say_once_that_it_is_full(const std::string& what);

  const runtime::Hosts hosts_;
  const int rank_;
  const std::uint64_t capacity_;
  const Logger logger_;
  std::vector<runtime::Route> routes_;
  std::vector<int> held_;
  std::unordered_map<std::string, std::shared_ptr<DeltaCopies>> copies_;
  std::atomic<std::uint64_t> remembered_{0}, mended_{0};
  bool is_silent_;  ///< about keys that do not fit
};

}  // namespace tersum
