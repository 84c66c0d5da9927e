// One call of PyTorch's on its way to the communicator.
#pragma once

#include <ATen/ATen.h>
#include <tersum/tersum.h>
#include <torch/csrc/distributed/c10d/Types.hpp>

#include <chrono>
#include <functional>
#include <vector>

#include "backend.hpp"
#include "device.hpp"
#include "device_work.hpp"
#include "reduction.hpp"
#include "work.hpp"

namespace tersum::torch {

/// Of each tensor.
std::vector<std::size_t> bytes_of(const std::vector<at::Tensor>& tensors);
/// Gives a tensor its result, in whatever thread.
void write(const at::Tensor& tensor, const at::Tensor& result);

/// Says whether TERSUM_SUM_COMPRESSOR is kept from this thread's calls. Returns whether it was.
bool set_exact_sums(bool are_exact);

/// Where a call goes.
struct Way {
  int peer = -1;  ///< of a message
  int tag = 0;
  /// GPUs have no kernel for it: their tensors go through host memory.
  bool through_host = false;
};

/// Collects what a call needs, in one go: buffers that are contiguous, what is to be done with
/// results, and the operations that it consists of.
class Call {
 public:
  using Tensors = std::vector<at::Tensor>;

  /// `timeout`: below 0 that of the back end.
  Call(Backend& backend, c10d::OpType type, const char* title, const Tensors& inputs,
       Tensors results, std::chrono::milliseconds timeout, Way way = {});

  /// The elements of a tensor, in order; stays alive with the work.
  at::Tensor input(const at::Tensor& tensor);
  /// The bytes of all, one after the other.
  at::Tensor input(const Tensors& tensors);
  /// Room for them: the tensor itself, or what is copied there in the end. `filled`: it begins with
  /// what the tensor holds.
  at::Tensor output(const at::Tensor& tensor, bool filled = false);
  at::Tensor output(const Tensors& tensors);
  /// For when all has come.
  void finish(std::function<void()> step) { steps_.push_back(std::move(step)); }
  const tersum_call_options_t* options() const { return &options_; }


  /// Starts one of the C interface's calls.
  template <class Function, class... Arguments>
  void add(Function function, Arguments... arguments) {
    tersum_work_t* part = nullptr;
    const int code = function(backend_.communicator(), arguments..., &options_, &part);
    started(code, part);
  }
  /// The same for reductions. `count`: elements, or those of each rank.
  template <class Function, class Count, class... Arguments>
  void reduce(Function function, const at::Tensor& from, void* to, Count count,
              const c10d::ReduceOp& op, Arguments... arguments) {
    const Reduction reduction = reduction_of(from.scalar_type(), op);
    options_.pre_scale = reduction.factor;
    add(function, from.data_ptr(), to, count, reduction.dtype, reduction.op, arguments...);
  }

  /// What PyTorch gets. Once, in the end.
  c10::intrusive_ptr<c10d::Work> start();

 private:
  at::Tensor plain(const at::Tensor& tensor) const;
  void started(int code, tersum_work_t* part);

  Backend& backend_;
  c10::Device device_;        // where the communicator finds tensors
  std::optional<Lane> lane_;  // if that is a GPU
  tersum_call_options_t options_ = TERSUM_CALL_OPTIONS_INIT;
  c10::intrusive_ptr<Work> work_;
  std::vector<std::function<void()>> steps_;
  std::vector<tersum_work_t*> parts_;
};

}  // namespace tersum::torch
