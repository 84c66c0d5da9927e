// Some elements of a gradient, and how they travel.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "compressors/rounds/method.hpp"
#include "compressors/selection/sparse_coder.hpp"

namespace tersum::compressors {

/// Base of the methods whose ranks exchange entries, by ascending position. It runs them on a CPU.
class EntriesMethod : public RoundsMethod, public SparseRounds {
 public:
  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const final;
  Rounds exchange(Contribution part) const final;

 protected:
  using RoundsMethod::RoundsMethod;

  /// Where the elements go that have arrived: see Contribution::take_off().
  static Destination taken_off(const Contribution& part) {
    return {part.rest.empty() ? nullptr : part.rest.data(), Destination::kSubtract,
            part.velocity.empty() ? nullptr : part.velocity.data()};
  }
  /// The sum is these entries, and 0 elsewhere.
  static void set_sum(Passes& passes, const Contribution& part, const Entries& entries) {
    passes.clear(part.sum);
    passes.put(entries, {part.sum.data(), Destination::kSet});
  }
};

/// The `kept` entries of largest magnitude, as topk chooses them; `rest` gets the others.
Entries largest(const Entries& entries, std::size_t kept, Entries& rest);
/// Sums where both have an index.
Entries merge(const Entries& a, const Entries& b);

/// As bytes: how many (uint64), their values (fp32), their indices (Elias-Fano). `count`: elements of
/// the gradient.
std::vector<std::byte> pack(const Entries& entries, std::size_t count);
std::size_t packed_bytes(std::size_t kept, std::size_t count);
/// However many of `count` there are: the indices never take more than 2 bits for each element.
constexpr std::size_t most_packed_bytes(std::size_t count) {
  return 16 + count * sizeof(float) + count / 4;
}
/// Error Protocol if they are no entries of `count` elements.
Entries unpack(std::span<const std::byte> bytes, std::size_t count, const CompressorTraits& traits);

/// Everybody's entries are summed: these go to everybody, in one round; or all elements are summed,
/// if that is fewer bytes. All ranks must have as many entries.
Rounds sum_entries(Passes& passes, Contribution part, Entries own, const CompressorTraits& traits);
/// The most elements that it puts, if each rank has up to `kept`.
std::size_t most_summed(std::size_t kept, std::size_t count, int ranks);

}  // namespace tersum::compressors
