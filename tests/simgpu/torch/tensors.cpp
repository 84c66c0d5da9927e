// The operators that make, resize and copy tensors.
#include "tensors.hpp"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>
#include <c10/core/DeviceGuard.h>
#include <torch/library.h>

#include <algorithm>

#include "allocator.hpp"
#include "simgpu/launch.hpp"
#include "streams.hpp"

namespace simgpu::pytorch {
namespace {

using at::IntArrayRef;
using at::Tensor;
using std::optional;

constexpr c10::DispatchKeySet kKeys(c10::DispatchKey::PrivateUse1);

void resize_storage(const c10::Storage& storage, std::size_t bytes) {
  const c10::DeviceGuard guard(storage.device());
  c10::DataPtr memory = device_allocator().allocate(bytes);
  device_allocator().copy_data(memory.get(), storage.data(), std::min(bytes, storage.nbytes()));
  storage.set_data_ptr_noswap(std::move(memory));
  storage.set_nbytes(bytes);
}

void fit_storage(const Tensor& tensor) {
  const std::size_t bytes = at::detail::computeStorageNbytes(
      tensor.sizes(), tensor.strides(), tensor.itemsize(), tensor.storage_offset());
  if (bytes > tensor.storage().nbytes()) resize_storage(tensor.storage(), bytes);
}

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex device) const override { return has_context(device); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator(); }
  bool isPinnedPtr(const void* data) const override {
    cudaPointerAttributes attributes{};
    check(cudaPointerGetAttributes(&attributes, data));
    return attributes.type == cudaMemoryTypeHost;
  }
  at::Generator getNewGenerator(c10::DeviceIndex) const override {  // Operators draw on the CPU.
    return at::detail::createCPUGenerator();
  }
  void resizePrivateUse1Bytes(const c10::Storage& storage, std::size_t bytes) const override {
    resize_storage(storage, bytes);
  }
};

Tensor empty(IntArrayRef sizes, optional<at::ScalarType> dtype, optional<at::Layout>,
             optional<at::Device> device, optional<bool>, optional<at::MemoryFormat> format) {
  const c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(sizes, &device_allocator(), kKeys, c10::dtype_or_default(dtype),
                                   format);
}

Tensor empty_strided(IntArrayRef sizes, IntArrayRef strides, optional<at::ScalarType> dtype,
                     optional<at::Layout>, optional<at::Device> device, optional<bool>) {
  const c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(sizes, strides, &device_allocator(), kKeys,
                                           c10::dtype_or_default(dtype));
}

const Tensor& resize(const Tensor& tensor, IntArrayRef sizes, optional<at::MemoryFormat> format) {
  if (tensor.sizes() != sizes) tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  if (format) tensor.unsafeGetTensorImpl()->empty_tensor_restride(*format);
  fit_storage(tensor);
  return tensor;  // NOLINT(bugprone-return-const-ref-from-parameter): the signature is PyTorch's
}

Tensor& set_storage(Tensor& tensor, c10::Storage storage, std::int64_t offset, IntArrayRef sizes,
                    IntArrayRef strides) {
  c10::TensorImpl& impl = *tensor.unsafeGetTensorImpl();
  impl.set_storage_keep_dtype(std::move(storage));
  impl.set_storage_offset(offset);
  if (strides.empty())
    impl.set_sizes_contiguous(sizes);
  else
    impl.set_sizes_and_strides(sizes, strides);
  return tensor;
}

Tensor& set_empty(Tensor& tensor) {
  return tensor.set_(at::empty({0}, tensor.options()));
}

void record_tensor(Tensor& tensor, c10::Stream stream) {
  record_stream(tensor.storage().data_ptr(), stream);
}

bool is_plain(const Tensor& tensor) {
  return tensor.is_contiguous() && !tensor.is_conj() && !tensor.is_neg();
}

