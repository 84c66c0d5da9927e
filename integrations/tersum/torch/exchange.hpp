// A model's gradients, as DistributedDataParallel hands them over, through a GradientExchange.
#pragma once

#include <ATen/ATen.h>
#include <tersum/tersum.h>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <cstdint>
#include <map>
#include <string>
#include <tuple>
#include <vector>

#include "backend.hpp"
#include "work.hpp"

namespace tersum::torch {

class Exchange final : public ::torch::CustomClassHolder {
 public:
  /// Name, shape, dtype, place in the forward pass, the only rank that gets the result (or -1).
  using Gradient = std::tuple<std::string, std::vector<std::size_t>, at::ScalarType, int, int>;

  /// Collective over the group of `backend`. `device`: where the gradients are. `sum`: instead of
  /// the average. `momentum`: the optimizer's, which compressors may take over. `by_host`: hosts keep
  /// the residuals.
  Exchange(Backend& backend, const std::vector<Gradient>& gradients, c10::Device device,
           const std::string& compressor, const std::string& rules, bool sum, double momentum,
           bool by_host);
  ~Exchange() override;

  /// Hands gradients over. Its result is `result`, when all of them hold what they should.
  /// Each is contiguous, and of its declared device, dtype and number of elements.
  c10::intrusive_ptr<c10d::Work> submit(const std::vector<std::size_t>& indices,
                                        const std::vector<at::Tensor>& gradients,
                                        const at::Tensor& result);
  /// The others have no values in this step.
  void skip_rest();
  void commit();
  void rollback();
  // These four end the step first.
  at::Tensor save();
  /// What this rank has saved, or what all ranks have.
  void load(const std::vector<at::Tensor>& saved);
  void scale_residuals(double factor);
  void set_step(std::uint64_t step);
  bool has_state() const;
  /// What each gradient's compressor applies.
  std::vector<double> momenta() const;
  std::map<std::string, std::uint64_t> statistics() const;

 private:
  /// Throws unless `tensor` is what gradient `index` was declared as.
  void check_gradient(std::size_t index, const at::Tensor& tensor) const;

  const int rank_;
  const std::shared_ptr<FlightLog> flight_log_;
  const c10::Device device_;
  const std::chrono::milliseconds timeout_;
  const std::vector<Gradient> gradients_;
  tersum_exchange_t* exchange_ = nullptr;
  std::uint64_t submitted_ = 0;
};

}  // namespace tersum::torch
