// The fused calls of lean against the CPU: 16-bit floats in and out, and sums of payloads.
#include <gtest/gtest.h>

#include <cstring>
#include <tuple>

#include "compressors/kernels/convert.hpp"
#include "conformance/hard_tensors.hpp"
#include "cuda/compressor_support.hpp"
#include "cuda/copies.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu::test {
namespace {

class DeviceLean : public testing::TestWithParam<std::tuple<int, DType>> {
 protected:
  void SetUp() override {
    if (!has_device()) GTEST_SKIP() << "no GPU";
    cpu_ = make_compressor("lean:bits=" + std::to_string(std::get<0>(GetParam())));
    coder_ = DeviceCompressor::make(*cpu_);
    ASSERT_TRUE(coder_->is_fused());
  }

  static DType dtype() { return std::get<1>(GetParam()); }
  static Bytes narrowed(const Floats& x) {
    Bytes bytes(x.size() * element_bytes(dtype()));
    compressors::from_float(x.data(), dtype(), bytes.data(), x.size());
    return bytes;
  }
  static Floats widened(const Bytes& bytes) {
    Floats x(bytes.size() / element_bytes(dtype()));
    compressors::to_float(dtype(), bytes.data(), x.data(), x.size());
    return x;
  }
  /// A copy on the device, behind `shift` bytes.
  static DeviceBuffer uploaded(const Bytes& bytes, std::size_t shift = 0) {
    DeviceBuffer buffer(shift + bytes.size());
    copy_now(buffer.data() + shift, bytes.data(), bytes.size());
    return buffer;
  }
  static Bytes downloaded(const DeviceBuffer& buffer, std::size_t shift = 0) {
    Bytes bytes(buffer.bytes() - shift);
    copy_now(bytes.data(), buffer.data() + shift, bytes.size());
    return bytes;
  }

  std::size_t stride(std::size_t count) const {
    return (coder_->payload_bytes(count) + 15) / 16 * 16;
  }
  /// Appends the payload of `x`, and adds what it decodes to.
  void send(const Floats& x, Bytes& payloads, Floats& sum, bool add) const {
    const auto rank = static_cast<std::uint32_t>(payloads.size());
    Bytes payload = tersum::test::encode(*cpu_, x, {.rank = rank});
    if (add)
      cpu_->decompress_add(payload, {}, 1, sum);
    else
      cpu_->decompress(payload, {}, sum);
    payload.resize(stride(x.size()));
    payloads.insert(payloads.end(), payload.begin(), payload.end());
  }
  /// What `output` becomes. It may be longer than `count` elements.
  Bytes decoded(const Bytes& payloads, DeviceCompressor::Sum sum, const Bytes& output,
                DeviceCompressor::FusedOutput part, std::size_t shift = 0, bool add = false,
                Code expected = Code::Ok) const {
    const Stream stream;
    const DecodeStatus status(stream);
    const DeviceBuffer from = uploaded(payloads), to = uploaded(output, shift);
    sum.dtype = sum.addend_dtype = dtype();
    sum.stride = stride(part.count);
    part.payload = from.data();
    part.output = to.data() + shift;
    part.addend = add ? part.output : nullptr;
    coder_->decompress_parts(stream, {&part, 1}, sum, status);
    status.fetch(stream);
    stream.synchronize();
    EXPECT_EQ(status.status().code(), expected);
    return downloaded(to, shift);
  }

  /// Compares both directions, with arrays that begin `shift` bytes after an aligned address.
  void compare(const Floats& values, std::size_t shift, std::uint64_t offset = 640,
               std::uint32_t columns = 0) const {
    const Stream stream;
    const std::size_t count = values.size();
    const SliceContext context{
        .seed = 1, .step = 2, .key = 3, .offset = offset, .rank = 4, .columns = columns};
    const Bytes input = narrowed(values);
    const Bytes expected = tersum::test::encode(*cpu_, widened(input), context);
    const DeviceBuffer from = uploaded(input, shift), payload(expected.size());
    const DeviceCompressor::FusedInput part{from.data() + shift, count, context, payload.data()};
    coder_->compress_parts(stream, {&part, 1}, dtype());
    stream.synchronize();
    ASSERT_TRUE(downloaded(payload) == expected);
    Floats arrived = tersum::test::decode(*cpu_, expected, count, context);
    arrived.resize(count + 9, 7);  // these stay
    const Bytes found = decoded(expected, {}, narrowed(Floats(count + 9, 7)),
                                {.count = count, .columns = columns}, shift);
    ASSERT_TRUE(bits_of_sums(widened(found)) == bits_of_sums(widened(narrowed(arrived))));
  }

