#include "cuda/compressors/compressor_state.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <string>

#include "cuda/compressors/elementwise.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "cuda/twins/small_residual.cuh"
#include "tersum/error.hpp"

namespace tersum::gpu {
namespace {

constexpr std::size_t kHintBytes = 256;
static_assert(DeviceCompressorState::kHintWords * sizeof(std::uint32_t) < kHintBytes);
constexpr std::size_t kReservedRanges = 64;
constexpr std::size_t kHeadBytes = 2 * sizeof(std::uint64_t);  // of saved values: arrays, count

using Form = DeviceCompressorState::Form;
using twins::SmallBlock;

/// Bytes of the first `count` elements of an array.
constexpr std::size_t bytes_of(std::size_t count, Form form) {
  if (form != Form::kSmall) return count * sizeof(float);
  return twins::groups_of(count, SmallBlock::kCount) * sizeof(SmallBlock);
}

constexpr std::size_t stride_of(std::size_t count, Form form) {
  return (bytes_of(count, form) + 255) / 256 * 256;
}

/// The blocks of saved values, as the CPU rounds them when it loads.
std::vector<SmallBlock> blocks_of(const std::byte* saved, std::size_t count) {
  const twins::Draws draws({}, twins::Purpose::Residual);
  std::vector<SmallBlock> blocks(twins::groups_of(count, SmallBlock::kCount));
  for (std::size_t b = 0; b < blocks.size(); ++b) {
    const std::size_t first = b * SmallBlock::kCount;
    const std::size_t size = twins::size_of_group(b, count, SmallBlock::kCount);
    float values[SmallBlock::kCount] = {};
    std::memcpy(values, saved + first * sizeof(float), size * sizeof(float));
    blocks[b] = SmallBlock::of(values, size, draws, first);
  }
  return blocks;
}

void widen(std::span<const SmallBlock> blocks, std::byte* saved, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i)
    compressors::store(saved, i, blocks[i / SmallBlock::kCount].at(i % SmallBlock::kCount));
}

[[noreturn]] void refuse_saved(const std::string& what) {
  throw Error(Code::InvalidArgument, "compressor state: " + what +
                                         "; it was saved for another gradient or another "
                                         "compressor");
}

}  // namespace

DeviceCompressorState::DeviceCompressorState(std::size_t arrays, std::size_t count,
                                             StreamView stream, Form form)
    : form_(form),
      arrays_(arrays),
      count_(count),
      stride_(stride_of(count, form)),
      mask_words_(form == kMasked ? mask_words_for(count) : 0),
      memory_(bytes_for(arrays, count, form)),
      written_(kReservedRanges) {
  check(cudaMemsetAsync(memory_.data(), 0, memory_.bytes(), stream.get()), "cudaMemsetAsync");
}

std::size_t DeviceCompressorState::bytes_for(std::size_t arrays, std::size_t count,
                                             Form form) noexcept {
  const std::size_t mask = form == kMasked ? mask_words_for(count) * sizeof(std::uint32_t) : 0;
  return kHintBytes + 2 * (arrays * stride_of(count, form) + mask);
}

std::size_t DeviceCompressorState::block() const noexcept {
  return form_ == kSmall ? SmallBlock::kCount : 1;
}

std::uint32_t* DeviceCompressorState::mask(bool next) const noexcept {
  if (mask_words_ == 0) return nullptr;
  auto* masks =
      reinterpret_cast<std::uint32_t*>(memory_.data() + kHintBytes + 2 * arrays_ * stride_);
  return masks + (is_second(next) ? mask_words_ : 0);
}

std::byte* DeviceCompressorState::array(std::size_t index, bool next) const noexcept {
  const std::size_t half = is_second(next) ? arrays_ : 0;
  return memory_.data() + kHintBytes + (half + index) * stride_;
}

const float* DeviceCompressorState::current(std::size_t index, std::size_t offset) const noexcept {
  return reinterpret_cast<const float*>(array(index, false) + bytes_of(offset, form_));
}

float* DeviceCompressorState::next(std::size_t index, std::size_t offset) const noexcept {
  return reinterpret_cast<float*>(array(index, true) + bytes_of(offset, form_));
}

