// The tensors that a framework casts and lays end to end as its part of an all-gather.
#pragma once

#include <cstddef>
#include <span>

#include "tersum/types.hpp"

namespace tersum::delta {

/// One contiguous tensor. It is sent as it is, or rounded to nearest from fp32 to fp16 or bf16.
struct Shard {
  const std::byte* data = nullptr;
  std::size_t count = 0;
  DType dtype = DType::UInt8, sent_as = DType::UInt8;

  std::size_t sent_bytes() const noexcept { return count * element_bytes(sent_as); }
};

/// Returns the bytes that are sent of all shards. Error InvalidArgument if one of them is no tensor,
/// and Unsupported for another cast.
std::size_t check_shards(std::span<const Shard> shards);

/// Returns whether `sent` has other bits than the shards would give it now. All lie in host memory.
/// A NaN that is cast may count as another one.
bool differ_on_host(const std::byte* sent, std::span<const Shard> shards);

}  // namespace tersum::delta
