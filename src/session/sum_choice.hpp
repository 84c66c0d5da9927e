// Which sums TERSUM_SUM_COMPRESSOR reaches, and the line that names it to those who lack it.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

#include "src/engine/group.hpp"
#include "tersum/types.hpp"

namespace tersum {

class Session;

/// Decides about the sums of a program that name no compressor. Any thread.
class SumChoice {
 public:
  /// Smaller sums are losses, metrics and statistics, and compressing them would save little.
  static constexpr std::size_t kLeastBytes = std::size_t{64} << 10;

  explicit SumChoice(const Session& session);

  /// Returns the spec for a reduction over `group` to which each rank gives `count` elements, or ""
  /// if it stays exact. `passes` is 2 for an all-reduce, and 1 for a reduce-scatter.
  std::string_view spec_for(const runtime::Group& group, std::size_t count, DType dtype,
                            ReduceOp op, int passes);

  /// If TERSUM_COMPRESSOR is set and such sums are most of what rank 0 has sent so far, it names
  /// TERSUM_SUM_COMPRESSOR, once in a process.
  void advise() const noexcept;

 private:
  const Session& session_;
  const std::string advice_;                             // empty: none is due
  std::atomic<std::uint64_t> calls_{0}, sent_bytes_{0};  // of large sums that stayed exact
};

}  // namespace tersum
