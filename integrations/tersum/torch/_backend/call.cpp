#include "call.hpp"

#include <numeric>
#include <utility>

namespace tersum::torch {
namespace {

thread_local bool sums_are_exact = false;

/// Where all of them are.
c10::Device device_of(c10d::OpType type, const char* title, const Call::Tensors& inputs,
                      const Call::Tensors& results) {
  const Call::Tensors& some = results.empty() ? inputs : results;
  const c10::Device device = some.empty() ? c10::Device(at::kCPU) : some.front().device();
  TORCH_CHECK(device.is_cpu() || is_gpu(device), title, ": tensors on ", device,
              " are not supported");
  for (const Call::Tensors* tensors : {&inputs, &results})
    for (const at::Tensor& tensor : *tensors) {
      TORCH_CHECK(tensor.layout() == at::kStrided || type == c10d::OpType::_ALLREDUCE_SPARSE, title,
                  ": sparse tensors are not supported, but in all_reduce()");
      TORCH_CHECK(tensor.device() == device, title, ": one tensor is on ", device,
                  " and another one on ", tensor.device());
    }
  return device;
}

}  // namespace

bool set_exact_sums(bool are_exact) {
  return std::exchange(sums_are_exact, are_exact);
}

std::vector<std::size_t> bytes_of(const std::vector<at::Tensor>& tensors) {
  std::vector<std::size_t> bytes;
  for (const at::Tensor& tensor : tensors) bytes.push_back(tensor.nbytes());
  return bytes;
}

void write(const at::Tensor& tensor, const at::Tensor& result) {
  const c10::InferenceMode inference(tensor.is_inference());
  const at::NoGradGuard no_gradient;
  tensor.copy_(result);
}

Call::Call(Backend& backend, c10d::OpType type, const char* title, const Tensors& inputs,
           Tensors results, std::chrono::milliseconds timeout, Way way)
    : backend_(backend), device_(device_of(type, title, inputs, results)) {
  (void)backend.connected();
  if (!device_.is_cpu() &&
      (way.through_host || way.tag != 0 || type == c10d::OpType::RECVANYSOURCE)) {
    current_stream(device_).synchronize();
    device_ = at::kCPU;
  }
  if (timeout < std::chrono::milliseconds(0)) timeout = backend.getBackendOptions()->timeout;
  options_.timeout_ms = timeout.count();
  options_.tag = way.tag;
  options_.may_spoil = 1;  // as PyTorch's other back ends
  if (sums_are_exact) options_.compressor = "none";
  const auto make = [&]<class Kind>() {
    return c10::make_intrusive<Kind>(backend.getRank(), type, title, inputs, std::move(results),
                                     backend.next_sequence(), timeout);
  };
  if (device_.is_cpu()) {
    work_ = make.template operator()<Work>();
    return;
  }
  work_ = make.template operator()<DeviceWork>();
  lane_.emplace(backend.streams().get(device_, way.peer, type == c10d::OpType::SEND));
  options_.stream = lane_->handle();
  for (const at::Tensor& tensor : inputs) work_->keep(tensor);  // copies read them later
}

/// Its elements in order, as they are meant, where the communicator wants them.
at::Tensor Call::plain(const at::Tensor& tensor) const {
  return tensor.to(device_).resolve_conj().resolve_neg().contiguous();
}

at::Tensor Call::input(const at::Tensor& tensor) {
  at::Tensor flat = plain(tensor);
  work_->keep(flat);
  return flat;
}

at::Tensor Call::input(const Tensors& tensors) {
  Tensors flat;
  for (const at::Tensor& tensor : tensors) flat.push_back(plain(tensor).view(-1).view(at::kByte));
  const auto bytes = at::TensorOptions(device_).dtype(at::kByte);
  return input(flat.empty() ? at::empty({0}, bytes) : at::cat(flat));
}

at::Tensor Call::output(const at::Tensor& tensor, bool filled) {
  work_->keep(tensor);
  if (tensor.device() == device_ && tensor.is_contiguous() && !tensor.is_conj() && !tensor.is_neg())
    return tensor;
  at::Tensor room =
      filled
          ? input(tensor)
          : at::empty(tensor.sizes(),
                      tensor.options().device(device_).memory_format(at::MemoryFormat::Contiguous));
  finish([tensor, room] { write(tensor, room); });
  return room;
}

at::Tensor Call::output(const Tensors& tensors) {
  const std::vector<std::size_t> bytes = bytes_of(tensors);
  const auto all = std::accumulate(bytes.begin(), bytes.end(), std::size_t{0});
  const at::Tensor room =
      at::empty({static_cast<std::int64_t>(all)}, at::TensorOptions(device_).dtype(at::kByte));
  work_->keep(room);
  finish([room, tensors] {
    std::int64_t at = 0;
    for (const at::Tensor& tensor : tensors) {
      const auto size = static_cast<std::int64_t>(tensor.nbytes());
      at::Tensor part = room.narrow(0, at, size);
      // A part may begin where its dtype may not.
      if (at % static_cast<std::int64_t>(tensor.element_size()) != 0) part = part.clone();
      write(tensor, part.view(tensor.scalar_type()).view(tensor.sizes()));
      at += size;
    }
  });
  return room;
}

void Call::started(int code, tersum_work_t* part) {
  if (code == TERSUM_OK) return parts_.push_back(part);
  for (tersum_work_t* other : parts_) tersum_work_free(other);
  throw_last_error();
}

c10::intrusive_ptr<c10d::Work> Call::start() {
  const bool has_steps = !steps_.empty();
  const auto finish = [steps = std::move(steps_)] {
    for (const auto& step : steps) step();
  };
  if (lane_) {
    auto& work = static_cast<DeviceWork&>(*work_);
    work.guard(backend_.communicator(), std::move(parts_), lane_->home());
    if (backend_.survives_failures()) work.block_in_wait();
    if (is_exchanging() && !c10d::isP2POp(work_->retrieveOpType()))
      current_stream(device_).synchronize();
    finish();  // in the stream's order
    work.mark_end();
  } else {
    if (has_steps) work_->then(finish);
    Work::start(work_, std::move(parts_));
  }
  backend_.started(work_);
  return work_;
}

}  // namespace tersum::torch
