// What a rank believes it is doing: travels with every message, and is compared with what the
// receiver is doing.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include "tersum/types.hpp"

namespace tersum::runtime {

enum class CallKind : std::uint8_t {
  AllReduce = 1,
  ReduceScatter,
  AllGather,
  AllGatherV,
  Broadcast,
  Reduce,
  AllToAll,
  AllToAllV,
  PointToPoint,
  Barrier,
  Split,
  ReduceScatterV,
  ExchangeSlice,
  DeviceSetup,
};
const char* to_string(CallKind kind) noexcept;
/// True for calls that have an operator.
bool reduces(CallKind kind) noexcept;

/// Signature::step of a collective on tensors in device memory.
inline constexpr std::uint64_t kDeviceMemory = 1;
/// That of an all-gather that sends changes. Its detail is the digest of its key.
inline constexpr std::uint64_t kOfChanges = 2;
/// That of a compressed sum has the digest of its compressor from this bit on.
inline constexpr int kCompressorShift = 8;

/// The parts of a call that must agree on all ranks of its group.
struct Signature {
  CallKind kind = CallKind::Barrier;
  DType dtype = DType::UInt8;
  ReduceOp op = ReduceOp::Sum;
  std::int32_t root = -1;
  std::uint64_t count = 0;
  std::uint64_t detail = 0;  ///< hash of what is longer: per-rank counts, scales, the plan
  std::uint64_t step = 0;    ///< exchanges: the training step; collectives: one of the above, or 0

  friend bool operator==(const Signature&, const Signature&) = default;

  /// As the note of an envelope, and back. Unknown bytes give a signature that equals no real one.
  std::array<std::uint64_t, 4> to_note() const noexcept;
  static Signature from_note(const std::array<std::uint64_t, 4>& note) noexcept;

  /// Of a compressed sum, a digest of its compressor. Otherwise 0.
  std::uint64_t sum_compressor() const noexcept;

  /// "all_reduce of 1024 fp32, sum".
  std::string describe() const;
};

/// Both views: "rank 0 called all_reduce of 10 fp32, sum; rank 2 called barrier". The specs are
/// those of compressed sums.
std::string describe_difference(int rank_a, const Signature& a, int rank_b, const Signature& b,
                                std::string_view spec_a = {}, std::string_view spec_b = {});

/// 64-bit mixing of values into `seed`, for Signature::detail.
std::uint64_t mix(std::uint64_t seed, std::uint64_t value) noexcept;
/// Of counts of elements by rank, for Signature::detail.
std::uint64_t digest_of(std::span<const std::size_t> counts) noexcept;

}  // namespace tersum::runtime
