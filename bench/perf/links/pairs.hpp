// Which ranks measure the links between hosts, and which of them do so at the same time.
#pragma once

#include <cstddef>
#include <string>
#include <vector>

namespace tersum::perf {

/// A host as Tersum counts them, which may be an emulated one.
struct Host {
  std::string name;
  std::vector<int> ranks;
};

/// Returns the index in `hosts` of each rank's host.
std::vector<std::size_t> hosts_of_ranks(const std::vector<Host>& hosts);

struct Pair {
  int first = 0, second = 0;
};

/// Pairs the ranks of every two hosts, the first with the first and so on. Every rank takes part,
/// because each may have a network card of its own.
std::vector<Pair> pairs_of_all_hosts(const std::vector<Host>& hosts);

/// Pairs each rank with a rank of the host before its own, and with one of the host after it.
std::vector<Pair> pairs_of_neighbours(const std::vector<Host>& hosts);

/// Divides pairs into rounds of at most `most_at_once`, and returns their indices. Two ranks that
/// have the same entry in `owners` are never in different pairs of one round.
std::vector<std::vector<std::size_t>> rounds_of(const std::vector<Pair>& pairs,
                                                const std::vector<std::size_t>& owners,
                                                std::size_t most_at_once);

}  // namespace tersum::perf
