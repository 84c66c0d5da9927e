// The kernel that compares shards with what an all-gather has sent of them.
#include "cuda/delta/comparison.hpp"

#include <gtest/gtest.h>

#include <cstring>
#include <random>
#include <vector>

#include "compressors/kernels/convert.hpp"
#include "cuda/copies.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/device.hpp"

namespace tersum::gpu::test::of_comparison {
namespace {

using Cast = SentTensor::Cast;

/// Tensors on the GPU, each with its cast and its count of elements, and what was sent of them.
class Sent {
 public:
  Sent(const std::vector<std::pair<Cast, std::size_t>>& tensors, std::size_t skew)
      : table_(tensors.size() * sizeof(SentTensor)), skew_(skew) {
    std::mt19937 random(1);
    std::normal_distribution<float> normal;
    std::vector<std::byte> sent;
    for (const auto& [cast, count] : tensors) {
      std::vector<float> values(count);
      for (float& value : values) value = normal(random);
      const std::size_t begin = sent.size();
      sent.resize(begin + (cast == Cast::None ? count : 2 * count));
      if (cast == Cast::None)
        std::memcpy(&sent[begin], values.data(), count);
      else
        compressors::from_float(values.data(),
                                cast == Cast::ToFloat16 ? DType::Float16 : DType::BFloat16,
                                &sent[begin], count);
      const DeviceBuffer& data = data_.emplace_back(cast == Cast::None ? count : 4 * count);
      copy_now(data.data(), values.data(), data.bytes());
      table_.as<SentTensor>()[data_.size() - 1] = {begin, sent.size(), data.data(), cast};
    }
    sent_ = DeviceBuffer(skew + sent.size());
    copy_now(sent_.data() + skew, sent.data(), sent.size());
  }

  std::size_t bytes() const { return sent_.bytes() - skew_; }
  const SentTensor& tensor(std::size_t i) const { return table_.as<SentTensor>()[i]; }

  bool differs() const {
    *result_.as<Inequality>() = {};
    compare_with_sent({}, sent_.data() + skew_, bytes(), table_.as<SentTensor>(), data_.size(),
                      result_.as<Inequality>());
    check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
    return result_.as<Inequality>()->is_found();
  }
  bool differs_with_a_flipped_bit(std::size_t at) const {
    flip(at);
    const bool found = differs();
    flip(at);
    return found;
  }

 private:
  void flip(std::size_t at) const {
    std::byte byte{};
    copy_now(&byte, sent_.data() + skew_ + at, 1);
    byte ^= std::byte{1};
    copy_now(sent_.data() + skew_ + at, &byte, 1);
  }

  std::vector<DeviceBuffer> data_;
  DeviceBuffer sent_;
  PinnedBuffer table_, result_{sizeof(Inequality)};
  std::size_t skew_;
};

TEST(ComparisonKernel, SeesOneBitAtTheEndsOfEveryTensorAndBlockAtAnyAlignment) {
  if (!has_device()) GTEST_SKIP() << "no GPU";
  load_comparison_kernel();
  constexpr std::size_t kBlockBytes = 256 << 10;
  // With a first tensor of odd length, a rounded value lies across the end of a block.
  for (const auto& [first, skew] : {std::pair<std::size_t, std::size_t>{32, 0}, {32, 2}, {7, 0}}) {
    const std::vector<std::pair<Cast, std::size_t>> tensors{{Cast::None, first},
                                                            {Cast::ToFloat16, 4000},
                                                            {Cast::ToBFloat16, 140'003},
                                                            {Cast::ToBFloat16, 5},
                                                            {Cast::None, 250'001}};
    const Sent sent(tensors, skew);
    EXPECT_FALSE(sent.differs()) << first << ", " << skew;
    std::vector<std::size_t> places{kBlockBytes - 1, kBlockBytes, 2 * kBlockBytes};
    for (std::size_t i = 0; i < tensors.size(); ++i)
      places.insert(places.end(), {sent.tensor(i).begin, sent.tensor(i).end - 1});
    for (const std::size_t at : places)
      EXPECT_TRUE(sent.differs_with_a_flipped_bit(at)) << first << ", " << skew << ", " << at;
  }
}

}  // namespace
}  // namespace tersum::gpu::test::of_comparison
