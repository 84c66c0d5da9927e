#include "compressors/state/step_buffers.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <string>

namespace tersum::compressors {
namespace {

constexpr std::size_t kReservedRanges = 1024;

[[noreturn]] void refuse(const std::string& what) {
  throw Error(
      Code::InvalidArgument,
      "compressor state: " + what + "; it was saved for another gradient or another compressor");
}

/// Writes only what differs, so that released pages stay so.
void copy_changes(std::span<const std::byte> from, float* to) {
  constexpr std::size_t kPiece = 4096;
  for (std::size_t at = 0; at < from.size(); at += kPiece) {
    const std::size_t bytes = std::min(kPiece, from.size() - at);
    float* const piece = to + at / sizeof(float);
    if (std::memcmp(piece, from.data() + at, bytes) != 0)
      std::memcpy(piece, from.data() + at, bytes);
  }
}

}  // namespace

StepBuffers::StepBuffers(std::size_t arrays, std::size_t count,
                         std::unique_ptr<CompressorState> inner)
    : count_(count),
      current_(arrays, Array(count, 0.0f)),
      next_(arrays, Array(count, 0.0f)),
      inner_(std::move(inner)),
      written_(std::min(count, kReservedRanges)),
      behind_(std::min(count, kReservedRanges)) {}

void StepBuffers::mark_written(std::size_t offset, std::size_t count) {
  const std::lock_guard lock(mutex_);
  written_.add(offset, count);
}

void StepBuffers::release_zeros() noexcept {
  for (auto* arrays : {&current_, &next_})
    for (Array& array : *arrays) HugePages<float>::release_zeros(array.data(), array.size());
}

void StepBuffers::commit() noexcept {
  if (inner_) inner_->commit();
  if (written_.begin() == written_.end()) return;  // next_ may hold half of an abandoned step
  behind_.visit_without(written_, [this](std::size_t begin, std::size_t end) {
    for (std::size_t a = 0; a < current_.size(); ++a)
      std::copy(current_[a].data() + begin, current_[a].data() + end, next_[a].data() + begin);
  });
  current_.swap(next_);
  std::swap(behind_, written_);
  written_.clear();
}

void StepBuffers::rollback() noexcept {
  for (const auto& range : written_) behind_.add(range.begin, range.end - range.begin);
  written_.clear();
  if (inner_) inner_->rollback();
}

std::vector<std::byte> StepBuffers::save() const {
  SavedBuffers saved(current_.size(), count_);
  for (std::size_t a = 0; a < current_.size(); ++a)
    std::ranges::copy(current_[a], saved.array(a).begin());
  std::vector<std::byte> bytes = std::move(saved).bytes();
  if (inner_) {
    const auto more = inner_->save();
    bytes.insert(bytes.end(), more.begin(), more.end());
  }
  return bytes;
}

void StepBuffers::load(std::span<const std::byte> bytes) {
  std::uint64_t head[2];
  const std::size_t own = sizeof head + current_.size() * count_ * sizeof(float);
  if (bytes.size() < own) {
    refuse(std::to_string(bytes.size()) + " bytes, expected " + std::to_string(own));
  }
  std::memcpy(head, bytes.data(), sizeof head);
  if (head[0] != current_.size() || head[1] != count_) {
    refuse(std::to_string(head[0]) + " arrays of " + std::to_string(head[1]) +
           " elements, expected " + std::to_string(current_.size()) + " of " +
           std::to_string(count_));
  }
  if (!inner_ && bytes.size() != own) {
    refuse(std::to_string(bytes.size()) + " bytes, expected " + std::to_string(own));
  }
  const std::span<const std::byte> values = bytes.first(own).subspan(sizeof head);
  for (std::size_t at = 0; at < values.size(); at += sizeof(float)) {
    float value;
    std::memcpy(&value, values.data() + at, sizeof value);
    if (!std::isfinite(value)) refuse("an infinity or a NaN among the values");
  }
  if (inner_) inner_->load(bytes.subspan(own));
  for (std::size_t a = 0; a < current_.size(); ++a) {
    const auto array = values.subspan(a * count_ * sizeof(float), count_ * sizeof(float));
    copy_changes(array, current_[a].data());
    copy_changes(array, next_[a].data());
  }
  written_.clear();
  behind_.clear();
}

void refuse_state(const std::string& spec) {
  throw Error(Code::InvalidArgument,
              spec + ": compress() needs the state that make_state() of it gave");
}

void check_range(const std::string& spec, std::uint64_t offset, std::size_t count,
                 std::size_t all) {
  if (offset <= all && count <= all - offset) return;
  throw Error(Code::InvalidArgument, spec + ": elements " + std::to_string(offset) + " to " +
                                         std::to_string(offset + count) +
                                         " are not inside a state of " + std::to_string(all));
}

SavedBuffers::SavedBuffers(std::size_t arrays, std::size_t count)
    : bytes_(2 * sizeof(std::uint64_t) + arrays * count * sizeof(float)),
      arrays_(arrays),
      count_(count) {
  const std::uint64_t head[2] = {arrays, count};
  std::memcpy(bytes_.data(), head, sizeof head);
}

SavedBuffers::SavedBuffers(std::vector<std::byte> bytes) : bytes_(std::move(bytes)) {
  std::uint64_t head[2];
  if (bytes_.size() < sizeof head) refuse("cut off");
  std::memcpy(head, bytes_.data(), sizeof head);
  const std::size_t floats = (bytes_.size() - sizeof head) / sizeof(float);
  if (head[0] == 0 || head[0] > 16 || head[1] > floats / head[0]) refuse("it has no residuals");
  arrays_ = head[0];
  count_ = head[1];
}

std::span<float> SavedBuffers::array(std::size_t index) noexcept {
  std::byte* const first = bytes_.data() + 2 * sizeof(std::uint64_t);
  return {reinterpret_cast<float*>(first) + index * count_, count_};
}

}  // namespace tersum::compressors
