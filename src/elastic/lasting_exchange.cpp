#include "src/elastic/lasting_exchange.hpp"

#include <algorithm>
#include <cstring>
#include <limits>

#include "compressors/feedback.hpp"
#include "compressors/kernels/convert.hpp"
#include "src/collectives/reduce.hpp"
#include "src/exchange/device_gradients.hpp"
#include "src/session/package_variables.hpp"

namespace tersum::elastic {
namespace {

constexpr std::size_t kAlignment = 256;

[[noreturn]] void refuse_unsupported(const std::string& what, const std::string& remedy) {
  throw Error(Code::Unsupported, "an elastic job cannot take " + what + ": " + remedy);
}

void note_stream(std::vector<Stream>& streams, Stream stream) {
  if (std::ranges::count(streams, stream.handle, &Stream::handle) == 0) streams.push_back(stream);
}

}  // namespace

LastingExchange::LastingExchange(const Communicator& alone, std::vector<Gradient> gradients,
                                 ExchangeOptions options)
    : gradients_(std::move(gradients)), options_(std::move(options)) {
  if (options_.op != ReduceOp::Average) refuse_unsupported("sums", "leave op at the average");
  for (Gradient& gradient : gradients_) {
    const std::string name = "gradient " + gradient.key;
    if (gradient.owner) refuse_unsupported(name + " with an owner", "ranks change, so give none");
    if (!is_floating(gradient.dtype)) refuse_unsupported(name + " of integers", "use floats");
    gradient.undoes_momentum = false;  // deliver() does, since a result may come from another rank.
    const MemoryType memory = std::exchange(gradient.memory, MemoryType::Host);
    parts_.push_back({.bytes = gradient.count * element_bytes(gradient.dtype),
                      .is_on_device = memory != MemoryType::Host && gradient.count > 0});
    if (parts_.back().is_on_device && !device_) device_ = sync::make_device_memory({});
  }
  options_.in_place = true;
  options_.plan = "off";
  options_.residuals_by_host = false;
  const ExchangePlan plan(*alone.state(), gradients_, options_);
  hash_ = plan.hash;
  has_state_ = plan.has_state;
  for (std::size_t g = 0; g < gradients_.size(); ++g) {
    const Compressor& method = *plan.gradients[g].method;
    parts_[g].momentum = compressors::momentum_of(method);
    parts_[g].first_step_with_estimates = method.spec().contains("+ef21")
                                              ? method.traits().dense_steps
                                              : std::numeric_limits<std::uint64_t>::max();
    if (!parts_[g].is_on_device || !runtime::has_device_form(method)) continue;
    gradients_[g].memory = MemoryType::Cuda;
    hash_ = hash_ * 31 + g;
  }
  lay_out();
}

void LastingExchange::lay_out() {
  const auto place = [this](bool on_host) {
    for (std::size_t g = 0; g < parts_.size(); ++g) {
      if ((gradients_[g].memory == MemoryType::Host) != on_host) continue;
      parts_[g].offset = bytes_;
      bytes_ += (parts_[g].bytes + kAlignment - 1) / kAlignment * kAlignment;
    }
  };
  place(true);
  host_bytes_ = bytes_ += sizeof(step_);
  place(false);
}

// ---- memory ----

std::shared_ptr<void> LastingExchange::on_its_device() const {
  return device_ ? device_->make_current() : nullptr;
}

void LastingExchange::fit(StepBuffer& buffer) const {
  buffer.host.resize(host_bytes_);
  const std::size_t floats = (bytes_ - host_bytes_) / sizeof(float);
  if (buffer.device.values.size() >= floats) return;
  buffer.device = {};
  buffer.device = device_->allocate(floats, false);
}

std::vector<std::byte> LastingExchange::on_host(const StepBuffer& buffer) const {
  std::vector<std::byte> all = buffer.host;
  const std::size_t first = all.size();
  all.resize(bytes_);
  if (first < bytes_)
    device_->copy(&all[first], buffer.at(first), bytes_ - first, device_->own_stream());
  return all;
}

const void* LastingExchange::on_host(std::size_t index, const Submitted& given,
                                     std::vector<std::byte>& copy) const {
  if (given.data == nullptr || !given.is_on_device) return given.data;
  copy.resize(parts_[index].bytes);
  device_->copy(copy.data(), given.data, copy.size(), given.stream);
  return copy.data();
}

std::vector<std::byte> LastingExchange::scaled(std::size_t index, const Submitted& from,
                                               double factor) const {
  const Gradient& gradient = gradients_[index];
  const runtime::Arithmetic arithmetic(gradient.dtype, ReduceOp::Sum);
  std::vector<std::byte> copy, wide(gradient.count * arithmetic.accumulator_bytes());
  arithmetic.load(wide.data(), on_host(index, from, copy), gradient.count, factor);
  copy.resize(parts_[index].bytes);
  arithmetic.store(wide.data(), copy.data(), gradient.count, 1, 1);
  return copy;
}

// ---- epochs ----

void LastingExchange::open(Communicator communicator, std::uint64_t step) {
  const auto current = on_its_device();
  // A kernel that waits for a peer would hold the program's streams when that peer is lost.
  if (bytes_ > host_bytes_) communicator.share_device();
  auto state = ExchangeState::open(communicator, gradients_, options_, true);
  warn_of_wrong_variable(communicator, gradients_, options_);
  if (!saved_.empty()) {
    const std::vector<std::span<const std::byte>> views(saved_.begin(), saved_.end());
    state->load(views, ExchangeState::Source::Member);
    if (saved_factor_ != 1) state->scale_residuals(saved_factor_);
  }
  state->share_common_state(communicator, !saved_.empty());
  state->set_step(step);
  offered_.reset(new tersum::fetch::Residuals(state));
  step_ = step;
  state_ = std::move(state);
  communicator_ = std::move(communicator);
  saved_.clear();
  saved_factor_ = 1;
}

Communicator LastingExchange::close(std::span<const std::byte> result) {
  if (!state_) return {};
  const auto current = on_its_device();
  offered_.reset();
  bool counts = !result.empty() && !works_.empty();
  for (std::size_t g = 0; counts && g < gradients_.size(); ++g)
    counts = compressors::all_finite(gradients_[g].dtype, &result[parts_[g].offset],
                                     gradients_[g].count);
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
  offered_.reset();
  if (state_) state_->close();
  state_.reset();
  works_.clear();
  saved_.clear();
  return std::exchange(communicator_, {});
}

// ---- steps ----

void LastingExchange::submit(std::size_t index, const Submitted& given, StepBuffer& buffer) {
  const auto current = on_its_device();
  const Part& part = parts_[index];
  std::byte* const place = buffer.at(part.offset);
  const bool to_device = !buffer.is_on_host(part.offset);
  const bool is_estimate = is_mean_of_estimates(index, step_);
  Submitted from = given;
  std::vector<std::byte> made;
  if (given.data == nullptr) {
    made.resize(part.bytes);
    if (is_estimate && !made.empty()) {  // this estimate follows those of the others
      const std::vector<float> mean = state_->common_sum(index);
      compressors::from_float(mean.data(), gradients_[index].dtype, made.data(), mean.size());
    }
  } else if (is_estimate && weight_ > 1 && part.bytes > 0) {
    made = scaled(index, given, 1 / static_cast<double>(weight_));
  }
  if (!made.empty()) from = {made.data(), {}, false};
  if (!from.is_on_device) from.stream = to_device ? device_->own_stream() : Stream();
  if (from.is_on_device && to_device) {
    note_stream(streams_, from.stream);
    device_->start_copy(place, from.data, part.bytes, from.stream);
  } else if (from.is_on_device || to_device) {
    device_->copy(place, from.data, part.bytes, from.stream);
  } else if (part.bytes > 0) {
    std::memcpy(place, from.data, part.bytes);
  }
  std::memcpy(buffer.at(host_bytes_ - sizeof(step_)), &step_, sizeof(step_));
  const Submission one{index, place};
  works_.push_back(state_->submit({&one, 1}, to_device ? from.stream : Stream()));
}

void LastingExchange::await(const Crew& crew) const {
  for (const Work& work : works_) crew.watch(work);
}

void LastingExchange::commit() {
  const auto current = on_its_device();
  state_->commit();
  ++step_;
  works_.clear();
  streams_.clear();
}

void LastingExchange::abandon() {
  if (!works_.empty()) state_->abandon();
  for (const Stream stream : std::exchange(streams_, {})) device_->wait(stream);
}

void LastingExchange::deliver(const StepBuffer& result, double factor,
                              std::span<const std::optional<Submitted>> all,
                              runtime::Velocities& velocities) const {
  const auto current = on_its_device();
  std::uint64_t step = 0;
  std::memcpy(&step, result.at(host_bytes_ - sizeof(step)), sizeof(step));
  std::vector<Stream> streams;
  for (std::size_t g = 0; g < all.size(); ++g) {
    const Part& part = parts_[g];
    const Submitted to = all[g].value_or(Submitted());
    if (part.bytes == 0) continue;
    const Submitted from{const_cast<std::byte*>(result.at(part.offset)), to.stream,
                         !result.is_on_host(part.offset)};
    // A velocity is mostly of earlier steps, in which no rank was missing.
    const bool is_mean =
        factor == 1 || options_.over_senders || part.momentum != 0 || is_mean_of_estimates(g, step);
    const std::vector<std::byte> made =
        is_mean ? std::vector<std::byte>() : scaled(g, from, factor);
    const void* const source = is_mean ? from.data : made.data();
    if (!to.is_on_device) {
      std::memcpy(to.data, source, part.bytes);
    } else if (is_mean) {
      device_->start_copy(to.data, source, part.bytes, to.stream);
    } else {
      device_->copy(to.data, source, part.bytes, to.stream);
    }
    if (to.is_on_device) note_stream(streams, to.stream);
    velocities.look(g, to.data, to.stream);
    velocities.subtract(g, to.data, to.stream);
  }
  for (const Stream stream : streams) device_->wait(stream);
  velocities.commit_if_finite();
}

// ---- residuals ----

std::vector<std::byte> LastingExchange::residuals() const {
  const auto current = on_its_device();
  return state_ ? state_->save() : std::vector<std::byte>();
}

std::vector<std::vector<std::byte>> LastingExchange::fetch() const {
  if (!offered_ || !has_state_ || communicator_.rank() != 0) return {};
  const auto current = on_its_device();
  std::vector<std::vector<std::byte>> all = offered_->fetch(true, 1, {}).saved;
  if (std::ssize(all) != communicator_.size()) return {};
  all.erase(all.begin());
  return all;
}

bool LastingExchange::load(std::span<const std::span<const std::byte>> saved) {
  if (!state_ || saved.empty()) return !has_state_;
  const auto current = on_its_device();
  const Checkpoint first(saved.front());
  const bool fits = saved.size() == 1 && first.rank() == communicator_.rank() &&
                    first.size() == communicator_.size();
  state_->load(saved, fits ? ExchangeState::Source::Own : ExchangeState::Source::Member);
  state_->set_step(step_);
  return fits;
}

void LastingExchange::scale_residuals(double factor) {
  const auto current = on_its_device();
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
