// The GPU's form of the passes that sparse methods are written in.
#pragma once

#include <cstddef>
#include <functional>
#include <span>
#include <vector>

#include "compressors/selection/passes.hpp"
#include "cuda/twins/rounds.hpp"
#include "cuda/twins/sparse/kernels.hpp"

namespace tersum::gpu::twins {

/// For one gradient in one step. Only sums and chosen elements cross PCIe, through page-locked
/// memory that serves again after each wait.
class SparsePasses final : public compressors::Passes {
 public:
  using Entries = compressors::Entries;

  /// The room for passes over `count` elements. With count 0 they can only put and clear.
  static RoomSize room(std::size_t count, const compressors::PassLimits& limits);
  /// Takes that from the front of both rooms, which must last until `stream` has done the passes.
  SparsePasses(tersum::Stream stream, std::size_t count, const compressors::PassLimits& limits,
               std::span<std::byte>& device_room, std::span<std::byte>& host_room);

  bool are_pending() override;
  /// So many elements can still be put before the next wait.
  std::size_t room_left() const noexcept { return (words_.size() - used_) / 2; }

  void tally(std::span<const float> x, compressors::Terms terms, float threshold,
             compressors::Tally& sums) override;
  void choose(std::span<const float> x, const compressors::ByRank& rule, Entries& chosen) override;
  void choose(std::span<const float> x, const compressors::ByThreshold& rule,
              Entries& chosen) override;
  void choose(std::span<const float> x, const compressors::ByChance& rule,
              Entries& chosen) override;
  void choose(std::span<const float> x, const compressors::ByBins& rule, Entries& chosen) override;
  void pick(std::span<const float> x, Entries& entries) override;
  void put(std::span<const compressors::Element> entries,
           const compressors::Destination& destination) override;
  void clear(std::span<float> x) override;
  void zero_nonfinite(std::span<float> x) override;
  void accumulate(std::span<const float> gradient, float scale, float momentum,
                  const compressors::MomentumArrays& arrays) override;

 private:
  /// Host memory until the end of the next wait.
  template <class T>
  T* on_host(std::size_t count);
  template <class Rule>
  void choose_up_to(std::size_t most, std::span<const float> x, const Rule& rule, Entries& chosen);

  tersum::Stream stream_;
  std::size_t near_size_;
  sparse::Workspace workspace_{};
  sparse::List near_{};
  std::uint32_t* size_ = nullptr;
  float* runs_ = nullptr;
  std::span<std::uint32_t> words_;
  std::size_t used_ = 0;
  std::vector<std::function<void()>> after_wait_;  // they hand results out
  bool is_waiting_ = false;
  Entries near_copy_;  // what near_ holds, if that is known
};

}  // namespace tersum::gpu::twins