  std::shared_ptr<const Compressor> cpu_;
  std::unique_ptr<DeviceCompressor> coder_;
};

TEST_P(DeviceLean, ReadsAndWritesTheTypeWithTheBitsOfTheCpu) {
  for (const std::string& kind : input_kinds()) {
    for (const std::size_t count : {1U, 63U, 2048U, 8192U + 2048 + 77}) {
      SCOPED_TRACE(kind + ", " + std::to_string(count));
      compare(make_input(kind, count, 1), 0);
      compare(make_input(kind, count, 2), element_bytes(dtype()));
    }
  }
}

TEST_P(DeviceLean, ScalesColumnsWithTheBitsOfTheCpu) {
  for (const std::string& kind : input_kinds()) {
    for (const auto& [count, columns] : {std::pair(6500U, 64U), {9000U, 128U}, {4000U, 37U}}) {
      SCOPED_TRACE(kind + ", " + std::to_string(columns));
      compare(make_input(kind, count, 1), columns == 128 ? element_bytes(dtype()) : 0, 0, columns);
    }
  }
}

// More parts than one launch takes, of which some are empty, thin, or have gaps between their rows.
TEST_P(DeviceLean, ATableOfHardTensorsHasTheBitsOfTheCpu) {
  const bool is_half = dtype() == DType::Float16;
  std::vector<DeviceBuffer> arrays, payloads;
  std::vector<DeviceCompressor::FusedInput> inputs;
  std::vector<DeviceCompressor::FusedOutput> outputs;
  std::vector<Bytes> expected_payloads, expected_arrays;
  for (unsigned seed = 0; seed < 70; ++seed) {
    auto [x, columns] = tersum::test::hard_tensor(seed, is_half ? -24 : -149, is_half ? 16 : 128);
    if (seed == 20) x.clear();
    const std::uint32_t gap = columns == 0 ? 0 : seed % 3 * 4;
    const auto with_gaps = [&, columns = columns](const Floats& values) {
      Floats spread;
      for (std::size_t i = 0; i < values.size(); ++i) {
        spread.push_back(values[i]);
        if (gap != 0 && (i + 1) % columns == 0) spread.resize(spread.size() + gap, 7);
      }
      spread.push_back(7);
      return narrowed(spread);
    };
    const SliceContext context{.key = seed, .columns = columns};
    const Bytes& payload =
        expected_payloads.emplace_back(tersum::test::encode(*cpu_, widened(narrowed(x)), context));
    expected_arrays.push_back(with_gaps(tersum::test::decode(*cpu_, payload, x.size(), context)));
    std::byte* const array = arrays.emplace_back(uploaded(with_gaps(x))).data();
    std::byte* const room = payloads.emplace_back(payload.size()).data();
    inputs.push_back({array, x.size(), context, room, gap});
    outputs.push_back({room, array, nullptr, x.size(), columns, gap});
  }
  const Stream stream;
  const DecodeStatus status(stream);
  coder_->compress_parts(stream, inputs, dtype());
  coder_->decompress_parts(stream, outputs, {dtype()}, status);
  stream.synchronize();
  for (std::size_t i = 0; i < arrays.size(); ++i) {
    ASSERT_TRUE(downloaded(payloads[i]) == expected_payloads[i]) << i;
    ASSERT_TRUE(bits_of_sums(widened(downloaded(arrays[i]))) ==
                bits_of_sums(widened(expected_arrays[i])))
        << i;
  }
}

// A kernel gets one slice, and its place in the gradient only chooses the random draws.
TEST_P(DeviceLean, DrawsAsTheCpuDoesInGradientsOfBillionsOfElements) {
  const Floats x = make_input("gaussian", 8192, 1);
  const auto drawn_at = [&](std::uint64_t offset) {
    return tersum::test::encode(*cpu_, x, {.offset = offset});
  };
  for (const unsigned bits : {31U, 32U, 35U}) {
    const std::uint64_t border = std::uint64_t{1} << bits;
    compare(x, 0, border - 4096);
    EXPECT_FALSE(drawn_at(border) == drawn_at(0)) << bits;
  }
}

// Runs of zeros that begin and end anywhere, and scattered ones.
TEST_P(DeviceLean, DescribesZerosAsTheCpuDoes) {
  for (const std::size_t width : {1U, 10U, 63U, 100U}) {
    Floats x = make_input("gaussian", 4096 + 30, 1);
    for (std::size_t i = 0; i < x.size(); ++i)
      if (i / width % 3 == 1) x[i] = 0;
    compare(x, 0);
  }
}

TEST_P(DeviceLean, AddsPayloadsInTheirOrderAndDivides) {
  constexpr std::size_t kCount = 4096 + 131;
  for (const bool add : {false, true}) {
    for (const unsigned ranks : {1U, 3U, 4U}) {
      const Bytes before = narrowed(make_input("gaussian", kCount, 9));
      Floats sum = widened(before);
      Bytes payloads;
      for (unsigned rank = 0; rank < ranks; ++rank)
        send(make_input(rank == 2 ? "nonfinite" : "ties", kCount, rank), payloads, sum,
             add || rank > 0);
      const auto divisor = static_cast<float>(ranks);
      for (float& value : sum) value /= divisor;
      const Bytes found = decoded(payloads, {.payloads = ranks, .divisor = divisor}, before,
                                  {.count = kCount}, 0, add);
      EXPECT_TRUE(bits_of_sums(widened(found)) == bits_of_sums(widened(narrowed(sum))))
          << ranks << " " << add;
    }
  }
}

TEST_P(DeviceLean, OneBadHeaderAmongSeveralLeavesTheOutputAlone) {
  constexpr std::size_t kCount = 9000;
  Floats sum(kCount);
  Bytes payloads;
  for (unsigned rank = 0; rank < 3; ++rank)
    send(make_input("gaussian", kCount, rank), payloads, sum, true);
  payloads[stride(kCount) + 3] ^= std::byte{1};
  const Bytes before = narrowed(Floats(kCount, 7));
  EXPECT_TRUE(decoded(payloads, {.payloads = 3}, before, {.count = kCount}, 0, false,
                      Code::Protocol) == before);
}

TEST_P(DeviceLean, RefusesWhatItCannotDo) {
  const Stream stream;
  const DecodeStatus status(stream);
  const DeviceBuffer room(4096);
  std::byte* const at = room.data();
  const DeviceCompressor::FusedInput in[]{{at, 64, {}, at}};
  const DeviceCompressor::FusedOutput out[]{{at, at, nullptr, 64}};
  EXPECT_THROW(coder_->compress_parts(stream, in, DType::Int32), Error);
  EXPECT_THROW(coder_->decompress_parts(stream, out, {dtype(), 0}, status), Error);
  EXPECT_THROW(coder_->decompress_parts(stream, out, {dtype(), 2, 32}, status), Error);
  EXPECT_THROW(coder_->decompress_parts(stream, out, {dtype(), 2, 72}, status), Error);
  const auto other = DeviceCompressor::make(*make_compressor("qint"));
  EXPECT_FALSE(other->is_fused());
  EXPECT_THROW(other->compress_parts(stream, in, dtype()), Error);
  EXPECT_THROW(other->decompress_parts(stream, out, {dtype()}, status), Error);
}

INSTANTIATE_TEST_SUITE_P(All, DeviceLean,
                         testing::Combine(testing::Values(1, 2, 3, 4, 8),
                                          testing::Values(DType::Float32, DType::Float16,
                                                          DType::BFloat16)));

}  // namespace
}  // namespace tersum::gpu::test
