#include "device_work.hpp"

#include <torch/csrc/distributed/c10d/exception.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <set>
#include <string>
#include <utility>

#include "device.hpp"
#include "flight_recorder.hpp"

namespace tersum::torch {

/// What the host knows of a call. Guarded by the mutex of the PendingCalls.
struct Outcome {
  const tersum_comm_t* group = nullptr;
  int rank = 0;
  std::size_t pending_parts = 0;
  std::string failure;
  bool is_relied_on = false;  ///< kernels of the program may be waiting for its results
};

namespace {

struct PendingCalls {
  std::mutex mutex;
  std::condition_variable changed;
  std::set<std::shared_ptr<Outcome>> outcomes;
};

/// Never destroyed: calls may end while the process exits.
PendingCalls& pending_calls() {
  static auto& calls = *new PendingCalls;
  return calls;
}

std::atomic<bool> waits_block{false};

[[noreturn]] void end_process(const Outcome& outcome) {
  std::fprintf(stderr,
               "tersum: rank %d: a call on GPU tensors has failed: %s\n"
               "tersum: this process ends, because its GPU would go on with wrong values. Set "
               "TORCH_NCCL_BLOCKING_WAIT=1 to get an exception instead.\n",
               outcome.rank, outcome.failure.c_str());
  std::_Exit(EXIT_FAILURE);
}

/// The call's stream is held until this returns.
void on_part_end(void* context, int code, const char* message) {
  const std::unique_ptr<std::shared_ptr<Outcome>> shared(
      static_cast<std::shared_ptr<Outcome>*>(context));
  Outcome& outcome = **shared;
  PendingCalls& calls = pending_calls();
  std::unique_lock lock(calls.mutex);
  if (code != TERSUM_OK && outcome.failure.empty()) outcome.failure = message;
  if (code != TERSUM_OK && outcome.is_relied_on) {
    lock.unlock();
    run_abort_hooks(code);
    end_process(outcome);
  }
  if (--outcome.pending_parts == 0) calls.outcomes.erase(*shared);
  calls.changed.notify_all();
}

/// Completes a future when the last of a call's parts has ended.
struct PartsLeft {
  std::atomic<std::size_t> count;
  std::atomic<int> code{TERSUM_OK};
  c10::intrusive_ptr<c10::ivalue::Future> future;

  static void end_one(void* context, int code, const char* /*message*/) {
    auto* const left = static_cast<PartsLeft*>(context);
    if (code != TERSUM_OK) left->code = code;
    if (--left->count > 0 || is_python_ending()) return;
    left->future->markCompleted(work_result(left->code));
    delete left;
  }
};

bool belongs_to(const Outcome& outcome, const tersum_comm_t* group) {
  return group == nullptr || outcome.group == group;
}

}  // namespace

void set_blocking_wait(bool is_blocking) {
  waits_block = is_blocking;
}

void await_device_calls(const tersum_comm_t* group, std::chrono::milliseconds timeout) {
  PendingCalls& calls = pending_calls();
  std::unique_lock lock(calls.mutex);
  calls.changed.wait_for(lock, timeout, [&] {
    return std::ranges::none_of(calls.outcomes, [&](const auto& outcome) {
      return outcome->is_relied_on && belongs_to(*outcome, group);
    });
  });
}

void abandon_device_calls(const tersum_comm_t* group) {
  PendingCalls& calls = pending_calls();
  const std::lock_guard lock(calls.mutex);
  for (const auto& outcome : calls.outcomes)
    if (belongs_to(*outcome, group)) outcome->is_relied_on = false;
}

void DeviceWork::guard(const tersum_comm_t* group, std::vector<tersum_work_t*> parts,
                       const c10::Stream& home) {
  parts_ = std::move(parts);
  place_ = std::make_unique<Place>(
      Place{home, current_stream(home.device()), c10::Event(home.device_type())});
  outcome_ = std::make_shared<Outcome>(Outcome{group, rank_, parts_.size(), {}});
  if (!parts_.empty()) {
    const std::lock_guard lock(pending_calls().mutex);
    pending_calls().outcomes.insert(outcome_);
  }
  for (const tersum_work_t* part : parts_) {
    auto* const context = new std::shared_ptr(outcome_);
    const int code = tersum_work_guard(part, handle_of(place_->own), on_part_end, context);
    if (code != TERSUM_OK) on_part_end(context, code, tersum_last_error());
  }
}

void DeviceWork::mark_end() {
  place_->end.record(place_->own);
  finish();  // the host's part: profilers want to know
  future_->markCompleted(c10::IValue(results_));
}

/// Memory that nobody has waited for is used again when the call's stream has come past it.
DeviceWork::~DeviceWork() {
  for (tersum_work_t* part : parts_) tersum_work_free(part);
  if (!place_ || home_has_waited_) return;
  const c10::impl::VirtualGuardImpl devices(place_->own.device_type());
  for (const auto* tensors : {&results_, &kept_})
    for (const at::Tensor& tensor : *tensors)
      if (tensor.device() == place_->own.device())
        devices.recordDataPtrOnStream(tensor.storage().data_ptr(), place_->own);
}

void DeviceWork::rely_on_results(std::chrono::milliseconds timeout) {
  PendingCalls& calls = pending_calls();
  std::unique_lock lock(calls.mutex);
  const auto has_ended = [this] { return outcome_->pending_parts == 0; };
  if (timeout != kNoTimeout) {
    if (!calls.changed.wait_for(lock, timeout, has_ended)) throw_late(timeout);
  } else if (waits_block || blocks_) {
    calls.changed.wait(lock, has_ended);
  }
  if (!outcome_->failure.empty()) C10_THROW_ERROR(DistBackendError, outcome_->failure);
  outcome_->is_relied_on = true;
}

bool DeviceWork::isCompleted() {
  return place_->end.query();
}

bool DeviceWork::isSuccess() const {
  if (!place_->end.query()) return false;
  const std::lock_guard lock(pending_calls().mutex);
  return outcome_->failure.empty();
}

bool DeviceWork::wait(std::chrono::milliseconds timeout) {
  rely_on_results(timeout);
  const c10::Stream stream = current_stream(place_->own.device());
  stream.wait(place_->end);
  home_has_waited_ = home_has_waited_ || stream == place_->home;
  return true;
}

c10::intrusive_ptr<c10::ivalue::Future> DeviceWork::getFuture() {
  rely_on_results(kNoTimeout);
  return future_;
}

c10::intrusive_ptr<c10::ivalue::Future> DeviceWork::getFutureResult() {
  if (outcome_is_asked_for_.exchange(true)) return outcome_future_;
  auto* const left = new PartsLeft{parts_.size() + 1, TERSUM_OK, outcome_future_};
  for (const tersum_work_t* part : parts_) {
    const int code = tersum_work_then(part, PartsLeft::end_one, left);
    if (code != TERSUM_OK) PartsLeft::end_one(left, code, "");
  }
  PartsLeft::end_one(left, TERSUM_OK, "");
  return outcome_future_;
}

}  // namespace tersum::torch
