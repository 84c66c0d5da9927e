// The hierarchical exchange: a host's link carries one compressed copy, however many ranks it has.
//
// A slice is cut into shares, and on each host one rank holds each share.
//   1. The holder adds its host's elements up, in fp32 and in rank order.
//   2. The holders of a share exchange these sums, as if each host were one rank.
//   3. Each holder hands the result to the other ranks of its host.
// A slice with an owner is one share, which the owner holds on its own host. It has no third step.
// A method with rounds gets whole gradients, so each of these has one holder on each host.
//
// For an average, each sum is divided by ranks / hosts. So residuals keep the size of a gradient,
// and all ranks weigh the same where hosts differ.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "src/exchange/host_layout.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {

/// A run of a slice's parts, and the rank of this host that holds it.
struct SliceShare {
  std::span<const SlicePart> parts;
  std::size_t at = 0;  ///< its first element in the slice
  std::size_t count = 0;
  int holder = 0;
};

/// The shares of a job that goes by host, as one rank sees them.
struct SliceShares {
  explicit SliceShares(const SliceJob& job);
  SliceShares(const SliceShares&) = delete;
  SliceShares& operator=(const SliceShares&) = delete;

  std::vector<SliceShare> all;
  const SliceShare* own = nullptr;  ///< null if this rank holds none
  std::vector<int> peers;           ///< the other ranks of this host, ascending
  float divisor = 1;                ///< of the host's sums
};

/// Steps 1 and 3 of one slice, for memory of one kind. Ranks are those of the whole group.
class InsideHost {
 public:
  virtual ~InsideHost() = default;

  /// Returns the host's sums of this rank's share, valid until free_sums() or spread(). If there is no other
  /// host, they become the share's results instead. Nobody reads the gradients afterwards.
  virtual Task<const float*> reduce() = 0;
  /// Nobody reads the sums any more, so their memory may serve the next slice.
  virtual void free_sums() = 0;
  /// The results of each share go from its holder to the other ranks.
  virtual Task<> spread() = 0;
  /// Step 2, for a job of job_between_hosts().
  virtual Task<> exchange(const SliceJob& between) = 0;

 protected:
  /// Hops that no exchange between hosts has. A step may take three.
  static constexpr std::uint64_t kReduceHop = std::uint64_t{1} << 33, kSpreadHop = kReduceHop + 3;

  /// Error Protocol unless `rank` has sent as many bytes as were expected.
  static void require_whole(std::size_t got, std::size_t expected, int rank);
};

/// For slices in host memory. `job` and `shares` outlive it.
std::unique_ptr<InsideHost> inside_host(Operation& op, const SliceJob& job,
                                        const SliceShares& shares);

/// Step 2 for this rank's share, whose `sums` are fp32 values.
SliceJob job_between_hosts(const SliceJob& job, const SliceShares& shares, const float* sums);

/// All three steps.
Task<> exchange_by_host(Operation& op, const SliceJob& job, const SliceShares& shares,
                        InsideHost& inside);

}  // namespace tersum::runtime
