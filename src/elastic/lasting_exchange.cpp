#include "src/elastic/lasting_exchange.hpp"

#include <algorithm>
#include <cstring>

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
    if (const Compressor& method = *plan.gradients[g].method; compressors::momentum_of(method) != 0)
      refuse_unsupported(method.spec() + ", which applies momentum", "leave that to the optimizer");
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
  if (data == nullptr) {
    std::ranges::fill(copy, std::byte{0});
  } else if (!copy.empty()) {
    std::memcpy(copy.data(), data, copy.size());
  }
  const Submission one{index, copy.data()};
  works_.push_back(state_->submit({&one, 1}, {}));
}

void LastingExchange::finish(const Crew& crew) {
  for (const Work& work : works_) crew.watch(work);
  state_->commit();
  works_.clear();
}

void LastingExchange::abandon() {
  if (!works_.empty()) state_->abandon();
}

void LastingExchange::deliver(std::size_t index, std::span<const std::byte> result, double factor,
                              void* data) const {
  const auto values = result.subspan(offsets_[index], bytes_of(index));
  if (values.empty()) return;
  if (factor == 1 || options_.over_senders)
    return static_cast<void>(std::memcpy(data, values.data(), values.size()));
  const Gradient& gradient = gradients_[index];
  const runtime::Arithmetic arithmetic(gradient.dtype, ReduceOp::Sum);
  std::vector<std::byte> wide(gradient.count * arithmetic.accumulator_bytes());
  arithmetic.load(wide.data(), values.data(), gradient.count, factor);
  arithmetic.store(wide.data(), data, gradient.count, 1, 1);
}

void LastingExchange::scale_residuals(double factor) {
  if (state_) return state_->scale_residuals(factor);
  saved_factor_ *= factor;
}

void LastingExchange::count(ExchangeStatistics& sum) const {
  for (const ExchangeStatistics& one :
       {earlier_, state_ ? state_->statistics() : ExchangeStatistics()}) {
    sum.sent_bytes += one.sent_bytes;
    sum.dense_bytes += one.dense_bytes;
    sum.slices += one.slices;
    sum.overdrawn_slices += one.overdrawn_slices;
  }
}

}  // namespace tersum::elastic
