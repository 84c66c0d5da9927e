// Ranges for NVIDIA's profilers, in the NVTX domain "tersum".
#pragma once

#include <cstdint>
#include <string>

namespace tersum {

/// One range at a time. It may begin and end in different threads.
class NvtxRange {
 public:
  NvtxRange() = default;
  ~NvtxRange() { end(); }
  NvtxRange(const NvtxRange&) = delete;
  NvtxRange& operator=(const NvtxRange&) = delete;

  /// False without a profiler, and in builds that did not find NVTX's header.
  static bool is_recorded() noexcept;

  /// Ends the range before it.
  void begin(const std::string& name) noexcept;
  void end() noexcept;
  bool is_open() const noexcept { return is_open_; }

 private:
  std::uint64_t id_ = 0;
  bool is_open_ = false;
};

}  // namespace tersum
