// The settings of a GradientExchange, and what it reports.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "tersum/types.hpp"

namespace tersum {

/// Settings of one exchange. What is not set comes from the communicator's Config.
struct ExchangeOptions {
  std::optional<std::string> compressor;
  std::optional<std::string> compressor_rules;
  std::optional<std::size_t> compress_min_bytes;
  std::optional<std::size_t> bucket_bytes;
  std::optional<std::size_t> slice_bytes;
  std::optional<std::size_t> credit_bytes;
  std::optional<std::string> policy;
  std::optional<std::uint64_t> seed;
  std::optional<std::string> plan;
  /// In place of bucket_bytes: how many gradients each bucket has, from the last in the forward pass to
  /// the first. A bucket's gradients are of one type and compressor. tersum-plan --json knows good ones.
  std::vector<std::size_t> buckets = {};
  /// Average or Sum.
  ReduceOp op = ReduceOp::Average;
  /// Accepts gradients of integer dtypes, which are refused otherwise.
  bool allow_integers = false;
  /// Results are written where the gradients are, without a copy of their own. A gradient whose
  /// exchange fails then holds anything.
  bool in_place = false;
  /// The optimizer's momentum m, of v = m v + g. Compressors with error feedback take it over: see
  /// GradientExchange::momentum().
  double momentum = 0;
  /// False if its rounds are no training steps: tersum-status and the metrics then do not count them.
  bool counts_steps = true;
  /// With sparse compressors that send their own choice of elements, as topk and chunkedtopk do: an
  /// element is averaged over the ranks that have sent it, not over all. Needs Average.
  bool over_senders = false;
  /// The ranks of a host add their gradients up before they compress them, so a link carries one
  /// copy. With this they also do so for compressors with state or with rounds, unless these count
  /// ranks. The state is then the host's, so load() and take_over() are collective.
  bool residuals_by_host = false;
  /// From three hosts on, with quantisers that keep no state: the other hosts add a gradient up for
  /// its owner, and encode the sum again. The owner receives one payload, which has more noise.
  bool relay_sums = false;
  /// On a single host, the GPUs add up uncompressed gradients with owners. That takes GPU memory.
  bool sums_on_gpus = false;
  /// Compressors that would keep state give way to those of GradientExchange::drop_state().
  bool without_state = false;
};

/// Counters since the exchange was made.
struct ExchangeStatistics {
  std::uint64_t steps = 0;
  /// Bytes that this rank has sent.
  std::uint64_t sent_bytes = 0;
  /// Bytes that a dense fp32 all-reduce would have sent: 2 (n-1)/n times 4 bytes an element.
  std::uint64_t dense_bytes = 0;
  std::uint64_t slices = 0;
  /// Slices that started beyond the credit, because another rank had started them.
  std::uint64_t overdrawn_slices = 0;
  /// The part of sent_bytes that has gone to other hosts.
  std::uint64_t link_sent_bytes = 0;

  /// Adds each counter of `other`.
  ExchangeStatistics& operator+=(const ExchangeStatistics& other) noexcept;
};

/// One slice of the plan: what travels together.
struct SliceReport {
  /// Names of its gradients, comma-separated.
  std::string keys;
  int bucket = 0;
  /// The smallest position of its gradients. 0 is the most urgent.
  int priority = 0;
  /// Size before compression.
  std::size_t bytes = 0;
  /// Spec with all parameters. "none" also where a low-rank method has no matrix to compress.
  std::string compressor;
};

/// What an exchange could undo. See GradientExchange::mark().
struct ExchangeProgress {
  /// The steps that have begun since the mark.
  std::uint64_t unapplied = 0;
  /// The last step has all its gradients, and is not committed yet.
  bool is_open = false;
  /// GradientExchange::load_copy() is possible.
  bool has_copy = false;
  /// A step, a load or a rescaling has left something that the next plan takes over.
  bool was_used = false;

  /// Returns whether rollback() would return to the state at the mark.
  bool can_roll_back() const noexcept { return is_open && unapplied == 1; }
};

}  // namespace tersum
