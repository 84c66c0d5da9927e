#include "reduction.hpp"

namespace tersum::torch {
namespace {

using Op = c10d::ReduceOp;

tersum_dtype_t dtype_of(at::ScalarType type) {
  switch (type) {
    case at::kFloat:
      return TERSUM_FLOAT32;
    case at::kDouble:
      return TERSUM_FLOAT64;
    case at::kHalf:
      return TERSUM_FLOAT16;
    case at::kBFloat16:
      return TERSUM_BFLOAT16;
    case at::kChar:
      return TERSUM_INT8;
    case at::kByte:
      return TERSUM_UINT8;
    case at::kShort:
      return TERSUM_INT16;
    case at::kUInt16:
      return TERSUM_UINT16;
    case at::kInt:
      return TERSUM_INT32;
    case at::kUInt32:
      return TERSUM_UINT32;
    case at::kLong:
      return TERSUM_INT64;
    case at::kUInt64:
      return TERSUM_UINT64;
    case at::kBool:
      return TERSUM_BOOL;
    default:
      TORCH_CHECK(false, "tensors of ", type, " can be moved, but not reduced: convert them");
  }
}

tersum_op_t op_of(const Op& op) {
  switch (op.op_) {
    case Op::SUM:
    case Op::PREMUL_SUM:
      return TERSUM_SUM;
    case Op::AVG:
      return TERSUM_AVERAGE;
    case Op::PRODUCT:
      return TERSUM_PRODUCT;
    case Op::MIN:
      return TERSUM_MIN;
    case Op::MAX:
      return TERSUM_MAX;
    case Op::BAND:
      return TERSUM_BIT_AND;
    case Op::BOR:
      return TERSUM_BIT_OR;
    case Op::BXOR:
      return TERSUM_BIT_XOR;
    default:
      TORCH_CHECK(false, "unknown operator ", static_cast<int>(op.op_));
  }
}

double factor_of(const Op& op) {
  const auto* supplement = dynamic_cast<const c10d::NCCLPreMulSumSupplement*>(op.supplement_.get());
  TORCH_CHECK(supplement != nullptr, "PREMUL_SUM needs its factor");
  return supplement->tensor_factor.defined() ? supplement->tensor_factor.item<double>()
                                             : supplement->double_factor;
}

}  // namespace

Reduction reduction_of(at::ScalarType type, const Op& op) {
  return {dtype_of(type), op_of(op), op.op_ == Op::PREMUL_SUM ? factor_of(op) : 1};
}

bool is_on_gpus(at::ScalarType type, const Op& op) {
  const bool wraps = op.op_ == Op::SUM || op.op_ == Op::PREMUL_SUM || op.op_ == Op::PRODUCT;
  const bool is_wide_unsigned = type == at::kUInt16 || type == at::kUInt32 || type == at::kUInt64;
  return op.op_ != Op::BAND && op.op_ != Op::BOR && op.op_ != Op::BXOR &&
         (wraps || !is_wide_unsigned);
}

at::Tensor real(const at::Tensor& tensor, const Op& op) {
  if (!tensor.is_complex()) return tensor;
  TORCH_CHECK(op.op_ == Op::SUM || op.op_ == Op::AVG || op.op_ == Op::PREMUL_SUM,
              "complex numbers are summed or averaged, nothing else");
  return at::view_as_real(tensor);
}

}  // namespace tersum::torch