twins::Arrays DeviceCompressorState::arrays_from(std::size_t offset) const noexcept {
  if (arrays_ == 0) return {};
  if (arrays_ == 1) return {current(0, offset), next(0, offset)};
  return {current(0, offset), next(0, offset), current(1, offset), next(1, offset)};
}

std::uint32_t* DeviceCompressorState::hint() const noexcept {
  return memory_.as<std::uint32_t>();
}

void DeviceCompressorState::commit(StreamView stream) {
  if (written_.cover(count_)) {
    swapped_ = !swapped_;
  } else {
    for (const auto& range : written_) {
      const std::size_t first = bytes_of(range.begin, form_);
      const std::size_t bytes = bytes_of(range.end, form_) - first;
      for (std::size_t a = 0; a < arrays_; ++a) {
        check(cudaMemcpyAsync(array(a, false) + first, array(a, true) + first, bytes,
                              cudaMemcpyDeviceToDevice, stream.get()),
              "cudaMemcpyAsync");
      }
    }
  }
  written_.clear();
}

void DeviceCompressorState::rollback() noexcept {
  written_.clear();
}

std::vector<std::byte> DeviceCompressorState::save(StreamView stream) const {
  if (arrays_ == 0) return {};
  const std::uint64_t head[2] = {arrays_, count_};
  std::vector<std::byte> bytes(saved_bytes());
  std::memcpy(bytes.data(), head, kHeadBytes);
  std::vector<SmallBlock> blocks(form_ == kSmall ? twins::groups_of(count_, block()) : 0);
  for (std::size_t a = 0; a < arrays_ && count_ > 0; ++a) {
    if (masked()) {
      apply_mask(stream, mask(false), reinterpret_cast<float*>(array(a, false)), count_);
    }
    void* to = bytes.data() + kHeadBytes + a * count_ * sizeof(float);
    if (form_ == kSmall) to = blocks.data();
    read_by_kernel(stream, to, array(a, false), bytes_of(count_, form_));  // for a fetch, too
  }
  if (form_ == kSmall) widen(blocks, bytes.data() + kHeadBytes, count_);
  return bytes;
}

std::size_t DeviceCompressorState::saved_bytes() const noexcept {
  return arrays_ == 0 ? 0 : kHeadBytes + arrays_ * count_ * sizeof(float);
}

void DeviceCompressorState::validate(std::span<const std::byte> bytes) const {
  if (bytes.size() != saved_bytes()) {
    refuse_saved(std::to_string(bytes.size()) + " bytes, expected " +
                 std::to_string(saved_bytes()));
  }
  if (arrays_ == 0) return;
  std::uint64_t head[2] = {0, 0};
  std::memcpy(head, bytes.data(), kHeadBytes);
  if (head[0] != arrays_ || head[1] != count_) {
    refuse_saved(std::to_string(head[0]) + " arrays of " + std::to_string(head[1]) +
                 " elements, expected " + std::to_string(arrays_) + " of " +
                 std::to_string(count_));
  }
  for (std::size_t at = kHeadBytes; at < bytes.size(); at += sizeof(float)) {
    float value = 0;
    std::memcpy(&value, bytes.data() + at, sizeof(float));
    if (!std::isfinite(value)) refuse_saved("an infinity or a NaN among the values");
  }
}

void DeviceCompressorState::load(std::span<const std::byte> bytes, StreamView stream) {
  validate(bytes);
  std::vector<SmallBlock> blocks;
  if (form_ == kSmall) blocks = blocks_of(bytes.data() + kHeadBytes, count_);
  for (std::size_t a = 0; a < arrays_ && count_ > 0; ++a) {
    const void* from = bytes.data() + kHeadBytes + a * count_ * sizeof(float);
    if (form_ == kSmall) from = blocks.data();
    check(cudaMemcpyAsync(array(a, false), from, bytes_of(count_, form_), cudaMemcpyHostToDevice,
                          stream.get()),
          "cudaMemcpyAsync");
  }
  if (masked()) {
    check(cudaMemsetAsync(mask(false), 0, mask_words_ * sizeof(std::uint32_t), stream.get()),
          "cudaMemsetAsync");
  }
  stream.synchronize();
  written_.clear();
}

}  // namespace tersum::gpu
