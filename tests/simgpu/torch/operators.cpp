// All other operators. Each runs PyTorch's CPU kernel, so a model gets the bits of CPU training.
//
// The kernel runs in the stream, behind the host. The host learns the shapes of the results at once,
// from a run on zeros. Where zeros cannot tell, or the kernel draws random numbers, the host waits.
#include <ATen/Parallel.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/native/transformers/attention.h>
#include <ATen/ops/_fused_sdp_choice.h>
#include <ATen/ops/empty_strided.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>

#include <algorithm>
#include <chrono>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "allocator.hpp"
#include "simgpu/launch.hpp"
#include "stack.hpp"
#include "streams.hpp"
#include "tensors.hpp"

namespace simgpu::pytorch {
namespace {

using at::Tensor;
using c10::DispatchKey;
using c10::OperatorHandle;

/// The one GPU of the arguments. As on a card, only scalars and indices may be on the CPU.
c10::Device device_of(const OperatorHandle& op, const Stack& arguments) {
  const std::string& name = op.schema().name();
  const bool takes_indices = name.find("index") != std::string::npos;
  std::optional<c10::Device> device;
  for (const Tensor& tensor : tensors_in(arguments)) {
    if (tensor.is_cpu() && (tensor.dim() == 0 || takes_indices)) continue;
    TORCH_CHECK(!device || *device == tensor.device(), name,
                ": Expected all tensors to be on the same device, but found ", *device, " and ",
                tensor.device());
    device = tensor.device();
  }
  for (const c10::IValue& value : arguments)
    if (!device && value.isDevice()) device = value.toDevice();
  return device.value_or(c10::Device(kDeviceType));
}

/// Replaces the arguments by the results.
void run_on_cpu(const OperatorHandle& op, Stack& stack, DispatchKey key = DispatchKey::CPU) {
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  const c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
  op.redispatchBoxed(c10::DispatchKeySet(key), &stack);
}

/// Results that are arguments, as of `add_` and `add.out`, are the caller's tensors. `make` gives
/// each other one.
Stack results_for_caller(const OperatorHandle& op, const Stack& arguments, const Stack& on_cpu,
                         const TensorFunction& make) {
  Stack results;
  for (std::size_t i = 0; i < on_cpu.size(); ++i) {
    const auto argument = aliased_argument(op.schema(), i);
    results.push_back(argument ? arguments[*argument] : map_tensors(on_cpu[i], make));
  }
  return results;
}

/// Launches a kernel that stands for the operator, and waits for the stream.
void await_kernel(const OperatorHandle& op) {
  launch_operator(&op.schema(), op.schema().name().c_str(), [] {});
  current_stream(active_device()).synchronize();
}

/// The host waits, copies the arguments, computes, and copies the results back.
Stack run_and_wait(const OperatorHandle& op, const Stack& arguments, DispatchKey key) {
  await_kernel(op);
  const Stack copies = on_cpu(arguments, [](const Tensor& tensor) { return tensor.cpu(); });
  Stack results = copies;
  run_on_cpu(op, results, key);
  const auto originals = written_tensors(op.schema(), arguments);
  const auto changed = written_tensors(op.schema(), copies);
  for (std::size_t i = 0; i < originals.size(); ++i) {
    if (!originals[i].is_sparse() && originals[i].sizes() != changed[i].sizes())
      originals[i].resize_(changed[i].sizes());
    originals[i].copy_(changed[i]);
  }
  const c10::Device device = active_device();
  return results_for_caller(op, arguments, results,
                            [&](const Tensor& result) { return result.to(device); });
}

/// A kernel gets the values of scalars at its launch.
Tensor as_kernel_sees(const Tensor& tensor) {
  if (!tensor.is_cpu()) return cpu_alias(tensor);
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  Tensor copy = tensor.clone();
  if (tensor.unsafeGetTensorImpl()->is_wrapped_number())
    copy.unsafeGetTensorImpl()->set_wrapped_number(true);
  return copy;
}

/// None if a run on zeros fails: the real arguments may be good all the same.
std::optional<Stack> run_in_stream(const OperatorHandle& op, const Stack& arguments) {
  const Stack zeros = on_cpu(arguments, [](const Tensor& tensor) {
    return tensor.is_cpu() ? as_kernel_sees(tensor) : cpu_zeros_like(tensor);
  });
  Stack shapes = zeros;
  try {
    run_on_cpu(op, shapes);
  } catch (const c10::Error&) {
    return std::nullopt;
  }
  const auto written = written_tensors(op.schema(), arguments);
  const auto resized = written_tensors(op.schema(), zeros);
  for (std::size_t i = 0; i < written.size(); ++i)
    set_geometry(written[i], resized[i].sizes(), resized[i].strides());
  const c10::Device device = active_device();
  Stack results = results_for_caller(op, arguments, shapes, [&](const Tensor& shape) {
    return at::empty_strided(shape.sizes(), shape.strides(), shape.options().device(device));
  });

  auto kernel = [op, stack = on_cpu(arguments, as_kernel_sees),
                 outputs = tensors_in(on_cpu(results, as_kernel_sees))]() mutable {
    at::internal::lazy_init_num_threads();
    run_on_cpu(op, stack);
    const at::AutoDispatchBelowADInplaceOrView no_autograd;
    const std::vector<Tensor> computed = tensors_in(stack);
    for (std::size_t i = 0; i < outputs.size(); ++i) {
      TORCH_CHECK(computed.at(i).sizes() == outputs[i].sizes(), "its shape depends on values");
      if (computed[i].const_data_ptr() != outputs[i].const_data_ptr())
        outputs[i].copy_(computed[i]);
    }
  };
  launch_operator(&op.schema(), op.schema().name().c_str(), std::move(kernel));
  return results;
}

bool makes_host_wait(const OperatorHandle& op) {
  const std::string& name = op.schema().name();
  const bool draws = op.hasTag(at::Tag::nondeterministic_seeded) &&
                     !name.starts_with("aten::_scaled_dot_product");  // no dropout on CPUs
  const auto is_tensor = [](const c10::Argument& result) {
    return result.type()->isSubtypeOf(*c10::TensorType::get()) ||
           result.type()->isSubtypeOf(*c10::ListType::ofTensors());
  };
  return draws || op.hasTag(at::Tag::dynamic_output_shape) || name == "aten::nonzero" ||
         name == "aten::masked_select" || name == "aten::index" ||
         name.find("unique") != std::string::npos ||
         !std::ranges::all_of(op.schema().returns(), is_tensor);
}

void dense_operator(const OperatorHandle& op, Stack* stack) {
  const Stack arguments = pop_arguments(op.schema(), *stack);
  const c10::DeviceGuard guard(device_of(op, arguments));
  std::optional<Stack> results;
  if (!makes_host_wait(op)) results = run_in_stream(op, arguments);
  if (!results) results = run_and_wait(op, arguments, DispatchKey::CPU);
  stack->insert(stack->end(), results->begin(), results->end());
}

void sparse_operator(const OperatorHandle& op, Stack* stack) {
  const Stack arguments = pop_arguments(op.schema(), *stack);
  const c10::DeviceGuard guard(device_of(op, arguments));
  const Stack results = run_and_wait(op, arguments, DispatchKey::SparseCPU);
  stack->insert(stack->end(), results.begin(), results.end());
}

/// For kernels that touch no element themselves: they serve any device.
template <DispatchKey kKey>
void metadata_operator(const OperatorHandle& op, Stack* stack) {
  op.callBoxedForDispatchKey(kKey, *stack);
}

bool touches_no_element(const OperatorHandle& op) {
  static const std::set<std::string> kNames = {"aten::set_",
                                               "aten::is_set_to",
                                               "aten::empty",
                                               "aten::empty_like",
                                               "aten::copy_",
                                               "aten::copy_sparse_to_sparse_",
                                               "aten::_nnz",
                                               "aten::sparse_dim",
                                               "aten::dense_dim",
                                               "aten::_dimI",
                                               "aten::_dimV",
                                               "aten::is_coalesced",
                                               "aten::_coalesced_",
                                               "aten::sparse_resize_",
                                               "aten::sparse_resize_and_clear_",
                                               "aten::resize_as_sparse_"};
  const auto is_view = [](const c10::Argument& result) {
    return result.alias_info() != nullptr && !result.alias_info()->isWrite();
  };
  const std::string& name = op.schema().name();
  return kNames.contains(name) || name.starts_with("aten::_sparse_coo_tensor_with_dims") ||
         std::ranges::any_of(op.schema().returns(), is_view);
}

/// Wherever the CPU has a kernel of its own. PyTorch's general kernels would give other bits.
template <DispatchKey kCpuKey, c10::BoxedKernel::BoxedKernelFunction* kKernel>
void register_like_cpu(torch::Library& library, DispatchKey own_key) {
  c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findSchema(name);
    if (!op || !name.name.starts_with("aten::") || op->hasKernelForDispatchKey(own_key)) continue;
    const bool is_convolution =  // one kernel for all devices, which knows CPUs and cards only
        kCpuKey == DispatchKey::CPU && name.overload_name.empty() &&
        (name.name == "aten::convolution" || name.name == "aten::convolution_backward");
    if (!op->hasKernelForDispatchKey(kCpuKey) && !is_convolution) continue;
    using torch::CppFunction;
    library.impl(c10::toString(name).c_str(),
                 touches_no_element(*op)
                     ? CppFunction::makeFromBoxedFunction<&metadata_operator<kCpuKey>>()
                     : CppFunction::makeFromBoxedFunction<kKernel>());
  }
}

/// Called once, when the operators of tensors.cpp have been registered.
void register_operators() {
  using torch::Library;
  auto* const dense = new Library(Library::IMPL, "aten", DispatchKey::PrivateUse1, __FILE__, 0);
  register_like_cpu<DispatchKey::CPU, &dense_operator>(*dense, DispatchKey::PrivateUse1);
  auto* const sparse =
      new Library(Library::IMPL, "aten", DispatchKey::SparsePrivateUse1, __FILE__, 0);
  register_like_cpu<DispatchKey::SparseCPU, &sparse_operator>(*sparse,
                                                              DispatchKey::SparsePrivateUse1);
  // PyTorch hands sparse tensors to a backend only on CPUs and CUDA devices.
  auto* const groups =
      new Library(Library::IMPL, "c10d", DispatchKey::SparsePrivateUse1, __FILE__, 0);
  groups->impl(
      "allreduce_",
      torch::CppFunction::makeFromBoxedFunction<&metadata_operator<DispatchKey::PrivateUse1>>());
}

/// Attention takes the kernel that it would take on the CPU.
std::int64_t choose_attention(const Tensor& query, const Tensor& key, const Tensor& value,
                              const std::optional<Tensor>& mask, double dropout, bool is_causal,
                              std::optional<double> scale, bool grouped) {
  const auto alias = [](const Tensor& tensor) {
    const c10::InferenceMode no_inference(false);
    return cpu_alias(tensor).set_requires_grad(tensor.requires_grad());
  };
  return at::_fused_sdp_choice(alias(query), alias(key), alias(value),
                               mask && mask->defined() ? alias(*mask) : std::optional<Tensor>(),
                               dropout, is_causal, scale, grouped);
}

void sleep_in_stream(std::int64_t milliseconds) {
  static const char kernel = 0;
  launch_operator(&kernel, "simgpu::sleep",
                  [=] { std::this_thread::sleep_for(std::chrono::milliseconds(milliseconds)); });
}

TORCH_LIBRARY(simgpu, library) {
  library.def("register_operators", register_operators);
  library.def("sleep", sleep_in_stream);
  library.def("device_count", [] {
    return std::int64_t{c10::impl::getDeviceGuardImpl(kDeviceType)->deviceCount()};
  });
  library.def("has_context", [](std::int64_t device) { return has_context(int(device)); });
  library.def("fill_cache", fill_cache);
  library.def("stray_contexts", stray_contexts);
}

}  // namespace
}  // namespace simgpu::pytorch

namespace at::native {
REGISTER_PRIVATEUSE1_DISPATCH(_fused_sdp_choice_stub, &simgpu::pytorch::choose_attention)
}  // namespace at::native
