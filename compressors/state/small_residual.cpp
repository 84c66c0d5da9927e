#include "compressors/state/small_residual.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/payload.hpp"
#include "compressors/wire/philox.hpp"

namespace tersum::compressors {
namespace {

constexpr std::size_t kWords = SmallResidual::kBlock / sizeof(float) + 1;

constexpr std::size_t block_of(std::size_t element) {
  return element / SmallResidual::kBlock;
}
constexpr std::size_t blocks_up_to(std::size_t element) {
  return block_of(element + SmallResidual::kBlock - 1);
}

/// The smallest power of two, as its exponent in a float, of which numbers with such magnitude bits
/// are at most 127 times as large.
std::uint32_t exponent_for(std::uint32_t largest) {
  return std::max<std::uint32_t>(7, (largest + 0x1ffffu) >> 23) - 6;
}
float power(std::uint32_t exponent) {
  return std::bit_cast<float>(exponent << 23);
}

}  // namespace

SmallResidual::SmallResidual(std::size_t count, std::unique_ptr<CompressorState> inner)
    : count_(count), codes_(1, blocks_up_to(count) * kWords, std::move(inner)) {}

void SmallResidual::read(std::size_t offset, std::span<float> values) const {
  for (std::size_t done = 0; done < values.size();) {
    const std::size_t element = offset + done, inside = element % kBlock;
    const std::size_t take = std::min(kBlock - inside, values.size() - done);
    std::array<std::int8_t, kWords * sizeof(float)> block;
    std::memcpy(block.data(), codes_.current(0, block_of(element) * kWords), block.size());
    kernels::dequantise(block.data() + inside, power(static_cast<std::uint8_t>(block[kBlock])), 1,
                        values.data() + done, take);
    done += take;
  }
}

void SmallResidual::write(std::size_t offset, std::span<const float> values,
                          const SliceContext& context) {
  const DrawStream stream = draw_stream(context, Purpose::Residual);
  std::array<std::uint16_t, kChunk> draws;
  for (std::size_t done = 0; done < values.size(); done += kBlock) {
    if (done % kChunk == 0) draw_16(stream, offset + done, draws);
    const std::size_t take = std::min(kBlock, values.size() - done);
    const std::uint32_t exponent = exponent_for(kernels::max_magnitude(values.data() + done, take));
    std::array<std::int8_t, kWords * sizeof(float)> block{};
    kernels::quantise(values.data() + done, power(exponent), 1, draws.data() + done % kChunk,
                      block.data(), take);
    block[kBlock] = static_cast<std::int8_t>(exponent);
    std::memcpy(codes_.next(0, block_of(offset + done) * kWords), block.data(), block.size());
  }
}

void SmallResidual::clear(std::size_t element) noexcept {
  auto* const codes = reinterpret_cast<std::byte*>(codes_.next(0, block_of(element) * kWords));
  codes[element % kBlock] = std::byte{0};
}

void SmallResidual::mark_written(std::size_t offset, std::size_t count) {
  const std::size_t first = block_of(offset);
  codes_.mark_written(first * kWords, (blocks_up_to(offset + count) - first) * kWords);
}

std::vector<std::byte> SmallResidual::save() const {
  SavedBuffers saved(1, count_);
  read(0, saved.array(0));
  std::vector<std::byte> bytes = std::move(saved).bytes();
  if (inner() != nullptr) {
    const auto more = inner()->save();
    bytes.insert(bytes.end(), more.begin(), more.end());
  }
  return bytes;
}

void SmallResidual::load(std::span<const std::byte> bytes) {
  const std::size_t own = SavedBuffers(1, count_).bytes().size();
  StepBuffers loaded(1, count_, nullptr);
  loaded.load(bytes.first(inner() == nullptr ? bytes.size() : std::min(own, bytes.size())));
  if (inner() != nullptr) inner()->load(bytes.subspan(own));
  codes_.rollback();
  write(0, {loaded.current(0, 0), count_}, {});
  mark_written(0, count_);
  codes_.commit();
}

}  // namespace tersum::compressors
