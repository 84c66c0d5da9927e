// What PyTorch holds of an operation of ours.
#pragma once

#include <ATen/ATen.h>
#include <tersum/tersum.h>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <chrono>
#include <functional>
#include <memory>
#include <string>
#include <vector>

namespace tersum::torch {

/// Throws torch's error for the last one of ours: DistBackendError with its text.
[[noreturn]] void throw_last_error();
inline void check(int code) {
  if (code != TERSUM_OK) throw_last_error();
}

/// Before Python ends: waits for callbacks, and lets no other ones begin.
void finish_callbacks(std::chrono::milliseconds timeout);

bool is_python_ending() noexcept;

/// One call, or several that end together. Ends without being asked: whoever drops it loses
/// nothing.
class Work : public c10d::Work {
 public:
  Work(int rank, c10d::OpType type, const char* title, const std::vector<at::Tensor>& inputs,
       std::vector<at::Tensor> results, std::uint64_t sequence, std::chrono::milliseconds timeout);

  /// Tensors that stay alive until the operation has ended.
  void keep(at::Tensor tensor) { kept_.push_back(std::move(tensor)); }
  /// What is to be done with the results before anybody sees them. Once, before start().
  void then(std::function<void()> finish) { finish_ = std::move(finish); }
  /// The operation consists of these; takes them over.
  static void start(const c10::intrusive_ptr<Work>& work, std::vector<tersum_work_t*> parts);

  bool isCompleted() override;
  bool isSuccess() const override;
  bool wait(std::chrono::milliseconds timeout = kNoTimeout) override;
  void synchronize() override { wait(); }
  void abort() override {}
  std::vector<at::Tensor> result() override { return results_; }
  int sourceRank() const override { return source_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override;
  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() override { return outcome_future_; }
  // Overrides only from PyTorch 2.16 on.
  bool hasFutureResult() const { return true; }
  /// Milliseconds from the call to its end.
  float getDuration() const override;
  std::uint64_t getSequencenumber() const override { return sequence_; }
  // Overrides only where PyTorch asks for it, from 2.12 on.
  std::chrono::milliseconds getTimeout() const { return timeout_; }

 protected:
  /// Throws: the operation takes longer than the caller wants to wait.
  [[noreturn]] static void throw_late(std::chrono::milliseconds timeout);

  std::vector<at::Tensor> results_, kept_;
  std::vector<tersum_work_t*> parts_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
  const c10::intrusive_ptr<c10::ivalue::Future> outcome_future_ =
      c10::make_intrusive<c10::ivalue::Future>(c10::IntType::get());

 private:
  static void on_part(void* context, int code, const char* message);
  static void after_parts(void* context, int code, const char* message);
  /// Once the work has ended. The first caller does it, and runs the future's callbacks.
  void complete_future();

  std::function<void()> finish_;
  const std::uint64_t sequence_;
  const std::chrono::milliseconds timeout_;
  int source_ = -1;
  int code_ = TERSUM_OK;  // of failure_
  const std::chrono::steady_clock::time_point begun_ = std::chrono::steady_clock::now();
  std::atomic<float> milliseconds_{-1};
  std::atomic<std::size_t> pending_{0};
  std::atomic<bool> completes_future_{false};
  bool future_is_out_ = false;     // getFuture() has been called; guarded by mutex_
  std::string failure_;            // of the first part that has failed; guarded by mutex_
  c10::intrusive_ptr<Work> self_;  // while it is under way
};

/// The calls between startCoalescing() and endCoalescing(), as one.
c10::intrusive_ptr<c10d::Work> as_one_work(std::vector<c10::intrusive_ptr<c10d::Work>> works);

}  // namespace tersum::torch
