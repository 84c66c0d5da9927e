#include "cuda/compressors/device_compressor.hpp"

#include <cuda_runtime_api.h>

#include <limits>

#include "compressors/wire/payload.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/kernel_copy.hpp"

namespace tersum::gpu {

DecodeStatus::DecodeStatus(StreamView stream)
    : own_word_(sizeof(std::uint32_t)),
      own_copy_(sizeof(std::uint32_t)),
      word_(own_word_.as<std::uint32_t>()),
      copy_(own_copy_.as<std::uint32_t>()) {
  clear(stream);
}

void DecodeStatus::clear(StreamView stream) const {
  check(cudaMemsetAsync(word_, 0, sizeof(*word_), stream.get()), "cudaMemsetAsync");
}

void DecodeStatus::fetch(StreamView stream) const {
  copy_by_kernel(stream, copy_, word_, sizeof(*word_));
}

Status DecodeStatus::status() const {
  switch (*static_cast<volatile std::uint32_t*>(copy_)) {
    case kNone:
      return Status::ok();
    case kHeader:
      return {Code::Protocol, "payload: the header is not that of this method and count"};
    case kScale:
      return {Code::Protocol, "payload: a scale is negative or infinite"};
    case kPadding:
      return {Code::Protocol, "payload: unused bits are set"};
    default:
      return {Code::Protocol, "payload: indices are not k increasing numbers below count"};
  }
}

std::unique_ptr<DeviceCompressorState> DeviceCompressor::make_state(std::size_t count,
                                                                    StreamView stream) const {
  return std::make_unique<DeviceCompressorState>(arrays_, count, stream, state_form());
}

void DeviceCompressor::check_workspace(std::size_t count, std::span<std::byte> workspace) const {
  const std::size_t needed = workspace_bytes(count);
  if (workspace.size() < needed) {
    throw Error(Code::InvalidArgument, spec_ + ": the workspace has " +
                                           std::to_string(workspace.size()) +
                                           " bytes, needs workspace_bytes(" +
                                           std::to_string(count) + ") = " + std::to_string(needed));
  }
}

void DeviceCompressor::check_count(std::size_t count, std::uint32_t columns) const {
  if (payload_room(count, columns) - compressors::kHeaderBytes >
      std::numeric_limits<std::uint32_t>::max()) {
    throw Error(Code::Unsupported, spec_ + ": " + std::to_string(count) +
                                       " elements make a payload beyond 4 GiB; cut the gradient "
                                       "into smaller slices");
  }
}

void DeviceCompressor::compress_parts(StreamView, std::span<const FusedInput>, DType) const {
  throw Error(Code::Unsupported, spec_ + " has no fused kernels; give compress() fp32");
}

void DeviceCompressor::decompress_parts(StreamView, std::span<const FusedOutput>, const Sum&,
                                        const DecodeStatus&) const {
  throw Error(Code::Unsupported, spec_ + " has no fused kernels; call decompress()");
}

void DeviceCompressor::compress(StreamView stream, const float* input, std::size_t count,
                                const SliceContext& context, DeviceCompressorState* state,
                                std::byte* payload, std::span<std::byte> workspace) const {
  check_count(count, context.columns);
  check_workspace(count, workspace);
  Input in{input, count, nullptr, nullptr, nullptr, nullptr, momentum_, nullptr, nullptr, nullptr};
  if (state != nullptr && state->arrays() == arrays_) in.hint = state->hint();
  if (arrays_ > 0) {
    if (state == nullptr || state->arrays() != arrays_ || state->form() != state_form()) {
      throw Error(Code::InvalidArgument,
                  spec_ + ": compress() needs the state that make_state() of it gave");
    }
    if (context.offset > state->count() || count > state->count() - context.offset) {
      throw Error(Code::InvalidArgument, spec_ + ": elements " + std::to_string(context.offset) +
                                             " to " + std::to_string(context.offset + count) +
                                             " are not inside a state of " +
                                             std::to_string(state->count()));
    }
    if (state->masked() && count != state->count()) {
      throw Error(Code::InvalidArgument, spec_ + " works on whole gradients only; this one has " +
                                             std::to_string(state->count()) + " elements, not " +
                                             std::to_string(count));
    }
    if (context.offset % state->block() != 0) {
      throw Error(Code::InvalidArgument, spec_ + ": slices begin at multiples of " +
                                             std::to_string(state->block()) + " elements");
    }
    in.mask = state->current_mask();
    in.mask_next = state->next_mask();
    in.residual = state->current(0, context.offset);
    in.residual_next = state->next(0, context.offset);
    if (arrays_ > 1) {
      in.velocity = state->current(1, context.offset);
      in.velocity_next = state->next(1, context.offset);
    }
  }
  encode(stream, in, context, payload, workspace.data());
  if (arrays_ > 0) state->mark_written(context.offset, count);
}

void DeviceCompressor::decompress(StreamView stream, std::span<const std::byte> payload,
                                  const SliceContext& context, float* output, std::size_t count,
                                  std::span<std::byte> workspace, const DecodeStatus& status,
                                  bool add) const {
  const std::size_t expected = payload_room(count, context.columns);
  if (payload.size() != expected) {
    throw Error(Code::Protocol, spec_ + " payload: size is " + std::to_string(payload.size()) +
                                    ", expected " + std::to_string(expected));
  }
  check_workspace(count, workspace);
  decode(stream, {payload.data(), output, count, add, status.device()}, context, workspace.data());
}

}  // namespace tersum::gpu
