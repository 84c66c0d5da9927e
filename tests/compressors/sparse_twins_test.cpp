// The GPU's passes of the sparse methods, compiled as loops, against the CPU's: the same payloads.
// twins_test.cpp has those with rounds, and tests/src/device runs all of them on a GPU.
#include <gtest/gtest.h>

#include "conformance/compressors_support.hpp"
#include "cuda/twins/sparse/twins.hpp"

namespace tersum::test {
namespace {

/// What the twin makes of `input` in its first step.
Bytes payload_of_twin(const Compressor& cpu, const Floats& input, const SliceContext& context) {
  const auto twin = gpu::twins::SparseTwin::make(cpu);
  const gpu::twins::RoomSize size = twin->room(input.size(), 1);
  Bytes device(size.device, std::byte{0xa5}), host(size.host, std::byte{0xa5});
  Floats residual(input.size()), next(input.size());
  gpu::twins::DeviceContribution part{{}, {}, {residual.data(), next.data()}, device, host};
  part.input = input;
  part.context = context;
  Bytes room(cpu.max_payload_bytes(input.size()));
  std::span<std::byte> payload = room;
  for (Rounds rounds = twin->encode(part, payload); rounds.next();) {
  }
  return {payload.begin(), payload.end()};
}

TEST(SparseTwins, HaveThePayloadsOfTheCpu) {
  for (const char* spec : {"threshold:tau=0.5", "dryden", "dryden:ratio=1", "sbc", "sbc:ratio=0.9",
                           "sidco", "sidco:ratio=0.001,fit=pareto", "gaussiank", "wangni",
                           "wangni:ratio=0.5", "adacomp", "adacomp:bin=2", "randomblock",
                           "sketchml", "topk|qint", "randomk|fp16", "sidco+lossless"}) {
    const auto cpu = make_compressor(spec);
    for (const std::string& kind : input_kinds())
      for (const std::size_t count : {0, 1, 33, 1024, 33 * 1024 + 203}) {
        const Floats input = make_input(kind, count, 1);
        const SliceContext context{42, 7, 0x1234567890abcdef, 0, 3};
        ASSERT_TRUE(payload_of_twin(*cpu, input, context) ==
                    encode(*cpu, input, context, cpu->make_state(count).get()))
            << spec << ", " << kind << ", " << count << " elements";
      }
  }
}

}  // namespace
}  // namespace tersum::test
