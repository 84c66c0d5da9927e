#include "src/engine/signature.hpp"

namespace tersum::runtime {
namespace {

/// The detail of such a call is the digest of its compressor.
bool is_compressed(const Signature& call) noexcept {
  return (call.kind == CallKind::AllGather || call.kind == CallKind::PointToPoint) &&
         call.detail != 0 && call.step != kOfChanges;
}

}  // namespace

const char* to_string(CallKind kind) noexcept {
  switch (kind) {
    case CallKind::AllReduce:
      return "all_reduce";
    case CallKind::ReduceScatter:
      return "reduce_scatter";
    case CallKind::AllGather:
      return "all_gather";
    case CallKind::AllGatherV:
      return "all_gather_v";
    case CallKind::Broadcast:
      return "broadcast";
    case CallKind::Reduce:
      return "reduce";
    case CallKind::AllToAll:
      return "all_to_all";
    case CallKind::AllToAllV:
      return "all_to_all_v";
    case CallKind::PointToPoint:
      return "send/receive";
    case CallKind::Barrier:
      return "barrier";
    case CallKind::Split:
      return "split";
    case CallKind::ReduceScatterV:
      return "reduce_scatter_v";
    case CallKind::DeviceSetup:
      return "set-up of device collectives";
    case CallKind::ExchangeSlice:
      return "gradient exchange";
  }
  return "unknown call";
}

bool reduces(CallKind kind) noexcept {
  switch (kind) {
    case CallKind::AllReduce:
    case CallKind::ReduceScatter:
    case CallKind::ReduceScatterV:
    case CallKind::Reduce:
      return true;
    case CallKind::AllGather:
    case CallKind::AllGatherV:
    case CallKind::Broadcast:
    case CallKind::AllToAll:
    case CallKind::AllToAllV:
    case CallKind::PointToPoint:
    case CallKind::Barrier:
    case CallKind::Split:
    case CallKind::DeviceSetup:
    case CallKind::ExchangeSlice:
      return false;
  }
  return false;
}

std::array<std::uint64_t, 4> Signature::to_note() const noexcept {
  const auto root_bits = static_cast<std::uint32_t>(root);
  return {std::uint64_t{static_cast<std::uint8_t>(kind)} |
              std::uint64_t{static_cast<std::uint8_t>(dtype)} << 8 |
              std::uint64_t{static_cast<std::uint8_t>(op)} << 16 | std::uint64_t{root_bits} << 32,
          count, detail, step};
}

Signature Signature::from_note(const std::array<std::uint64_t, 4>& note) noexcept {
  return {static_cast<CallKind>(note[0] & 0xff),
          static_cast<DType>(note[0] >> 8 & 0xff),
          static_cast<ReduceOp>(note[0] >> 16 & 0xff),
          static_cast<std::int32_t>(static_cast<std::uint32_t>(note[0] >> 32)),
          note[1],
          note[2],
          note[3]};
}

std::uint64_t Signature::sum_compressor() const noexcept {
  return reduces(kind) ? step >> kCompressorShift : 0;
}

std::string Signature::describe() const {
  std::string text = to_string(kind);
  if (kind == CallKind::Barrier || kind == CallKind::Split) return text;
  text += " of " + std::to_string(count) + " " + std::string(tersum::to_string(dtype));
  if (reduces(kind)) text += ", " + std::string(tersum::to_string(op));
  if (is_compressed(*this)) text += ", compressed";
  if (root >= 0) text += ", root " + std::to_string(root);
  if (kind == CallKind::ExchangeSlice)
    text += ", step " + std::to_string(step);
  else if (step % (1U << kCompressorShift) == kDeviceMemory)
    text += ", in device memory";
  else if (step == kOfChanges)
    text += ", by its changes";
  return text;
}

std::string describe_difference(int rank_a, const Signature& a, int rank_b, const Signature& b,
                                std::string_view spec_a, std::string_view spec_b) {
  const bool specs_differ = a.sum_compressor() != b.sum_compressor();
  const auto view = [&](int rank, const Signature& call, std::string_view spec) {
    std::string text = "rank " + std::to_string(rank) + " called " + call.describe();
    if (!specs_differ || !reduces(call.kind)) return text;
    return text.append(", with the compressor \"")
        .append(call.sum_compressor() == 0 ? "none" : spec)
        .append("\"");
  };
  std::string text = view(rank_a, a, spec_a) + "; " + view(rank_b, b, spec_b);
  if (a.describe() == b.describe())
    text += a.kind == CallKind::ExchangeSlice ? " (the plans differ)"
            : a.step == kOfChanges            ? " (the keys differ)"
            : is_compressed(a) || specs_differ ? " (the compressors differ)"
                                              : " (scales or per-rank counts differ)";
  return text;
}

std::uint64_t mix(std::uint64_t seed, std::uint64_t value) noexcept {
  std::uint64_t h = seed ^ (value + 0x9e3779b97f4a7c15ull + (seed << 6) + (seed >> 2));
  h ^= h >> 33;
  h *= 0xff51afd7ed558ccdull;
  h ^= h >> 33;
  h *= 0xc4ceb9fe1a85ec53ull;
  return h ^ (h >> 33);
}

std::uint64_t digest_of(std::span<const std::size_t> counts) noexcept {
  std::uint64_t digest = 0;
  for (const std::size_t count : counts) digest = mix(digest, count);
  return digest;
}

}  // namespace tersum::runtime
