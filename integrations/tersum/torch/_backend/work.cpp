#include "work.hpp"

#include <torch/csrc/distributed/c10d/exception.h>

#include <algorithm>
#include <atomic>
#include <utility>

#include "device.hpp"
#include "device_work.hpp"
#include "flight_recorder.hpp"

namespace tersum::torch {
namespace {

/// Where results are, but for host memory: futures want to know.
std::vector<c10::Device> devices_of(const std::vector<at::Tensor>& tensors) {
  if (tensors.empty() || tensors.front().is_cpu()) return {};
  return {tensors.front().device()};
}

std::atomic<bool> python_ends{false};

class Batch final : public c10d::Work {
 public:
  explicit Batch(std::vector<c10::intrusive_ptr<c10d::Work>> works) : works_(std::move(works)) {}

  bool isCompleted() override {
    return std::ranges::all_of(works_, [](const auto& work) { return work->isCompleted(); });
  }
  bool isSuccess() const override {
    return std::ranges::all_of(works_, [](const auto& work) { return work->isSuccess(); });
  }
  bool wait(std::chrono::milliseconds timeout) override {
    return std::ranges::all_of(works_, [&](const auto& work) { return work->wait(timeout); });
  }
  /// A future of futures knows no streams, so the current stream waits for the calls on GPUs now.
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override {
    c10::List<c10::intrusive_ptr<c10::ivalue::Future>> futures(
        c10::FutureType::create(c10::ListType::create(c10::TensorType::get())));
    for (const auto& work : works_) {
      if (dynamic_cast<DeviceWork*>(work.get()) != nullptr) work->wait();
      futures.push_back(work->getFuture());
    }
    return c10::collectAll(futures);
  }

