// The library's three ways to compress a collective: a call's option, an exchange, and `delta`.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>

#include "perf/compressed/tensors.hpp"
#include "perf/options.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf {

/// Holds the library's counters for one rank, since the call was set up.
struct SentBytes {
  std::uint64_t all = 0;
  std::uint64_t to_other_hosts = 0;
  /// What the same calls would have sent uncompressed: in fp32 if they reduce, else in their dtype.
  std::uint64_t dense = 0;
};

/// A compressed collective of one size, which works in place on a whole buffer.
class CompressedCall {
 public:
  /// All ranks call it. With `options.device`, the calls take GPU memory and go into `stream`.
  static std::unique_ptr<CompressedCall> make(const Communicator& communicator,
                                              const Options& options, const Layout& layout,
                                              Stream stream);
  virtual ~CompressedCall() = default;

  /// Makes one call, and waits for it.
  virtual void run(std::byte* data) = 0;
  virtual SentBytes sent() const = 0;
  /// Returns how many calls may travel uncompressed before the method has learnt what it needs.
  virtual std::uint64_t learning_calls() const { return 0; }
  /// Returns false for `delta` if its copies have not got their memory.
  virtual bool has_memory() const { return true; }
};

}  // namespace tersum::perf
