#include <bit>
#include <string>
#include <utility>

#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressed/compressed.hpp"
#include "cuda/compressed/layout.hpp"
#include "cuda/compressors/methods.hpp"
#include "tersum/error.hpp"

namespace tersum::gpu {
namespace {

std::unique_ptr<DeviceCompressor> coder_of(const Compressor& compressor) {
  auto coder = DeviceCompressor::make(compressor);
  if (coder == nullptr) {
    throw Error(Code::Unsupported, compressor.spec() + " has no form on the GPU");
  }
  return coder;
}

CompressedMethod::Form form_of(const Compressor& compressor, const MethodParameters& parameters) {
  if (parameters.wire_id == compressors::wire_id::kNone && compressor.traits().fixed_size) {
    throw Error(Code::Unsupported, "none compresses nothing: use PeerCommunicator::all_reduce()");
  }
  if (compressor.traits().aggregation == Aggregation::SparseMerge) {
    return CompressedMethod::Form::Sparse;
  }
  if (parameters.wire_id == compressors::wire_id::kRandomK) return CompressedMethod::Form::Linear;
  const bool tiles =
      parameters.block == 0 || (std::has_single_bit(parameters.block) && parameters.block <= kTile);
  return parameters.has_kernels && tiles && parameters.arrays < 2 && compressor.traits().fixed_size
             ? CompressedMethod::Form::Fused
             : CompressedMethod::Form::Composed;
}

}  // namespace

CompressedMethod::CompressedMethod(std::shared_ptr<const Compressor> compressor)
    : compressor_(std::move(compressor)), coder_(coder_of(*compressor_)) {
  parameters_ = std::make_unique<MethodParameters>(*read_parameters(*compressor_));
  form_ = form_of(*compressor_, *parameters_);
  const auto reducer = compressor_->reducer();
  reducer_ = coder_of(reducer ? *reducer : *compressor_);
}

CompressedMethod::~CompressedMethod() = default;
CompressedMethod::CompressedMethod(CompressedMethod&&) noexcept = default;

bool CompressedMethod::feeds_back_sums() const noexcept {
  return compressor_->traits().aggregation == Aggregation::Recompress &&
         reducer_->state_arrays() > 0;
}

}  // namespace tersum::gpu
