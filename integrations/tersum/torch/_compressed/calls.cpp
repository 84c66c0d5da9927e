#include "calls.hpp"

#include "../call.hpp"

namespace tersum::torch {
namespace {

/// A tensor as the C interface counts it.
struct CodedElements {
  std::size_t count;
  tersum_dtype_t dtype;
};

CodedElements coded_elements(const at::Tensor& tensor, const std::string& spec) {
  const auto count = static_cast<std::size_t>(tensor.numel());
  if (spec == "none") return {tensor.nbytes(), TERSUM_UINT8};
  if (tensor.scalar_type() == at::kFloat) return {count, TERSUM_FLOAT32};
  if (tensor.scalar_type() == at::kBFloat16) return {count, TERSUM_BFLOAT16};
  TORCH_CHECK_VALUE(tensor.scalar_type() == at::kHalf, "compressor \"", spec,
                    "\" takes float32, bfloat16 and float16, not ", tensor.scalar_type(),
                    ": use \"none\"");
  return {count, TERSUM_FLOAT16};
}

}  // namespace

Backend::Ptr compressed_all_gather(Backend& backend, const at::Tensor& output,
                                   const at::Tensor& input, const std::string& spec) {
  TORCH_CHECK_VALUE(output.numel() == input.numel() * backend.getSize(),
                    "all_gather: the output has room for ", output.numel(),
                    " elements, needed are ", input.numel() * backend.getSize());
  TORCH_CHECK_VALUE(output.scalar_type() == input.scalar_type(), "all_gather: the output is of ",
                    output.scalar_type(), " and the input of ", input.scalar_type(),
                    ": use one dtype");
  const CodedElements sent = coded_elements(input, spec);
  Call call(backend, c10d::OpType::_ALLGATHER_BASE, "tersum:all_gather", {input}, {output},
            c10d::kUnsetTimeout);
  call.compress(spec);
  const at::Tensor from = call.input(input), to = call.output(output);
  call.add(tersum_all_gather, from.data_ptr(), to.data_ptr(), sent.count, sent.dtype);
  return call.start();
}

Backend::Ptr compressed_send(Backend& backend, const at::Tensor& tensor, int peer,
                             const std::string& spec) {
  const CodedElements sent = coded_elements(tensor, spec);
  Call call(backend, c10d::OpType::SEND, "tersum:send", {tensor}, {}, c10d::kUnsetTimeout, {peer});
  call.compress(spec);
  call.add(tersum_send, call.input(tensor).data_ptr(), sent.count, sent.dtype, peer);
  return call.start();
}

Backend::Ptr compressed_receive(Backend& backend, const at::Tensor& tensor, int peer,
                                const std::string& spec) {
  const CodedElements received = coded_elements(tensor, spec);
  Call call(backend, c10d::OpType::RECV, "tersum:recv", {tensor}, {tensor}, c10d::kUnsetTimeout,
            {peer});
  call.compress(spec);
  // Filling a copy loads its kernel now, and not behind the receive: see Backend::recv().
  const at::Tensor data = call.output(tensor, !tensor.is_cpu());
  call.add(tersum_receive, data.data_ptr(), received.count, received.dtype, peer);
  return call.start();
}

}  // namespace tersum::torch
