// The twins for GPUs, compiled as loops, against the CPU's methods: the same bytes on the wire, the same
// results, the same states. tests/cuda does the same on a GPU.
#include <gtest/gtest.h>

#include "compressors/methods/coded.hpp"
#include "compressors/rounds/method.hpp"
#include "conformance/rounds_together.hpp"
#include "cuda/twins/coder.hpp"
#include "cuda/twins/feedback.hpp"
#include "cuda/twins/rounds.hpp"

namespace tersum::test {
namespace {

namespace twins = gpu::twins;

constexpr std::byte kUnwritten{0xa5};

std::unique_ptr<twins::Coder> coder_of(const Compressor& compressor) {
  const auto recipe = twins::recipe_for_gpu(compressor);
  return recipe ? twins::Coder::make(*recipe) : nullptr;
}

std::vector<std::string> specs_with_twins(bool rounds) {
  std::vector<std::string> specs = all_specs();
  specs.insert(specs.end(),
               {"mxfp8:format=e5m2", "nuqsgd:bits=2", "nuqsgd:bits=6", "onebit:block=2080",
                "qint+ef+decay=0.5", "natural+hadamard", "twobit+hadamard",
                "chunkedtopk:chunk=16,k=16", "chunkedtopk:chunk=65536,k=900+ef+decay=0.9",
                "intsgd:bits=32", "powersgd:rank=1+ef+decay=0.5"});
  std::erase_if(specs, [&](const std::string& spec) {
    const auto compressor = make_compressor(spec);
    if (spec.find("+ef=int8") != spec.npos) return true;  // Only a GPU's state has such arrays.
    return rounds ? !twins::RoundsTwin::make(*compressor) : !coder_of(*compressor);
  });
  return specs;
}

twins::Arrays arrays_in(compressors::StepBuffers& state, std::size_t arrays, std::size_t offset) {
  if (arrays == 0) return {};
  if (arrays == 1) return {state.current(0, offset), state.next(0, offset)};
  return {state.current(0, offset), state.next(0, offset), state.current(1, offset),
          state.next(1, offset)};
}

TEST(Twins, AreThereForAllQuantisersPowerSgdAndChunkedTopK) {
  for (const char* spec : {"fp8", "mxfp8", "mxfp4", "nvfp4", "qsgd", "natural", "nuqsgd", "onebit",
                           "twobit", "ecq", "3lc", "chunkedtopk", "sign+hadamard"})
    EXPECT_TRUE(coder_of(*make_compressor(spec))) << spec;
  for (const char* spec : {"terngrad", "signsgd", "intsgd", "thc+ef", "acpsgd+ef", "demo"})
    EXPECT_TRUE(twins::RoundsTwin::make(*make_compressor(spec))) << spec;
}

TEST(Twins, FindAnInfinityInEveryFloatingType) {
  const auto check = [](DType dtype, auto infinity) {
    std::vector values(5000, static_cast<decltype(infinity)>(infinity - 1));  // the largest number
    for (const std::uint32_t expected : {0u, 1u}) {
      std::uint32_t found = 0;
      twins::find_nonfinite({}, values.data(), values.size(), dtype, &found);
      EXPECT_EQ(found, expected) << to_string(dtype);
      values.back() = infinity;
    }
  };
  check(DType::Float16, std::uint16_t{0xfc00});
  check(DType::BFloat16, std::uint16_t{0x7f80});
  check(DType::Float32, std::bit_cast<std::uint32_t>(-kInfinity));
  check(DType::Float64, std::bit_cast<std::uint64_t>(HUGE_VAL));
}

class PayloadTwin : public testing::TestWithParam<std::string> {
 protected:
  twins::Call call(std::size_t count, const SliceContext& context = {}) {
    workspace = Bytes(coder->workspace_bytes(count), kUnwritten);
    return {{}, count, context, workspace.data()};
  }
  void encode_with(const twins::Carry& carry, std::byte* payload) {
    const twins::Call own = call(carry.count, carry.context);
    if (carry.feedback.arrays == 0) return coder->encode(own, carry.gradient, payload);
    coder->encode(own, twins::to_send(carry), payload);
    twins::carry_over(carry, [&](const auto& target) { coder->decode(own, payload, target); });
  }
  /// False if the payload is refused.
  bool decode_to(Floats& values, twins::Target::Mode mode, const Bytes& payload,
                 const SliceContext& context = {}) {
    std::uint32_t fault = 0;
    coder->check(call(values.size(), context), payload.data(), &fault);
    coder->decode(call(values.size(), context), payload.data(), {values.data(), mode, &fault});
    return fault == 0;
  }

