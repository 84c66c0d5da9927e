#include "src/elastic/late_gradients.hpp"

#include <algorithm>
#include <utility>

#include "src/collectives/reduce.hpp"

namespace tersum::elastic {

LateGradients::LateGradients(const LastingExchange& exchange) : exchange_(exchange) {
  constexpr std::size_t kAlignment = sizeof(double);
  for (std::size_t g = 0; g < exchange.gradients(); ++g) {
    const Gradient& gradient = exchange.gradient(g);
    parts_.push_back({gradient.dtype, gradient.count, bytes_});
    const std::size_t bytes = gradient.count * element_bytes(gradient.dtype);
    bytes_ += (bytes + kAlignment - 1) / kAlignment * kAlignment;
  }
}

void LateGradients::add(std::span<const std::optional<Submitted>> gradients) {
  bool is_zero = true;
  std::vector<std::byte> copy;
  for (std::size_t g = 0; g < parts_.size() && is_zero; ++g) {
    const auto* const data = static_cast<const std::byte*>(
        exchange_.on_host(g, gradients[g].value_or(Submitted()), copy));
    const std::size_t bytes =
        data == nullptr ? 0 : parts_[g].count * element_bytes(parts_[g].dtype);
    is_zero = std::all_of(data, data + bytes, [](std::byte one) { return one == std::byte{0}; });
  }
  if (is_zero) return;
  const std::lock_guard lock(mutex_);
  ++sum_.count;
  for (std::size_t g = 0; g < parts_.size(); ++g)
    add_to(sum_, g, gradients[g].value_or(Submitted()));
}

void LateGradients::add(const Sum& other) {
  if (other.count == 0) return;
  if (other.bytes.size() != bytes_)
    throw Error(Code::Protocol, "a rank that leaves has sent late gradients of another size");
  const std::lock_guard lock(mutex_);
  sum_.count += other.count;
  for (std::size_t g = 0; g < parts_.size(); ++g)
    add_to(sum_, g, other.bytes.data() + parts_[g].offset);
}

LateGradients::Sum LateGradients::take() {
  const std::lock_guard lock(mutex_);
  return std::exchange(sum_, {});
}

Submitted LateGradients::add_to(Sum& sum, std::size_t index, const Submitted& given) const {
  std::vector<std::byte> copy;
  return {add_to(sum, index, exchange_.on_host(index, given, copy)), {}, false};
}

void* LateGradients::add_to(Sum& sum, std::size_t index, const void* data) const {
  const Part& part = parts_[index];
  sum.bytes.resize(bytes_);
  void* const place = sum.bytes.data() + part.offset;
  if (data == nullptr || part.count == 0) return place;
  const runtime::Arithmetic arithmetic(part.dtype, ReduceOp::Sum);
  std::vector<std::byte> wide(part.count * arithmetic.accumulator_bytes());
  arithmetic.load(wide.data(), place, part.count, 1);
  arithmetic.combine(wide.data(), data, part.count, 1);
  arithmetic.store(wide.data(), place, part.count, 1, 1);
  return place;
}

}  // namespace tersum::elastic
