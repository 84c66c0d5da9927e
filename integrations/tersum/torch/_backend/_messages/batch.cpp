// Batches of calls: what lies between startCoalescing() and endCoalescing().
//
// A large send on a GPU waits for its receive, and holds up a hardware queue meanwhile. If two ranks
// both send first, their receives may lie behind that. So a batch's messages start as one call.
#include <ATen/Context.h>
#include <ATen/DeviceAccelerator.h>

#include <memory>
#include <utility>
#include <vector>

#include "../backend.hpp"
#include "../call.hpp"

namespace tersum::torch {

/// Messages on a GPU that start together.
class HeldMessages {
 public:
  struct Message {
    at::Tensor tensor;
    int peer;
    bool sending;
  };

  void add(Message message) { messages_.push_back(std::move(message)); }
  bool is_open() const noexcept { return !messages_.empty(); }

  /// The first caller starts them.
  const Backend::Ptr& work(Backend& backend) {
    if (is_open()) work_ = start(backend, std::exchange(messages_, {}));
    TORCH_CHECK(work_, "this message belongs to a batch that could not be started");
    return work_;
  }

 private:
  /// In the stream that the first message would have had alone.
  static Backend::Ptr start(Backend& backend, const std::vector<Message>& messages) {
    Call::Tensors sent, received;
    for (const Message& message : messages)
      (message.sending ? sent : received).push_back(message.tensor);
    const Message& first = messages.front();
    Call call(backend, first.sending ? c10d::OpType::SEND : c10d::OpType::RECV,
              "tersum:send_receive", sent, received, c10d::kUnsetTimeout, {first.peer});
    std::vector<tersum_message_t> ends;
    for (const auto& [tensor, peer, sending] : messages) {
      // Filling a copy loads its kernel now, and not behind the receive: see Backend::recv().
      const at::Tensor data = sending ? call.input(tensor) : call.output(tensor, true);
      ends.push_back({data.data_ptr(), data.nbytes(), TERSUM_UINT8, peer, sending ? 1 : 0});
    }
    call.add(tersum_send_receive, ends.data(), ends.size());
    return call.start();
  }

  std::vector<Message> messages_;
  Backend::Ptr work_;
};

namespace {

/// Of one held message. Asking it starts the messages, so none is lost if its batch never ends.
class HeldWork final : public c10d::Work {
 public:
  HeldWork(Backend& backend, std::shared_ptr<HeldMessages> messages, c10d::OpType type)
      : c10d::Work(backend.getRank(), type),
        backend_(c10::intrusive_ptr<Backend>::reclaim_copy(&backend)),
        messages_(std::move(messages)) {}

  bool isCompleted() override { return all().isCompleted(); }
  bool isSuccess() const override { return all().isSuccess(); }
  bool wait(std::chrono::milliseconds timeout) override { return all().wait(timeout); }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return all().getFuture(); }

 private:
  c10d::Work& all() const { return *messages_->work(*backend_); }

  const c10::intrusive_ptr<Backend> backend_;
  const std::shared_ptr<HeldMessages> messages_;
};

}  // namespace

bool Backend::supportsCoalescing() const {
  const std::optional<c10::DeviceType> type = at::accelerator::getAccelerator(false);
  if (!type || !is_gpu(c10::Device(*type))) return false;
  // Fake tensors make PyTorch count a GPU where there is none.
  if (*type == c10::DeviceType::CUDA && !at::hasCUDA()) return false;
  const auto& hooks = at::globalContext().getAcceleratorHooksInterface(type);
  for (c10::DeviceIndex index = 0; index < at::accelerator::deviceCount(); ++index)
    if (hooks.hasPrimaryContext(index)) return true;
  return false;
}

void Backend::startCoalescing() {
  batch_.emplace();
  held_.reset();
}

Backend::Ptr Backend::endCoalescing() {
  TORCH_CHECK(batch_, "endCoalescing() without startCoalescing()");
  std::vector<Ptr> works = *std::exchange(batch_, std::nullopt);
  if (const auto held = std::exchange(held_, {}); held && held->is_open())
    works.push_back(held->work(*this));
  return as_one_work(std::move(works));
}

Backend::Ptr Backend::hold_for_batch(const at::Tensor& tensor, int peer, int tag, bool sending) {
  if (!batch_ || !is_gpu(tensor.device()) || tag != 0 || peer == TERSUM_ANY_RANK) return {};
  if (!held_ || !held_->is_open()) held_ = std::make_shared<HeldMessages>();
  held_->add({tensor, peer, sending});
  return c10::make_intrusive<HeldWork>(*this, held_,
                                       sending ? c10d::OpType::SEND : c10d::OpType::RECV);
}

}  // namespace tersum::torch