  const std::shared_ptr<const Compressor> cpu = make_compressor(GetParam());
  const std::unique_ptr<twins::Coder> coder = coder_of(*cpu);
  Bytes workspace;
};

TEST_P(PayloadTwin, HasThePayloadsStatesAndValuesOfTheCpu) {
  const twins::Feedback feedback = twins::Feedback::of(compressors::recipe_of(*cpu));
  const std::size_t offset = cpu->traits().block_count % 4096;
  for (const std::string& kind : input_kinds())
    for (const std::size_t count : {0, 1, 33, 512, 4096 + 203}) {
      SCOPED_TRACE(kind + ", " + std::to_string(count) + " elements");
      const auto state = cpu->make_state(offset + count);
      compressors::StepBuffers own(feedback.arrays, offset + count, nullptr);
      for (unsigned step = 0; step <= feedback.arrays; ++step) {
        const Floats input = make_input(kind, count, step);
        const SliceContext context{42, step, 0x1234567890abcdef, offset, 3};
        const Bytes expected = encode(*cpu, input, context, state.get());
        Bytes payload(coder->payload_bytes(count), kUnwritten), plain(payload.size());
        const twins::Arrays arrays = arrays_in(own, feedback.arrays, offset);
        encode_with({{}, input.data(), count, context, feedback, arrays, nullptr}, payload.data());
        payload.resize(compressors::pack_payload(*cpu, payload, count));
        ASSERT_EQ(payload, expected) << "step " << step;

        compressors::unpack_payload(*cpu, expected, count, 0, plain);
        Floats values(count, -77.0f), sums(count, 0.25f), expected_sums = sums;
        ASSERT_TRUE(decode_to(values, twins::Target::kSet, plain, context));
        ASSERT_EQ(bits_of_sums(values), bits_of_sums(decode(*cpu, expected, count, context)));
        decode_to(sums, twins::Target::kAdd, plain, context);
        cpu->decompress_add(expected, context, 1, expected_sums);
        ASSERT_EQ(bits_of_sums(sums), bits_of_sums(expected_sums));

        if (!state) continue;
        own.mark_written(offset, count);
        own.commit();
        state->commit();
        ASSERT_EQ(own.save(), state->save()) << "step " << step;
      }
    }
}

TEST_P(PayloadTwin, RefusesWhatTheCpuRefusesAndThenWritesNothing) {
  constexpr std::size_t kCount = 83;
  Bytes good(coder->payload_bytes(kCount));
  coder->encode(call(kCount), gaussian(kCount, 1).data(), good.data());
  for (std::size_t place = 0; place < good.size(); ++place)
    for (const std::byte byte :
         {good[place] ^ std::byte{0x80}, good[place] ^ std::byte{1}, std::byte{0xff}}) {
      Bytes payload = good;
      payload[place] = byte;
      Floats expected(kCount, -77.0f), found = expected;
      bool valid = true;
      try {
        cpu->decompress(payload, {}, expected);
      } catch (const Error&) {
        valid = false;
      }
      ASSERT_EQ(decode_to(found, twins::Target::kSet, payload), valid) << "byte " << place;
      ASSERT_EQ(bits_of_sums(found), bits_of_sums(expected)) << "byte " << place;
    }
}

INSTANTIATE_TEST_SUITE_P(All, PayloadTwin, testing::ValuesIn(specs_with_twins(false)),
                         [](const auto& test) { return test_name(test.param); });

/// A twin in the place of its method. It sums in place, which is the harder case.
class TwinOnHost final : public compressors::RoundsMethod {
 public:
  explicit TwinOnHost(const Compressor& cpu)
      : RoundsMethod(cpu.traits(), cpu.spec()), twin_(twins::RoundsTwin::make(cpu)) {}

  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const override {
    if (twin_->arrays() == 0) return twin_->make_host_state(shape);
    return std::make_unique<compressors::StepBuffers>(
        twin_->arrays(), compressors::element_count(shape), twin_->make_host_state(shape));
  }

