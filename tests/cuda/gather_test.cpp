// Sums and conversions of tensors against the CPU's, element by element.
#include "cuda/compressors/gather.hpp"

#include <gtest/gtest.h>

#include <cmath>
#include <limits>
#include <vector>

#include "compressors/kernels/convert.hpp"
#include "conformance/compressors_support.hpp"
#include "cuda/copies.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu {
namespace {

using test::copy_now;

using tersum::test::Floats;

constexpr DType kTypes[] = {DType::Float32, DType::Float16, DType::BFloat16, DType::Float64};

/// Elements on the device, `skew` of them off alignment, with one more on each side.
class Tensor {
 public:
  Tensor(const Floats& values, DType dtype, std::size_t skew)
      : dtype_(dtype), count_(values.size()), start_(16 + skew * element_bytes(dtype)) {
    host_.resize(start_ + (count_ + 1) * element_bytes(dtype), std::byte{0x5a});
    compressors::from_float(values.data(), dtype, host_.data() + start_, count_);
    memory_ = DeviceBuffer(host_.size());
    copy_now(memory_.data(), host_.data(), host_.size());
  }

  void* data() const { return memory_.data() + start_; }
  Floats values() const {
    Floats values(count_);
    compressors::to_float(dtype_, host_.data() + start_, values.data(), count_);
    return values;
  }
  std::vector<std::byte> memory() const {
    std::vector<std::byte> bytes(host_.size());
    copy_now(bytes.data(), memory_.data(), bytes.size());
    return bytes;
  }

 private:
  DType dtype_;
  std::size_t count_, start_;
  DeviceBuffer memory_;
  std::vector<std::byte> host_;
};

class Gather : public testing::TestWithParam<std::tuple<std::size_t, std::size_t>> {
 protected:
  void SetUp() override {
    if (!has_device()) GTEST_SKIP() << "no GPU";
  }
};

TEST_P(Gather, ConvertsBetweenAllTypes) {
  const auto [skew, count] = GetParam();
  Floats values = tersum::test::gaussian(count, 3, 1e4f);
  values[0] = std::numeric_limits<float>::infinity();
  if (count > 9) values[3] = -0.0f, values[5] = 1e-7f, values[9] = -std::nanf("3");
  const Stream stream;
  for (const DType from : kTypes) {
    const Tensor input(values, from, skew);
    for (const DType to : kTypes) {
      const Tensor output(Floats(count), to, skew);
      convert(stream, input.data(), from, output.data(), to, count);
      stream.synchronize();
      EXPECT_TRUE(output.memory() == Tensor(input.values(), to, skew).memory())
          << to_string(from) << " to " << to_string(to);
    }
  }
}

TEST_P(Gather, AddsTermsInTheirOrderOntoOneOfThem) {
  const auto [skew, count] = GetParam();
  const Stream stream;
  for (const DType dtype : kTypes) {
    std::vector<Tensor> tensors;
    std::vector<const void*> terms;
    Floats mean(count);
    for (unsigned t = 0; t < 3; ++t) {
      const Tensor& term =
          tensors.emplace_back(tersum::test::gaussian(count, t, 100.0f), dtype, skew);
      terms.push_back(term.data());
      const Floats values = term.values();
      for (std::size_t i = 0; i < count; ++i) mean[i] += values[i];
    }
    for (float& value : mean) value /= 3;
    gather(stream, terms, dtype, 3, tensors[1].data(), dtype, count);
    stream.synchronize();
    EXPECT_TRUE(tensors[1].memory() == Tensor(mean, dtype, skew).memory()) << to_string(dtype);
  }
}

INSTANTIATE_TEST_SUITE_P(Layouts, Gather,
                         testing::Combine(testing::Values<std::size_t>(0, 1, 3),
                                          testing::Values<std::size_t>(1, 2048, 9001)));

TEST(GatherRules, RefusesIntegersMisalignedDataAndTooManyTerms) {
  if (!has_device()) GTEST_SKIP() << "no GPU";
  const DeviceBuffer memory(64);
  const Stream stream;
  std::byte* const data = memory.data();
  EXPECT_THROW(convert(stream, data, DType::Int32, data, DType::Float32, 4), Error);
  EXPECT_THROW(convert(stream, data + 2, DType::Float32, data, DType::Float32, 4), Error);
  for (const std::size_t count : {std::size_t{0}, kMostTerms + 1}) {
    const std::vector<const void*> terms(count, data);
    EXPECT_THROW(gather(stream, terms, DType::Float32, 1, data, DType::Float32, 4), Error);
  }
}

}  // namespace
}  // namespace tersum::gpu
