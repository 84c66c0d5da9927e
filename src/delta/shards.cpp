#include "src/delta/shards.hpp"

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>
#include <string>

#include "compressors/kernels/convert.hpp"
#include "tersum/error.hpp"

namespace tersum::delta {
namespace {

constexpr std::size_t kMostShardElements = std::size_t{1} << 44;

bool differs_after_cast(const std::byte* sent, const Shard& shard) {
  const auto* const values = reinterpret_cast<const float*>(shard.data);
  std::array<std::uint16_t, 4096> rounded{};
  for (std::size_t first = 0; first < shard.count; first += rounded.size()) {
    const std::size_t count = std::min(rounded.size(), shard.count - first);
    compressors::from_float(values + first, shard.sent_as, rounded.data(), count);
    if (std::memcmp(sent + 2 * first, rounded.data(), 2 * count) != 0) return true;
  }
  return false;
}

}  // namespace

std::size_t check_shards(std::span<const Shard> shards) {
  std::size_t bytes = 0;
  for (const Shard& shard : shards) {
    const auto refuse = [&](Code code, const std::string& what) {
      throw Error(code, "shard " + std::to_string(&shard - shards.data()) + " " + what);
    };
    const std::size_t size = element_bytes(shard.dtype);
    if (size == 0 || element_bytes(shard.sent_as) == 0)
      refuse(Code::InvalidArgument, "has an unknown dtype");
    if (shard.count > kMostShardElements) refuse(Code::InvalidArgument, "is beyond any memory");
    if (shard.count > 0 && shard.data == nullptr) refuse(Code::InvalidArgument, "is null");
    const bool is_cast = shard.sent_as != shard.dtype;
    const bool is_rounded = shard.sent_as == DType::Float16 || shard.sent_as == DType::BFloat16;
    if (is_cast && (shard.dtype != DType::Float32 || !is_rounded))
      refuse(Code::Unsupported, "is cast from " + std::string(to_string(shard.dtype)) + " to " +
                                    std::string(to_string(shard.sent_as)) +
                                    ". Tersum casts only fp32 to fp16 or bf16, so cast it first");
    if (is_cast && reinterpret_cast<std::uintptr_t>(shard.data) % size != 0)
      refuse(Code::InvalidArgument, "is not aligned to its elements");
    bytes += shard.sent_bytes();
  }
  return bytes;
}

bool differ_on_host(const std::byte* sent, std::span<const Shard> shards) {
  for (const Shard& shard : shards) {
    if (shard.count == 0) continue;
    if (shard.sent_as == shard.dtype ? std::memcmp(sent, shard.data, shard.sent_bytes()) != 0
                                     : differs_after_cast(sent, shard))
      return true;
    sent += shard.sent_bytes();
  }
  return false;
}

}  // namespace tersum::delta
