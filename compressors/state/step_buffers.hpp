// Residuals and momenta of one gradient. What a step writes is provisional until commit().
#pragma once

#include <cstddef>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "compressors/state/huge_pages.hpp"
#include "compressors/wire/written_ranges.hpp"
#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// Some arrays of `count` fp32 elements, zero at first. Each has committed values, which a step
/// reads, and next values, which it writes. What a step does not write keeps its committed value.
/// Threads may work on different parts at once. Call commit(), rollback(), save() and load()
/// between steps.
class StepBuffers final : public CompressorState {
 public:
  /// `inner` is the state of a wrapped compressor, or null; it follows all calls.
  StepBuffers(std::size_t arrays, std::size_t count, std::unique_ptr<CompressorState> inner);

  std::size_t count() const noexcept { return count_; }
  CompressorState* inner() const noexcept { return inner_.get(); }
  /// See common_state.hpp.
  void mark_common() noexcept { is_common_ = true; }
  bool is_common() const noexcept { return is_common_; }

  /// Elements from `offset` on of array `index`.
  const float* current(std::size_t index, std::size_t offset) const noexcept {
    return current_[index].data() + offset;
  }
  float* next(std::size_t index, std::size_t offset) noexcept {
    return next_[index].data() + offset;
  }
  /// Says that all arrays have next values for `count` elements from `offset` on. Allocates only
  /// after about a thousand parts that do not touch. Any thread.
  void mark_written(std::size_t offset, std::size_t count);

  /// Before the first step or load(): most elements will never be written, and take no memory.
  void release_zeros() noexcept;

  void commit() noexcept override;
  void rollback() noexcept override;

  /// See SavedBuffers.
  std::vector<std::byte> save() const override;
  void load(std::span<const std::byte> bytes) override;

 private:
  using Array = std::vector<float, HugePages<float>>;

  std::size_t count_;
  std::vector<Array> current_;
  std::vector<Array> next_;
  std::unique_ptr<CompressorState> inner_;
  bool is_common_ = false;
  std::mutex mutex_;
  WrittenRanges written_;
  WrittenRanges behind_;  // where next_ lacks values of current_, unless this step writes them
};

/// Error InvalidArgument: `state` is not what make_state() of the compressor `spec` gave, or has no
/// elements [offset, offset + count).
[[noreturn]] void refuse_state(const std::string& spec);
void check_range(const std::string& spec, std::uint64_t offset, std::size_t count, std::size_t all);

/// `state` as the State that make_state() of the compressor `spec` gave, with these elements.
template <class State = StepBuffers>
State& checked_state(CompressorState* state, const std::string& spec, std::uint64_t offset,
                     std::size_t count) {
  auto* const found = dynamic_cast<State*>(state);
  if (found == nullptr) refuse_state(spec);
  check_range(spec, offset, count, found->count());
  return *found;
}

/// What StepBuffers::save() gives, and the state of a GPU: uint64 arrays, uint64 count, the arrays,
/// then what the inner state has saved. To look into it, and to change it.
class SavedBuffers {
 public:
  /// Zeros.
  SavedBuffers(std::size_t arrays, std::size_t count);
  /// Error InvalidArgument if the bytes are none.
  explicit SavedBuffers(std::vector<std::byte> bytes);

  std::size_t arrays() const noexcept { return arrays_; }
  std::size_t count() const noexcept { return count_; }
  std::span<float> array(std::size_t index) noexcept;
  const std::vector<std::byte>& bytes() const& noexcept { return bytes_; }
  std::vector<std::byte> bytes() && noexcept { return std::move(bytes_); }

 private:
  std::vector<std::byte> bytes_;
  std::size_t arrays_ = 0, count_ = 0;
};

}  // namespace tersum::compressors
