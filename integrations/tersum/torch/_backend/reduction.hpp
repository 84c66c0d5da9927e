// How a reduction of PyTorch's is one of ours.
#pragma once

#include <ATen/ATen.h>
#include <tersum/tersum.h>
#include <torch/csrc/distributed/c10d/Types.hpp>

namespace tersum::torch {

struct Reduction {
  tersum_dtype_t dtype;
  tersum_op_t op;
  double factor = 1;  ///< of all inputs
};

/// Refuses what has no meaning. Complex numbers come as pairs of real ones: see real().
Reduction reduction_of(at::ScalarType type, const c10d::ReduceOp& op);

/// False for what Tersum combines in host memory alone.
bool is_on_gpus(at::ScalarType type, const c10d::ReduceOp& op);

/// The same memory as pairs of real numbers, if the tensor has complex ones. Refuses operators that
/// are wrong for these.
at::Tensor real(const at::Tensor& tensor, const c10d::ReduceOp& op);

}  // namespace tersum::torch
