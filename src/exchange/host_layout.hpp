// Which ranks of an exchange share a host, and which of them holds which share of a slice.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

namespace tersum::runtime {

struct SliceJob;

/// The ranks of a group by host, as one of them sees it. Ranks are those of the group.
class HostLayout {
 public:
  /// Ranks with equal `ids` share a host.
  HostLayout(const std::vector<int>& ids, int rank);

  int rank() const noexcept { return rank_; }
  int ranks() const noexcept { return static_cast<int>(seats_.size()); }
  int hosts() const noexcept { return static_cast<int>(members_.size()); }
  /// There are several hosts, and some have several ranks: sums inside them save bytes.
  bool is_nested() const noexcept { return hosts() > 1 && hosts() < ranks(); }
  /// All hosts have equally many ranks.
  bool is_even() const noexcept { return smallest_ * members_.size() == seats_.size(); }
  /// By host, in the order of their first ranks.
  const std::vector<std::vector<int>>& members() const noexcept { return members_; }
  /// Of this rank's host, ascending.
  const std::vector<int>& local() const noexcept { return members_[host_]; }
  /// Equal on all ranks, and for equal layouts. Checkpoints of format 4 hold it.
  std::uint64_t digest() const noexcept { return digest_; }

  /// Slices whose numbers are equal modulo this have the same holders for their shares.
  std::size_t period() const noexcept;

  /// Cuts the parts of `job` into shares of whole blocks, and makes it go by host. Call it before
  /// skipped gradients are taken out: residuals must stay with their ranks.
  void cut(SliceJob& job) const;
  /// How many shares the job has. Some may be without parts.
  std::size_t shares(const SliceJob& job) const noexcept;
  /// The rank of each host that holds this share.
  std::vector<int> holders(const SliceJob& job, std::size_t share) const;
  /// The one of this rank's host.
  int local_holder(const SliceJob& job, std::size_t share) const noexcept {
    return holder(job, share, host_);
  }
  /// This rank's place among holders().
  int host() const noexcept { return static_cast<int>(host_); }

 private:
  int holder(const SliceJob& job, std::size_t share, std::size_t host) const noexcept;

  int rank_;
  std::vector<std::vector<int>> members_;
  std::vector<std::size_t> seats_;  // by rank: its place on its host
  std::size_t host_ = 0, smallest_ = 0;
  std::uint64_t digest_ = 1;
};

}  // namespace tersum::runtime
