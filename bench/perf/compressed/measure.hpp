// Measures one size of a compressed collective: its time, its bytes on the wire, and its error.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

#include "perf/compressed/tensors.hpp"
#include "perf/options.hpp"
#include "perf/timing.hpp"

namespace tersum::perf {

/// Bytes are those of one timed call, as the library has counted them.
struct CompressedResult {
  Layout layout;
  /// If it is not empty, nothing was measured, and this says why.
  std::string left_out;
  Timing timing;
  double dense_us = 0;     ///< The median time of the plain collective, which the caller measures.
  double wire_bytes = 0;   ///< What a rank sends, on average over the ranks.
  double dense_bytes = 0;  ///< See SentBytes::dense.
  double ratio = 0;        ///< dense_bytes / wire_bytes, or 0 if nothing is sent.
  double link_bytes = 0;   ///< What a host sends to other hosts, on average over the hosts.
  double link_ratio = 0;   ///< The same ratio for these, if each host counts as one rank.
  /// ||result - exact|| / ||exact|| of the first compressed call.
  double relative_l2_error = 0;
  double max_abs_error = 0;
  std::int64_t wrong = 0;  ///< It is summed over the ranks.

  double gain() const { return dense_us / timing.median_us; }
};

/// Measures a buffer of `elements` in a job of `hosts` hosts. All ranks call it.
///
/// It leaves the size out if the method sends it uncompressed. Wrong are: elements that are not
/// finite, memory outside the result that has changed, and under `delta` any element that differs.
/// All elements are wrong if ranks hold different bits, or if a contractive method whose payloads
/// are all added up errs by more than it promises.
CompressedResult measure_compressed(Communicator& communicator, const Options& options, int hosts,
                                    std::size_t elements);

}  // namespace tersum::perf
