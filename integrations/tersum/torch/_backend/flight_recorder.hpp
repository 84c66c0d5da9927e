// PyTorch's flight recorder, from 2.16 on. It sees the calls that pass PyTorch's dispatcher by
// itself. Here is the dump after a failure.
#pragma once

#include <ATen/ATen.h>
#include <tersum/tersum.h>
#include <torch/version.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <cstdint>

#define TERSUM_HAS_FLIGHT_RECORDER (TORCH_VERSION_MAJOR * 100 + TORCH_VERSION_MINOR >= 216)

namespace tersum::torch {

/// A backend whose abort hooks run in run_abort_hooks().
class HookedBackend : public c10d::Backend {
 public:
  using c10d::Backend::Backend;
  ~HookedBackend() override;

#if TERSUM_HAS_FLIGHT_RECORDER
  bool supportsAbortHooks() const override { return true; }
  void registerAbortHook(std::int64_t id, c10d::AbortHook hook) override;
  void unregisterAbortHook(std::int64_t id) override;
#endif
};

/// If `code` is that of a timeout or a lost rank: runs the hooks of all groups, which write the
/// recorder's file. Blocks, and may take Python's lock.
void run_abort_hooks(int code) noexcept;

/// Runs them also when another rank's call fails. The rank that does not come is in no call, and
/// its file is needed most.
void run_abort_hooks_on_failure(const tersum_comm_t* communicator);

/// The value of c10d::Work::getFutureResult() for one of Tersum's codes.
c10::IValue work_result(int code);

}  // namespace tersum::torch
