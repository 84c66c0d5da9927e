// Which way all-reduces take between tensors in host memory: by bytes and ranks, the same everywhere.
#pragma once

#include <cstddef>
#include <string>

namespace tersum::runtime {

enum class Algorithm {
  Auto,
  Direct,    ///< between all pairs, one-shot or two-shot by size: sums in rank order.
  OneShot,   ///< everything to everyone, who sums it all.
  TwoShot,   ///< scatter-reduce, then all-gather, in pieces.
  ByHost,    ///< the same, but each host adds its values first, and gets each result once.
  Ring,      ///< 2(n-1) steps between neighbours.
  Halving,   ///< recursive halving, then doubling (Rabenseifner).
  Doubling,  ///< recursive doubling of whole vectors.
};

/// Where several hosts have several ranks, larger all-reduces go by host.
inline constexpr std::size_t kByHostBytes = 4 << 10;

/// What the setting TERSUM_ALGORITHM says for so many bytes: a name, or names by size, as in
/// "64K:oneshot,twoshot": up to 64 KiB one-shot, beyond it two-shot. Error InvalidArgument.
Algorithm parse_algorithm(const std::string& setting, std::size_t bytes);

/// What is known to be fastest, from a table of measurements. `wanted` is Auto or Direct; anything
/// else stays. `nested`: there are several hosts, and some have several ranks.
Algorithm choose_algorithm(Algorithm wanted, int ranks, std::size_t bytes,
                           bool nested = false) noexcept;

/// The choices between `ranks` ranks, in the words of the setting.
std::string describe_algorithms(const std::string& setting, int ranks, bool nested = false);

}  // namespace tersum::runtime
