// Weights before and after a step of training, for the tests and the benchmark of their changes.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <random>
#include <vector>

namespace tersum::gpu::test {

/// Two versions of the same weights.
struct Update {
  std::vector<std::byte> before, now;
};

/// Returns `bytes` of weights of about 0.02 that move by about `size`, in bf16 or else in fp32.
inline Update update_of(std::size_t bytes, float size, bool is_bf16 = true, unsigned seed = 1) {
  const std::size_t each = is_bf16 ? 2 : 4;
  const auto store = [&](float weight, std::byte* to) {
    auto bits = std::bit_cast<std::uint32_t>(weight);
    if (is_bf16) bits = (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
    std::memcpy(to, &bits, each);
  };
  std::mt19937 random(seed);
  std::normal_distribution<float> normal;
  Update update{std::vector<std::byte>(bytes + each), std::vector<std::byte>(bytes + each)};
  for (std::size_t at = 0; at < bytes; at += each) {
    const float weight = 0.02f * normal(random);
    store(weight, &update.before[at]);
    store(weight + size * normal(random), &update.now[at]);
  }
  update.before.resize(bytes);
  update.now.resize(bytes);
  return update;
}

}  // namespace tersum::gpu::test
