// What one rank of a DeltaGather remembers.
//
// A result has a part for each rank, its owner. The owner keeps a copy of its part, and so does its
// deputy on every other host (collectives/routes.hpp). So each host has the whole result once. The
// parts that one rank keeps are its share.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "compressors/wire/changes.hpp"
#include "src/base/log.hpp"
#include "src/collectives/routes.hpp"
#include "tersum/named_calls.hpp"

namespace tersum {

namespace delta {

class Site;
class Turns;

/// Another rank of this host, and the owners whose parts it holds, in the order of its share.
struct Neighbour {
  int rank;
  std::vector<int> owners;
};

}  // namespace delta

/// This rank's share of one key. The flags belong to the engine's thread.
struct DeltaCopies {
  /// The parts of DeltaMemory::held(), one after the other, in host or device memory.
  std::span<std::byte> parts;
  std::size_t part_bytes = 0, stride = 0;
  /// In a pinned share, the hash of each tile of the own part. They save reading that over PCIe.
  compressors::changes::Hash* hashes = nullptr;
  bool is_filled = false;  ///< by the last call, whose result was right on this rank
  bool is_shared = false;  ///< and all deputies of this rank have said that they keep its part
  bool is_suspect =
      false;  ///< A deputy has asked for a piece again, so the own part may be damaged.

  std::byte* part(std::size_t held) const noexcept { return parts.data() + held * stride; }
};

/// All ranks make the same calls in the same order, and have the same capacity. So they remember
/// the same keys; results do not depend on that. Any thread.
class DeltaMemory : public std::enable_shared_from_this<DeltaMemory> {
 public:
  /// `host_ids`: of the group's ranks. `capacity`: bytes of whole results.
  DeltaMemory(const std::vector<int>& host_ids, int rank, std::uint64_t capacity, DeltaPlace place,
              Logger logger);

  /// Takes memory of `site` for the keys that fit, and says if some do not. Call it once, first.
  void plan(std::shared_ptr<delta::Site> site, const std::vector<DeltaKey>& planned);

  /// Lowers the capacity, but not below what is taken. The caller knows that some keys do not fit.
  void limit(std::uint64_t bytes);

  /// Returns the copies of `key` for parts of so many bytes: new ones if it had another length, and
  /// null if they do not fit. It may block, so the engine's thread must not call it.
  std::shared_ptr<DeltaCopies> copies_of(const std::string& key, std::size_t part_bytes);

  /// The owners whose parts this rank keeps: itself, then those that it is the deputy of.
  const std::vector<int>& held() const noexcept { return held_; }
  /// The ranks on other hosts that keep this rank's part.
  const std::vector<int>& deputies() const noexcept { return deputies_; }
  const std::vector<delta::Neighbour>& neighbours() const noexcept { return neighbours_; }
  const runtime::Hosts& hosts() const noexcept { return hosts_; }
  DeltaPlace place() const noexcept { return place_; }
  delta::Site& site() const noexcept { return *site_; }
  delta::Turns& turns() const noexcept { return *turns_; }

  void note_mended(const std::string& key, int owner, std::size_t pieces);
  /// Counts weights that a CPU thread has coded, decoded, hashed or passed on inside its host.
  void count_cpu(std::size_t bytes) noexcept { cpu_bytes_ += bytes; }

  /// All but the bytes that were sent.
  DeltaStatistics statistics() const noexcept;

 private:
  struct Entry {
    std::size_t part_bytes;
    std::shared_ptr<DeltaCopies> copies;  ///< null if the memory was refused
  };

  std::shared_ptr<DeltaCopies> allocate(const std::string& key, std::size_t part_bytes);
  void say_once_that_it_is_full(const std::string& what);

  const runtime::Hosts hosts_;
  const int rank_;
  const std::size_t ranks_;
  std::atomic<std::uint64_t> capacity_;
  const DeltaPlace place_;
  const Logger logger_;
  std::vector<int> held_, deputies_;
  std::vector<delta::Neighbour> neighbours_;
  std::shared_ptr<delta::Site> site_;
  const std::shared_ptr<delta::Turns> turns_;
  std::atomic<std::uint64_t> remembered_{0}, mended_{0}, cpu_bytes_{0};

  std::mutex mutex_;  // of the rest
  std::unordered_map<std::string, Entry> copies_;
  bool is_silent_;  ///< about keys that do not fit
  bool was_refused_ = false;
};

}  // namespace tersum