 private:
  const std::vector<c10::intrusive_ptr<c10d::Work>> works_;
};

}  // namespace

void finish_callbacks(std::chrono::milliseconds timeout) {
  await_device_calls(nullptr, timeout);
  abandon_device_calls(nullptr);
  python_ends = true;
  tersum_finish_callbacks(timeout.count());
}

bool is_python_ending() noexcept {
  return python_ends;
}

c10::intrusive_ptr<c10d::Work> as_one_work(std::vector<c10::intrusive_ptr<c10d::Work>> works) {
  return c10::make_intrusive<Batch>(std::move(works));
}

void throw_last_error() {
  C10_THROW_ERROR(DistBackendError, tersum_last_error());
}

Work::Work(int rank, c10d::OpType type, const char* title, const std::vector<at::Tensor>& inputs,
           std::vector<at::Tensor> results, std::uint64_t sequence,
           std::chrono::milliseconds timeout)
    : c10d::Work(rank, type, title, inputs),
      results_(std::move(results)),
      future_(c10::make_intrusive<c10::ivalue::Future>(
          c10::ListType::create(c10::TensorType::get()), devices_of(results_))),
      sequence_(sequence),
      timeout_(timeout) {}

void Work::start(const c10::intrusive_ptr<Work>& work, std::vector<tersum_work_t*> parts) {
  work->self_ = work;
  work->pending_ = parts.size() + 1;  // no end before all are told of
  work->parts_ = std::move(parts);
  for (const tersum_work_t* part : work->parts_)
    if (const int code = tersum_work_on_complete(part, &Work::on_part, work.get());
        code != TERSUM_OK)
      on_part(work.get(), code, tersum_last_error());
  on_part(work.get(), TERSUM_OK, "");
}

/// On the engine's thread, so that who waits need not wait for another one. It must not take
/// Python's lock, which the end of a tensor may want.
void Work::on_part(void* context, int code, const char* message) {
  Work& work = *static_cast<Work*>(context);
  if (code != TERSUM_OK) {
    const std::lock_guard lock(work.mutex_);
    if (work.failure_.empty()) {
      // Programs look for the words that Gloo and NCCL use.
      work.failure_ = (code == TERSUM_TIMEOUT ? "Timed out: " : "") + std::string(message);
      work.code_ = code;
    }
  }
  if (work.pending_.fetch_sub(1) > 1) return;
  work.milliseconds_ =
      std::chrono::duration<float, std::milli>(std::chrono::steady_clock::now() - work.begun_)
          .count();
  if (!work.parts_.empty()) tersum_work_source(work.parts_.front(), &work.source_);
  if (!work.finish_ && work.failure_.empty()) work.finish();
  if (work.parts_.empty() ||
      tersum_work_then(work.parts_.front(), &Work::after_parts, context) != TERSUM_OK)
    after_parts(context, code, message);
}

/// On a thread that may block: the rest, callbacks of users among it.
void Work::after_parts(void* context, int /*code*/, const char* /*message*/) {
  if (python_ends) return;  // it is never destroyed: that could want Python's lock
  Work& work = *static_cast<Work*>(context);
  const auto self = std::exchange(work.self_, {});
  // The future may end here. PyTorch 2.11 then returns to this thread's GPU, and makes a context.
  if (const auto& devices = work.future_->devices(); !devices.empty())
    c10::impl::VirtualGuardImpl(devices.front().type()).uncheckedSetDevice(devices.front());
  for (tersum_work_t* part : work.parts_) tersum_work_free(part);
  run_abort_hooks(work.code_);  // before the program hears of it, and ends
  std::exception_ptr error;
  try {
    if (!work.failure_.empty()) C10_THROW_ERROR(DistBackendError, work.failure_);
    if (work.finish_) work.finish_();
  } catch (...) {
    error = std::current_exception();
  }
  if (!work.c10d::Work::isCompleted()) {
    work.finish_ = nullptr;
    work.kept_.clear();
    work.finish(error);
  }
  work.complete_future();  // before anything that may want Python's lock: its holder may be waiting
  work.kept_.clear();
  work.outcome_future_->markCompleted(work_result(work.code_));
}

float Work::getDuration() const {
  TORCH_CHECK(milliseconds_ >= 0, "getDuration(): the call has not ended, or was made on a GPU");
  return milliseconds_;
}

void Work::complete_future() {
  if (completes_future_.exchange(true)) return;
  if (const std::exception_ptr error = exception()) return future_->setError(error);
  // A future takes this thread's GPU for its callbacks, and lets them wait for this thread's stream.
  c10::OptionalStreamGuard guard;
  if (!future_->devices().empty()) guard.reset_stream(idle_stream(future_->devices().front()));
  future_->markCompleted(c10::IValue(results_));
}

/// The future of a work that has ended is complete: PyTorch takes its value without waiting.
c10::intrusive_ptr<c10::ivalue::Future> Work::getFuture() {
  std::unique_lock lock(mutex_);
  const bool has_no_callbacks = !std::exchange(future_is_out_, true), has_ended = completed_;
  lock.unlock();
  if (has_ended && has_no_callbacks) complete_future();
  if (has_ended && !python_ends) future_->wait();
  return future_;
}

bool Work::isCompleted() {
  const std::lock_guard lock(mutex_);
  return completed_ && (!future_is_out_ || future_->completed());
}

bool Work::isSuccess() const {
  const std::lock_guard lock(mutex_);
  return completed_ && exception_ == nullptr;
}

void Work::throw_late(std::chrono::milliseconds timeout) {
  C10_THROW_ERROR(DistBackendError, "Operation timed out: it did not end within " +
                                        std::to_string(timeout.count()) + " ms, and goes on");
}

bool Work::wait(std::chrono::milliseconds timeout) {
  std::unique_lock lock(mutex_);
  const auto ended = [this] { return completed_; };
  if (timeout == kNoTimeout)
    cv_.wait(lock, ended);
  else if (!cv_.wait_for(lock, timeout, ended))
    throw_late(timeout);
  const std::exception_ptr error = exception_;
  const bool future_is_out = future_is_out_;
  lock.unlock();
  if (future_is_out && !python_ends) future_->wait();
  if (error) std::rethrow_exception(error);
  return true;
}

}  // namespace tersum::torch