/// Between contiguous tensors of one type and size on different devices.
void copy_bytes(const Tensor& from, const Tensor& to, bool non_blocking) {
  const bool between_gpus = !from.is_cpu() && !to.is_cpu();
  const c10::DeviceGuard guard(from.is_cpu() ? to.device() : from.device());
  const c10::Stream stream = current_stream(active_device());
  if (between_gpus) StreamProgress(current_stream(to.device())).hold(stream);
  check(cudaMemcpyAsync(to.data_ptr(), from.data_ptr(), to.nbytes(), cudaMemcpyDefault,
                        handle_of(stream)));
  if (between_gpus)
    StreamProgress(stream).hold(current_stream(to.device()));
  else if (non_blocking)
    record_stream((from.is_cpu() ? from : to).storage().data_ptr(), stream);
  else
    stream.synchronize();
}

Tensor copy(const Tensor& from, const Tensor& to, bool non_blocking) {
  const Tensor source = from.expand_as(to);
  if (to.numel() == 0) return to;
  if (from.device() == to.device()) {
    static const char kernel = 0;
    const c10::DeviceGuard guard(to.device());
    launch_operator(&kernel, "aten::copy_", [input = cpu_alias(source), output = cpu_alias(to)] {
      const at::AutoDispatchBelowADInplaceOrView no_autograd;
      output.copy_(input);
    });
    return to;
  }
  const auto plain_like_target = [&](at::Device device) {
    return at::empty(to.sizes(), to.options().device(device));
  };
  const bool can_be_sent = is_plain(source) && source.dtype() == to.dtype();
  const Tensor sent = can_be_sent ? source : plain_like_target(from.device()).copy_(source);
  if (is_plain(to)) {
    copy_bytes(sent, to, non_blocking);
  } else {
    const Tensor received = plain_like_target(to.device());
    copy_bytes(sent, received, non_blocking && !to.is_cpu());
    to.copy_(received);
  }
  return to;
}

/// `tensor`, which has memory enough, gets the geometry and the lazy signs of `model`.
Tensor shaped_like(const Tensor& model, Tensor tensor, std::int64_t offset) {
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(model.sizes(), model.strides(), offset);
  tensor._set_conj(model.is_conj());
  tensor._set_neg(model.is_neg());
  return tensor;
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  c10::SetAllocator(kDeviceType, &device_allocator());
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("resize_", resize);
  library.impl("set_", set_empty);
  library.impl("set_.source_Storage_storage_offset", set_storage);
  library.impl("record_stream", record_tensor);
  library.impl("_copy_from", copy);
  // As for CUDA, module.to() then keeps its parameters: tied ones stay tied.
  library.impl("_has_compatible_shallow_copy_type", [](const Tensor& self, const Tensor& from) {
    const auto has_memory = [](const Tensor& tensor) { return !tensor.is_meta(); };
    return self.layout() == from.layout() && has_memory(self) && has_memory(from);
  });
}

// copy() sees to these bits itself. PyTorch would resolve them first, by a copy.
TORCH_LIBRARY_IMPL(aten, Conjugate, library) {
  library.impl("_copy_from", torch::CppFunction::makeFallthrough());
}
TORCH_LIBRARY_IMPL(aten, Negative, library) {
  library.impl("_copy_from", torch::CppFunction::makeFallthrough());
}

}  // namespace

Tensor cpu_alias(const Tensor& tensor) {
  const c10::Storage& storage = tensor.storage();
  c10::Storage view(c10::Storage::use_byte_size_t(), storage.nbytes(),
                    c10::DataPtr(const_cast<void*>(storage.data()), c10::kCPU));
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(
      std::move(view), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  return shaped_like(tensor, std::move(alias), tensor.storage_offset());
}

Tensor cpu_zeros_like(const Tensor& tensor) {
  const auto elements = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), 1);
  return shaped_like(tensor, at::zeros({static_cast<std::int64_t>(elements)}, tensor.dtype()), 0);
}

void set_geometry(const Tensor& tensor, IntArrayRef sizes, IntArrayRef strides) {
  if (tensor.sizes() == sizes && tensor.strides() == strides) return;
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(sizes, strides);
  fit_storage(tensor);
}

}  // namespace simgpu::pytorch
