// All-gathers and messages with CallOptions::compressor.
#include "src/collectives/compressed.hpp"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <random>
#include <string>
#include <vector>

#include "compressors/kernels/convert.hpp"
#include "src/support.hpp"

namespace tersum::test {
namespace {

using Values = std::vector<float>;
using ::testing::HasSubstr;

CallOptions call_with_compressor(const std::string& spec) {
  return {.compressor = spec};
}

Values noise(std::size_t count, unsigned seed) {
  std::mt19937 generator(seed);
  std::uniform_real_distribution<float> uniform(-1, 1);
  Values values(count);
  for (float& value : values) value = uniform(generator);
  return values;
}

/// What the compressor alone makes of `values`, in one payload.
Values through(const std::string& spec, Values values) {
  const auto compressor = make_compressor(spec);
  std::vector<std::byte> payload(compressor->max_payload_bytes(values.size()));
  payload.resize(compressor->compress(values, {}, nullptr, payload));
  compressor->decompress(payload, {}, values);
  return values;
}

std::vector<std::byte> stored_as(DType dtype, const Values& values) {
  std::vector<std::byte> bytes(values.size() * element_bytes(dtype));
  compressors::from_float(values.data(), dtype, bytes.data(), values.size());
  return bytes;
}

Values widened_from(DType dtype, const std::vector<std::byte>& bytes) {
  Values values(bytes.size() / element_bytes(dtype));
  compressors::to_float(dtype, bytes.data(), values.data(), values.size());
  return values;
}

/// The outputs of all ranks, of which rank r has given inputs[r].
std::vector<Values> gathered_by(World& world, const std::string& spec,
                                const std::vector<Values>& inputs) {
  std::vector<Values> outputs(world.size(), Values(world.size() * inputs[0].size()));
  std::vector<Work> works(world.size());
  for (std::size_t r = 0; r < world.size(); ++r)
    works[r] = world[r].all_gather(inputs[r].data(), outputs[r].data(), inputs[r].size(),
                                   DType::Float32, call_with_compressor(spec));
  for (const Work& work : works) EXPECT_TRUE(succeeds(work)) << spec;
  return outputs;
}

/// What rank 1 gets of rank 0.
Values passed_by(World& world, const std::string& spec, const Values& input) {
  Values output(input.size());
  const CallOptions options = call_with_compressor(spec);
  const Work sent = world[0].send(input.data(), input.size(), DType::Float32, 1, options);
  EXPECT_TRUE(succeeds(world[1].receive(output.data(), output.size(), DType::Float32, 0, options)))
      << spec;
  EXPECT_TRUE(succeeds(sent)) << spec;
  return output;
}

void gather_in_place(World& world, const std::string& spec, DType dtype, std::size_t count) {
  const std::size_t part = count * element_bytes(dtype);
  std::vector<std::vector<std::byte>> inputs;
  std::vector<std::byte> expected;
  for (unsigned r = 0; r < world.size(); ++r) {
    inputs.push_back(stored_as(dtype, noise(count, r)));
    const auto decoded = stored_as(dtype, through(spec, widened_from(dtype, inputs.back())));
    expected.insert(expected.end(), decoded.begin(), decoded.end());
  }
  each_rank(static_cast<int>(world.size()), [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    Guarded all(expected.size());
    std::ranges::copy(inputs[r], all.data() + r * part);
    const CallOptions options{.may_spoil = rank == 0, .compressor = spec};
    ASSERT_TRUE(
        succeeds(world[r].all_gather(all.data() + r * part, all.data(), count, dtype, options)));
    EXPECT_TRUE(same_bytes(all.view(), expected) && all.intact())
        << spec << ", " << to_string(dtype) << ", " << count;
  });
}

TEST(CompressedAllGather, GivesAllRanksWhatTheCompressorMakesOfEachInput) {
  for (const char* hosts : {"a", "aab"}) {
    World world = make_hosts(hosts);
    for (const char* spec : {"qint:bits=8", "qint:bits=4,block=64+lossless"})
      for (const DType dtype : {DType::Float32, DType::BFloat16, DType::Float16})
        for (const std::size_t count : {0U, 1U, 140'001U})
          gather_in_place(world, spec, dtype, count);
  }
}

TEST(CompressedMessage, ArrivesAsTheCompressorMakesItInTheAnnouncedBytes) {
  World world = make_world(2);
  const std::string spec = "qint:bits=4,block=64";
  for (const std::size_t count : {0U, 3U, 1'100'001U}) {
    const Values input = noise(count, 1);
    const std::uint64_t before = world[0].sent_bytes();
    EXPECT_EQ(passed_by(world, spec, input), through(spec, input));
    EXPECT_EQ(world[0].sent_bytes() - before, compressed_bytes(spec, count, DType::Float32));
  }
  EXPECT_EQ(compressed_bytes(spec, 128, DType::BFloat16), 16U + 2 * 4 + 64);
  EXPECT_EQ(compressed_bytes("none", 128, DType::Int64), 1024U);
}

TEST(CompressedMessage, MeetsAReceiveFromAnyRankAndABatch) {
  World world = make_world(2);
  const CallOptions options = call_with_compressor("mxfp4+hadamard");
  Values input = noise(5000, 1), first(input.size()), second(input.size());
  const std::vector<Message> both(2, {input.data(), input.size(), DType::Float32, 1, true});
  const Work any = world[1].receive(first.data(), first.size(), DType::Float32, kAnyRank, options);
  const Work next = world[1].receive(second.data(), second.size(), DType::Float32, 0, options);
  EXPECT_TRUE(succeeds(world[0].send_receive(both, options)));
  ASSERT_TRUE(succeeds(any) && succeeds(next));
  for (const Values& output : {first, second})  // a wrong rotation would leave nothing of them
    EXPECT_THAT(output, ::testing::Pointwise(::testing::FloatNear(0.5F), input));
}

TEST(CompressedCalls, EveryMethodIsRefusedOrAgreesOnAllRanksAndPassesInfinities) {
  World world = make_world(2);
  int taken = 0;
  for (const CompressorEntry& entry : compressor_entries()) {
    const Status refusal = thrown_by([&] { compressed_bytes(entry.name, 1, DType::Float32); });
    if (!refusal.is_ok()) {
      EXPECT_THAT(refusal.message(), HasSubstr("Use a method without state")) << entry.name;
      continue;
    }
    ++taken;
    std::vector<Values> inputs{noise(70'000, 0), noise(70'000, 1)};
    const auto outputs = gathered_by(world, entry.name, inputs);
    EXPECT_EQ(outputs[0], outputs[1]) << entry.name;
    for (const float bad : {std::numeric_limits<float>::infinity(), std::nanf("")}) {
      inputs[0][66'000] = bad;
      EXPECT_FALSE(std::ranges::all_of(passed_by(world, entry.name, inputs[0]), [](float value) {
        return std::isfinite(value);
      })) << entry.name;
    }
  }
  EXPECT_GT(taken, 20);
}

TEST(CompressedCalls, DrawsRepeatInRunsAndDifferByCallRankAndSeed) {
  const std::string spec = "qint:bits=2,rounding=stochastic";
  const Values input = noise(1000, 1);
  const auto run = [&](std::uint64_t seed) {
    Config config = quiet();
    config.seed = seed;
    World world = make_world(2, config);
    std::vector<Values> results;
    for (int call = 0; call < 2; ++call) {
      const Values both = gathered_by(world, spec, {input, input})[0];
      results.emplace_back(both.begin(), both.begin() + 1000);
      results.emplace_back(both.begin() + 1000, both.end());
      results.push_back(passed_by(world, spec, input));
    }
    return results;
  };
  std::vector<Values> results = run(1);
  EXPECT_EQ(run(1), results);
  for (const Values& other : run(2)) results.push_back(other);
  std::ranges::sort(results);
  EXPECT_EQ(std::ranges::adjacent_find(results), results.end());
}

TEST(CompressedCalls, RanksWithDifferentCompressorsGetMismatchAndKeepTheirOutputs) {
  World world = make_world(2);
  const Values input = noise(100'000, 1);
  for (const std::string other : {"qint:bits=8,block=64", "fp8", "qint:bits=8+lossless", ""}) {
    each_rank(2, [&](int rank) {
      Communicator& own = world[static_cast<std::size_t>(rank)];
      const CallOptions options = call_with_compressor(rank == 0 ? "qint:bits=8" : other);
      Values output(2 * input.size(), 7.0F);
      const Status gathering = outcome(
          own.all_gather(input.data(), output.data(), input.size(), DType::Float32, options));
      const Status passing =
          outcome(rank == 0 ? own.send(input.data(), input.size(), DType::Float32, 1, options)
                            : own.receive(output.data(), input.size(), DType::Float32, 0, options));
      for (const Status& status : {gathering, passing}) {
        EXPECT_EQ(status.code(), Code::Mismatch) << other;
        EXPECT_THAT(status.message(),
                    HasSubstr(other.empty() ? "compressed; rank 1" : "the compressors differ"));
      }
      EXPECT_EQ(output, Values(output.size(), 7.0F));
    });
  }
  Values output(input.size());  // two spellings of one compressor agree
  const Work sent = world[0].send(input.data(), input.size(), DType::Float32, 1,
                                  call_with_compressor("qint:block=512,bits=4"));
  EXPECT_TRUE(succeeds(world[1].receive(output.data(), output.size(), DType::Float32, 0,
                                        call_with_compressor("qint"))));
  EXPECT_TRUE(succeeds(sent));
}

TEST(CompressedCalls, RefuseWhatTheyCannotDo) {
  World world = make_world(1);
  std::vector<double> data(8);
  const auto refusal = [&](const std::string& spec, DType dtype = DType::Float32) {
    const Status status = thrown_by([&] {
      world[0].all_gather(data.data(), data.data(), 8, dtype, call_with_compressor(spec));
    });
    EXPECT_EQ(status.code(), Code::InvalidArgument) << spec;
    return status.message();
  };
  EXPECT_THAT(refusal("preset:small"), HasSubstr("error feedback"));
  EXPECT_THAT(refusal("topk+ef21"), HasSubstr("error feedback"));
  EXPECT_THAT(refusal("terngrad"), HasSubstr("several rounds"));
  EXPECT_THAT(refusal("qint+warmup=3"), HasSubstr("warm-up"));
  EXPECT_THAT(refusal("qint", DType::Int32), HasSubstr("takes fp32, bf16 and fp16"));
  EXPECT_THAT(refusal("qint", DType::Float64), HasSubstr("takes fp32, bf16 and fp16"));
  const Status sum = thrown_by([&] {
    world[0].reduce(data.data(), data.data(), 8, DType::Float32, ReduceOp::Sum, 0,
                    call_with_compressor("qint"));
  });
  EXPECT_THAT(sum.message(), HasSubstr("all_gather() and messages take a compressor"));
}

TEST(Coding, RefusesBytesThatAreNotThePayloadsOfItsElements) {
  const auto coding = runtime::Coding::of("qint:bits=8", DType::Float32);
  Values values = noise(coding.piece + 5, 1);
  std::vector<std::byte> bytes(coding.room(values.size()));
  ASSERT_EQ(coding.encode(values.data(), values.size(), {}, bytes), bytes.size());
  const auto decoding = [&](std::size_t size) {
    std::vector<std::byte> given = bytes;
    given.resize(size);
    return thrown_by([&] { coding.decode(given, {.rank = 3}, values.data(), values.size()); });
  };
  EXPECT_TRUE(decoding(bytes.size()).is_ok());
  for (const std::size_t size : {std::size_t{0}, std::size_t{15}, coding.room(coding.piece),
                                 bytes.size() - 1, bytes.size() + 8}) {
    EXPECT_EQ(decoding(size).code(), Code::Protocol) << size;
    EXPECT_EQ(decoding(size).rank(), 3) << size;
  }
}

}  // namespace
}  // namespace tersum::test