  Rounds exchange(Contribution part) const override {
    const twins::RoomSize size = twin_->room(part.shape, part.ranks);
    Bytes device(size.device, kUnwritten), host(size.host, kUnwritten);
    twins::DeviceContribution own{part, {}, {}, device, host, twin_->constants().data()};
    std::ranges::copy(part.input, part.sum.begin());
    own.input = part.sum;
    if (twin_->arrays() > 0) {
      compressors::StepBuffers& state = buffers(part, part.sum.size());
      own.arrays = arrays_in(state, twin_->arrays(), 0);
      own.state = state.inner();
      state.mark_written(0, part.sum.size());
    }
    for (Rounds rounds = twin_->exchange(own); rounds.next();) co_yield rounds.round();
  }

 private:
  std::unique_ptr<twins::RoundsTwin> twin_;
};

class TwinWithRounds : public testing::TestWithParam<std::string> {
 protected:
  static Bytes sent_by(const RanksTogether& ranks) {
    Bytes all;
    for (const auto& round : ranks.records())
      for (const RoundRecord& record : round)
        all.insert(all.end(), record.bytes.begin(), record.bytes.end());
    return all;
  }

  const std::shared_ptr<const Compressor> cpu = make_compressor(GetParam());
  const std::shared_ptr<const Compressor> twin = std::make_shared<TwinOnHost>(*cpu);
};

TEST_P(TwinWithRounds, HasTheMessagesSumsAndStatesOfTheCpu) {
  for (const std::vector<std::size_t>& shape : {std::vector<std::size_t>{0}, {5}, {67, 7, 11}})
    for (const int ranks : {1, 2, 5}) {
      const std::size_t count = compressors::element_count(shape);
      RanksTogether expected(cpu, ranks, shape), found(twin, ranks, shape);
      unsigned step = 0;
      for (const std::string& kind : input_kinds()) {  // of the last rank
        SCOPED_TRACE(kind + ", " + std::to_string(count) + " elements, " + std::to_string(ranks) +
                     " ranks");
        std::vector<Floats> inputs = gaussians(ranks, count, ++step);
        inputs.back() = make_input(kind, count, step);
        const SliceContext context{42, step, 99, 0, 0};
        const Floats sum = expected.step(inputs, context).front();
        for (const Floats& own : found.step(inputs, context))
          ASSERT_EQ(bits_of_sums(own), bits_of_sums(sum));
        const bool finite = std::isfinite(squared_norm(sum));
        ASSERT_TRUE(!finite || sent_by(found) == sent_by(expected));
        for (std::size_t r = 0; r < inputs.size() && expected.states()[r]; ++r) {
          for (const RanksTogether* side : {&expected, &found})
            finite ? side->states()[r]->commit() : side->states()[r]->rollback();
          ASSERT_EQ(found.states()[r]->save(), expected.states()[r]->save());
        }
      }
    }
}

TEST_P(TwinWithRounds, RefusesTheMessagesThatTheCpuRefuses) {
  const auto outcome = [](std::shared_ptr<const Compressor> method, int message, int byte) {
    RanksTogether ranks(std::move(method), 2, {20, 20});
    ranks.tamper = [&](std::span<std::byte>& bytes) {
      if (message-- != 0) return;
      if (byte < 0) bytes = bytes.first(1);
      if (byte >= 0) std::ranges::fill(bytes, static_cast<std::byte>(byte));
    };
    try {
      ranks.step(gaussians(2, 400, 0), {});
    } catch (const Error& error) {
      return error.code();
    }
    return Code::Ok;
  };
  for (const int message : {0, 1, 2})
    for (const int byte : {-1, 0, 0xaa, 0xff})
      EXPECT_EQ(outcome(twin, message, byte), outcome(cpu, message, byte))
          << message << ", " << byte;
}

INSTANTIATE_TEST_SUITE_P(All, TwinWithRounds, testing::ValuesIn(specs_with_twins(true)),
                         [](const auto& test) { return test_name(test.param); });

}  // namespace
}  // namespace tersum::test
