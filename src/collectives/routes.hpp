// Which way the elements of a collective take between ranks and hosts.
//
// A tensor is cut into runs, and each run has an owner. Values flow to the owner and are added on
// the way; results flow away from it. On every other host one rank stands in for the owner, its
// deputy. So a run crosses a host's link once each way, however many ranks the host has.
#pragma once

#include <cstddef>
#include <vector>

namespace tersum::runtime {

inline constexpr int kNobody = -1;

/// What one rank does for one run of elements.
struct Route {
  /// Of a sum.
  struct Term {
    int rank;
    bool is_sum;  ///< it sends the accumulators of its host, not elements
  };

  std::size_t count = 0;
  const std::byte* input = nullptr;  ///< this rank's values
  std::byte* output = nullptr;       ///< null: this rank does not keep the result
  int number = 0;                    ///< tells apart the routes between the same two ranks

  /// What this rank adds, its own values among them. Each list is added first, then their sums.
  std::vector<std::vector<Term>> terms = {};
  int sum_to = kNobody;  ///< gets that sum or, without terms, this rank's values

  int result_from = kNobody;  ///< nobody: the result is the sum made here, or the input
  int depth = 0;              ///< messages that the result takes to come here
  std::vector<int> result_to = {};
};

/// The ranks of a collective by host, as one of them sees it.
class Hosts {
 public:
  /// Ranks with equal `ids` share a host.
  Hosts(const std::vector<int>& ids, int rank);

  int count() const noexcept { return static_cast<int>(members_.size()); }
  bool together(int a, int b) const { return host_of(a) == host_of(b); }
  /// There are several hosts, and some have several ranks: deputies save bytes.
  bool nested() const noexcept { return count() > 1 && members_.size() < host_.size(); }

  /// Leads everybody's values to `owner`. The order of additions is the same for all owners: the
  /// ranks of each host, then the hosts. An accumulator is `widening` times as large as an element.
  void sum_at(int owner, std::size_t widening, Route& route) const;
  /// Leads the result from `owner` to all ranks, but for those on the host of `served`.
  void spread_from(int owner, Route& route, int served = kNobody) const;
  /// The same from host to host, so that each link has one sender and one receiver.
  void chain_from(int owner, Route& route) const;

 private:
  std::size_t host_of(int rank) const { return host_[static_cast<std::size_t>(rank)]; }
  int deputy(std::size_t host, int owner) const;

  int rank_;
  std::vector<std::vector<int>> members_;  ///< by host, in the order of their first ranks
  std::vector<std::size_t> host_, seat_;   ///< by rank; seat: its place, counted host by host
};

}  // namespace tersum::runtime
