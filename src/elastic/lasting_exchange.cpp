#include "src/elastic/lasting_exchange.hpp"

#include <algorithm>
#include <cstring>
#include <limits>

#include "compressors/feedback.hpp"
#include "compressors/kernels/convert.hpp"
#include "src/collectives/reduce.hpp"

namespace tersum::elastic {
namespace {

constexpr std::size_t kAlignment = 64;

[[noreturn]] void refuse_unsupported(const std::string& what, const std::string& remedy) {
  throw Error(Code::Unsupported, "an elastic job cannot take " + what + ": " + remedy);
}

}  // namespace

LastingExchange::LastingExchange(const Communicator& alone, std::vector<Gradient> gradients,
                                 ExchangeOptions options)
    : gradients_(std::move(gradients)), options_(std::move(options)) {
  if (options_.op != ReduceOp::Average) refuse_unsupported("sums", "leave op at the average");
  for (const Gradient& gradient : gradients_) {
    const std::string name = "gradient " + gradient.key;
    if (gradient.memory != MemoryType::Host)
      refuse_unsupported(name + " in GPU memory", "copy it to host memory");
    if (gradient.owner) refuse_unsupported(name + " with an owner", "ranks change, so give none");
    if (!is_floating(gradient.dtype)) refuse_unsupported(name + " of integers", "use floats");
  }
  options_.in_place = true;
  options_.plan = "off";
  const ExchangePlan plan(*alone.state(), gradients_, options_);
  hash_ = plan.hash;
  for (std::size_t g = 0; g < gradients_.size(); ++g) {
    const Compressor& method = *plan.gradients[g].method;
    if (compressors::momentum_of(method) != 0)
      refuse_unsupported(method.spec() + ", which applies momentum", "leave that to the optimizer");
    first_step_with_estimates_.push_back(method.spec().find("+ef21") != std::string::npos
                                             ? method.traits().dense_steps
                                             : std::numeric_limits<std::uint64_t>::max());
    offsets_.push_back(offsets_.back() + (bytes_of(g) + kAlignment - 1) / kAlignment * kAlignment);
  }
}

std::size_t LastingExchange::bytes_of(std::size_t index) const {
  return gradients_[index].count * element_bytes(gradients_[index].dtype);
}

void LastingExchange::open(const Communicator& communicator, std::uint64_t step) {
  auto state = ExchangeState::open(communicator, gradients_, options_);
  if (!saved_.empty()) {
    const std::vector<std::span<const std::byte>> views(saved_.begin(), saved_.end());
    state->load(views, ExchangeState::Source::Member);
    if (saved_factor_ != 1) state->scale_residuals(saved_factor_);
  }
  state->share_common_state(communicator, !saved_.empty());
  state->set_step(step);
  step_ = step;
  state_ = std::move(state);
  communicator_ = communicator;
  saved_.clear();
  saved_factor_ = 1;
}

Communicator LastingExchange::close(std::span<const std::byte> result) {
  if (!state_) return {};
  bool counts = !result.empty() && !works_.empty();
  for (std::size_t g = 0; counts && g < gradients_.size(); ++g)
    counts =
        compressors::all_finite(gradients_[g].dtype, &result[offsets_[g]], gradients_[g].count);
  if (counts) state_->keep_abandoned_step();
  if (!works_.empty()) state_->rollback();
  auto saved = std::move(saved_);
  saved.insert(saved.begin(), state_->save());
  Communicator last = drop();
  saved_ = std::move(saved);
  return last;
}

Communicator LastingExchange::drop() noexcept {
  ExchangeStatistics sum;
  count(sum);
  earlier_ = sum;
  if (state_) state_->close();
  state_.reset();
  works_.clear();
  saved_.clear();
  return std::exchange(communicator_, {});
}

void LastingExchange::submit(std::size_t index, const void* data, std::span<std::byte> buffer) {
  const auto copy = buffer.subspan(offsets_[index], bytes_of(index));
  const bool is_estimate = is_mean_of_estimates(index, step_);
  if (data != nullptr) {
    const double weight = is_estimate && weight_ > 1 ? static_cast<double>(weight_) : 1;
    copy_scaled(index, data, 1 / weight, copy.data());
  } else if (is_estimate && !copy.empty()) {  // this estimate follows those of the others
    const std::span<const float> mean = state_->common_sum(index);
    compressors::from_float(mean.data(), gradients_[index].dtype, copy.data(), mean.size());
  } else {
    std::ranges::fill(copy, std::byte{0});
  }
  std::memcpy(&buffer[offsets_.back()], &step_, sizeof(step_));
  const Submission one{index, copy.data()};
  works_.push_back(state_->submit({&one, 1}, {}));
}

void LastingExchange::finish(const Crew& crew) {
  for (const Work& work : works_) crew.watch(work);
  state_->commit();
  ++step_;
  works_.clear();
}

void LastingExchange::abandon() {
  if (!works_.empty()) state_->abandon();
}

void LastingExchange::deliver(std::size_t index, std::span<const std::byte> result, double factor,
                              void* data) const {
  std::uint64_t step = 0;
  std::memcpy(&step, &result[offsets_.back()], sizeof(step));
  const bool is_mean = options_.over_senders || is_mean_of_estimates(index, step);
  copy_scaled(index, &result[offsets_[index]], is_mean ? 1 : factor, data);
}

void LastingExchange::copy_scaled(std::size_t index, const void* from, double factor,
                                  void* to) const {
  const Gradient& gradient = gradients_[index];
  if (gradient.count == 0) return;
  if (factor == 1) return static_cast<void>(std::memcpy(to, from, bytes_of(index)));
  const runtime::Arithmetic arithmetic(gradient.dtype, ReduceOp::Sum);
  std::vector<std::byte> wide(gradient.count * arithmetic.accumulator_bytes());
  arithmetic.load(wide.data(), from, gradient.count, factor);
  arithmetic.store(wide.data(), to, gradient.count, 1, 1);
}

void LastingExchange::scale_residuals(double factor) {
  if (state_) return state_->scale_residuals(factor);
  saved_factor_ *= factor;
}

void LastingExchange::count(ExchangeStatistics& sum) const {
  for (const ExchangeStatistics& one :
       {earlier_, state_ ? state_->statistics() : ExchangeStatistics()}) {
    sum.sent_bytes += one.sent_bytes;
    sum.link_sent_bytes += one.link_sent_bytes;
    sum.dense_bytes += one.dense_bytes;
    sum.slices += one.slices;
    sum.overdrawn_slices += one.overdrawn_slices;
  }
}

}  // namespace tersum::elastic
