#include "cuda/compressor_support.hpp"

#include <cuda_runtime_api.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <random>

#include "compressors/methods/coded.hpp"
#include "cuda/copies.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu::test {
namespace {

constexpr std::size_t kGuard = 64;  // bytes behind a payload that must stay as they are
constexpr std::byte kGuardByte{0xa5};

void copy(void* to, const void* from, std::size_t bytes, StreamView stream) {
  if (bytes == 0) return;
  check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, stream.get()), "cudaMemcpyAsync");
  stream.synchronize();
}

}  // namespace

Bench::Bench(const std::string& spec, std::size_t count, std::size_t misalign)
    : cpu_(make_compressor(spec)),
      coder_(DeviceCompressor::make(*cpu_)),
      misalign_(misalign),
      floats_((count + misalign + 4) * sizeof(float)),
      payload_(cpu_->max_payload_bytes(count) + kGuard),
      status_(stream_) {
  if (coder_ == nullptr) return;
  workspace_ = DeviceBuffer(coder_->workspace_bytes(count));
  make_state(count);
}

void Bench::make_state(std::size_t count) {
  state_ = coder_->make_state(count, stream_);
}

Bytes Bench::compress(std::span<const float> input, const SliceContext& context) {
  float* device = floats_.as<float>() + misalign_;
  const std::size_t bytes = coder_->payload_bytes(input.size());
  EXPECT_EQ(bytes, cpu_->max_payload_bytes(input.size()));
  fill_now(payload_.data(), kGuardByte, payload_.bytes());
  copy(device, input.data(), input.size_bytes(), stream_);
  coder_->compress(stream_, device, input.size(), context, state_.get(), payload_.data(),
                   {workspace_.data(), workspace_.bytes()});
  stream_.synchronize();
  Bytes payload(bytes + kGuard);
  copy(payload.data(), payload_.data(), payload.size(), stream_);
  EXPECT_TRUE(std::all_of(payload.begin() + static_cast<std::ptrdiff_t>(bytes), payload.end(),
                          [](std::byte b) { return b == kGuardByte; }))
      << "bytes behind the payload were written";
  payload.resize(compressors::pack_payload(*cpu_, std::span(payload).first(bytes), input.size()));
  return payload;
}

template <class Call>
Floats Bench::decode(std::span<const std::byte> payload, const Floats& before, const Call& call) {
  Bytes plain(cpu_->max_payload_bytes(before.size()));
  if (!cpu_->traits().fixed_size) {
    compressors::unpack_payload(*cpu_, payload, before.size(), 0, plain);
    payload = plain;
  }
  float* device = floats_.as<float>() + misalign_;
  copy(device, before.data(), before.size() * sizeof(float), stream_);
  copy(payload_.data(), payload.data(), payload.size(), stream_);
  call(std::span<const std::byte>(payload_.data(), payload.size()), device,
       std::span<std::byte>(workspace_.data(), workspace_.bytes()));
  stream_.synchronize();
  Floats after(before.size());
  copy(after.data(), device, after.size() * sizeof(float), stream_);
  return after;
}

Floats Bench::decompress(std::span<const std::byte> payload, std::size_t count,
                         const SliceContext& context) {
  return decode(payload, Floats(count, -77.0f), [&](auto bytes, float* out, auto workspace) {
    coder_->decompress(stream_, bytes, context, out, count, workspace, status_);
  });
}

Floats Bench::decompress_add(std::span<const std::byte> payload, Floats accumulator,
                             const SliceContext& context) {
  return decode(payload, accumulator, [&](auto bytes, float* out, auto workspace) {
    coder_->decompress(stream_, bytes, context, out, accumulator.size(), workspace, status_, true);
  });
}

Status Bench::status() {
  status_.fetch(stream_);
  status_.clear(stream_);
  stream_.synchronize();
  return status_.status();
}

}  // namespace tersum::gpu::test
