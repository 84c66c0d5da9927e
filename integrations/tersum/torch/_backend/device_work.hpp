// A call on GPU tensors, and what happens when it fails.
//
// wait() holds a stream, not the host, so the program has gone on by the time a call fails. No
// exception can stop the kernels that it has launched since. So a stream passes a call only when the
// host has seen it end, and the failure of a call that the program relies on ends the process.
#pragma once

#include <c10/core/Event.h>

#include <chrono>
#include <memory>
#include <optional>
#include <vector>

#include "work.hpp"

namespace tersum::torch {

/// True: wait() and getFuture() of later calls block the host, and throw if the call fails.
void set_blocking_wait(bool is_blocking);

/// Waits, at most `timeout`, for the GPU calls that the program relies on. Null: of all groups.
void await_device_calls(const tersum_comm_t* group, std::chrono::milliseconds timeout);
/// The program gives its pending GPU calls up: their failure does not end the process.
void abandon_device_calls(const tersum_comm_t* group);

struct Outcome;

/// Done when its stream has come so far.
class DeviceWork final : public Work {
 public:
  using Work::Work;
  ~DeviceWork() override;

  /// Takes over the call's operations, which are in the current stream. `home`: the caller's stream.
  void guard(const tersum_comm_t* group, std::vector<tersum_work_t*> parts,
             const c10::Stream& home);
  /// The call ends with what is in its stream now.
  void mark_end();
  /// As set_blocking_wait(true), for this call.
  void block_in_wait() noexcept { blocks_ = true; }

  bool isCompleted() override;
  bool isSuccess() const override;
  bool wait(std::chrono::milliseconds timeout = kNoTimeout) override;
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override;
  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() override;

 private:
  /// Before the results are handed to the program. Throws if the call has failed.
  void rely_on_results(std::chrono::milliseconds timeout);

  struct Place {
    c10::Stream home, own;
    c10::Event end;
  };
  std::unique_ptr<Place> place_;
  std::shared_ptr<Outcome> outcome_;
  bool blocks_ = false;
  bool home_has_waited_ = false;
  std::atomic<bool> outcome_is_asked_for_{false};
};

}  // namespace tersum::torch
