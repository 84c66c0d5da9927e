// The numbers by which payloads name their method.
#pragma once

#include <cstdint>

namespace tersum::compressors {

/// Wire ids, in every payload header. Never reused, never renumbered.
namespace wire_id {
inline constexpr std::uint16_t kNone = 1;
inline constexpr std::uint16_t kFloat16 = 2;
inline constexpr std::uint16_t kBFloat16 = 3;
inline constexpr std::uint16_t kTopK = 4;
inline constexpr std::uint16_t kRandomK = 5;
inline constexpr std::uint16_t kQInt = 6;
inline constexpr std::uint16_t kSign = 7;
inline constexpr std::uint16_t kNonzeros = 8;
inline constexpr std::uint16_t kFp8 = 9;
inline constexpr std::uint16_t kMxFp8 = 10;
inline constexpr std::uint16_t kMxFp4 = 11;
inline constexpr std::uint16_t kNvFp4 = 12;
inline constexpr std::uint16_t kQsgd = 13;
inline constexpr std::uint16_t kNatural = 14;
inline constexpr std::uint16_t kNuqsgd = 15;
inline constexpr std::uint16_t kOneBit = 16;
inline constexpr std::uint16_t kEcq = 17;
inline constexpr std::uint16_t kThreeLc = 18;
inline constexpr std::uint16_t kThreshold = 19;
inline constexpr std::uint16_t kDryden = 20;
inline constexpr std::uint16_t kWangni = 21;
inline constexpr std::uint16_t kAdaComp = 22;
inline constexpr std::uint16_t kSidco = 23;
inline constexpr std::uint16_t kGaussianK = 24;
inline constexpr std::uint16_t kRandomBlock = 25;
inline constexpr std::uint16_t kChunkedTopK = 26;
inline constexpr std::uint16_t kSbc = 27;
inline constexpr std::uint16_t kValues = 28;
inline constexpr std::uint16_t kHadamard = 29;
inline constexpr std::uint16_t kCountSketch = 30;
inline constexpr std::uint16_t kSketchMl = 31;
inline constexpr std::uint16_t kTwoBit = 32;
inline constexpr std::uint16_t kLean = 33;
// Methods with rounds:
inline constexpr std::uint16_t kPowerSgd = 64;
inline constexpr std::uint16_t kAcpSgd = 65;
inline constexpr std::uint16_t kTernGrad = 66;
inline constexpr std::uint16_t kSignSgd = 67;
inline constexpr std::uint16_t kCltK = 68;
inline constexpr std::uint16_t kGTopK = 69;
inline constexpr std::uint16_t kDgc = 70;
inline constexpr std::uint16_t kOkTopK = 71;
inline constexpr std::uint16_t kIntSgd = 72;
inline constexpr std::uint16_t kThc = 73;
inline constexpr std::uint16_t kAtomo = 74;
inline constexpr std::uint16_t kGradiVeq = 75;
inline constexpr std::uint16_t kDemo = 76;
inline constexpr std::uint16_t kFirstOutOfTree = 0x8000;
}  // namespace wire_id

}  // namespace tersum::compressors
