// The interface of device compressors around the bytes: who has one, what is refused, graphs,
// sticky faults.
#include <cuda_runtime_api.h>
#include <gtest/gtest.h>

#include "compressors/wire/wire_ids.hpp"
#include "cuda/compressor_support.hpp"
#include "cuda/copies.hpp"
#include "cuda/core/error.hpp"

namespace tersum::gpu::test {
namespace {

class DeviceCompressorCalls : public testing::Test {
 protected:
  void SetUp() override {
    if (!has_device()) GTEST_SKIP() << "no GPU";
  }

  template <class Call>
  static Code code_of(const Call& call) {
    try {
      call();
    } catch (const Error& error) {
      return error.code();
    }
    return Code::Ok;
  }
};

TEST(DeviceCompressorRegistry, KnowsTheMethodsThatHaveADeviceForm) {
  for (const CompressorEntry& entry : compressor_entries()) {
    const auto compressor = make_compressor(entry.name);
    const auto coder = DeviceCompressor::make(*compressor);
    ASSERT_EQ(coder != nullptr, entry.wire_id <= compressors::wire_id::kThreeLc ||
                                    entry.name == "chunkedtopk" || entry.name == "twobit" ||
                                    entry.name == "lean")
        << entry.name;
    if (coder == nullptr) continue;
    EXPECT_EQ(coder->state_arrays(), entry.name == "ecq" ? 1u : 0u);
    for (const std::size_t count : {0u, 1u, 511u, 512u, 100'000u}) {
      EXPECT_EQ(coder->payload_bytes(count), compressor->max_payload_bytes(count)) << entry.name;
    }
  }
  EXPECT_EQ(DeviceCompressor::make(*make_compressor("topk+ef"))->state_arrays(), 1u);
  EXPECT_EQ(DeviceCompressor::make(*make_compressor("sign+ef+momentum=0.25"))->state_arrays(), 2u);
}

TEST_F(DeviceCompressorCalls, RefuseAStateOrAWorkspaceThatDoesNotFit) {
  const Stream stream;
  const auto coder = DeviceCompressor::make(*make_compressor("topk+ef"));
  const auto state = coder->make_state(1000, stream);
  const auto other = DeviceCompressor::make(*make_compressor("sign+ef"))->make_state(1000, stream);
  const DeviceBuffer input(4000);
  const DeviceBuffer payload(coder->payload_bytes(1000));
  const DeviceBuffer workspace(coder->workspace_bytes(1000));
  const auto compress = [&](DeviceCompressorState* used, std::size_t count,
                            std::size_t workspace_bytes) {
    return code_of([&] {
      coder->compress(stream, input.as<float>(), count, {}, used, payload.data(),
                      {workspace.data(), workspace_bytes});
    });
  };
  EXPECT_EQ(compress(nullptr, 1000, workspace.bytes()), Code::InvalidArgument);
  EXPECT_EQ(compress(other.get(), 1000, workspace.bytes()), Code::InvalidArgument);
  EXPECT_EQ(compress(state.get(), 999, workspace.bytes()), Code::InvalidArgument);
  EXPECT_EQ(compress(state.get(), 1000, workspace.bytes() - 1), Code::InvalidArgument);
  EXPECT_EQ(compress(state.get(), 1000, workspace.bytes()), Code::Ok);
  stream.synchronize();
}

TEST_F(DeviceCompressorCalls, LeaveOutputsAloneFromABadPayloadUntilTheFaultIsCleared) {
  const Stream stream;
  const auto compressor = make_compressor("qint");
  const auto coder = DeviceCompressor::make(*compressor);
  const Floats values(1000, 2.0f);
  Bytes good = tersum::test::encode(*compressor, values);
  Bytes bad = good;
  bad[0] ^= std::byte{1};
  const DeviceBuffer payload(good.size());
  const DeviceBuffer output(values.size() * sizeof(float));
  const DecodeStatus status(stream);
  const auto first_after = [&](const Bytes& bytes) {
    copy_now(payload.data(), bytes.data(), bytes.size());
    coder->decompress(stream, {payload.data(), payload.bytes()}, {}, output.as<float>(),
                      values.size(), {}, status);
    status.fetch(stream);
    stream.synchronize();
    float first = 0;
    copy_now(&first, output.data(), sizeof first);
    return first;
  };
  fill_now(output.data(), std::byte{0}, output.bytes());
  EXPECT_EQ(first_after(bad), 0.0f);
  EXPECT_EQ(first_after(good), 0.0f);
  EXPECT_EQ(status.status().code(), Code::Protocol);
  status.clear(stream);
  EXPECT_EQ(first_after(good), 2.0f);
  EXPECT_TRUE(status.status().is_ok());
}

TEST_F(DeviceCompressorCalls, CanBeCapturedIntoAGraphThatRunsAgain) {
  constexpr std::size_t kCount = 50'000;
  for (const char* spec : {"qint:bits=4+ef", "topk+ef", "randomk", "sign+ef+momentum=0.5"}) {
    const Stream stream;
    const auto compressor = make_compressor(spec);
    const auto coder = DeviceCompressor::make(*compressor);
    const auto state = coder->make_state(kCount, stream);
    const DeviceBuffer input(kCount * sizeof(float));
    const DeviceBuffer payload(coder->payload_bytes(kCount));
    const DeviceBuffer workspace(coder->workspace_bytes(kCount));
    cudaGraph_t graph = nullptr;
    cudaGraphExec_t runnable = nullptr;
    check(cudaStreamBeginCapture(stream.get(), cudaStreamCaptureModeGlobal), "capture");
    coder->compress(stream, input.as<float>(), kCount, {}, state.get(), payload.data(),
                    {workspace.data(), workspace.bytes()});
    check(cudaStreamEndCapture(stream.get(), &graph), "capture");
    check(cudaGraphInstantiate(&runnable, graph, 0), "cudaGraphInstantiate");
    for (unsigned step = 0; step < 3; ++step) {  // without a commit, so from the same residual
      const Floats values = make_input("gaussian", kCount, step);
      copy_now(input.data(), values.data(), input.bytes());
      check(cudaGraphLaunch(runnable, stream.get()), "cudaGraphLaunch");
      stream.synchronize();
      Bytes found(payload.bytes());
      copy_now(found.data(), payload.data(), found.size());
      EXPECT_TRUE(found == tersum::test::encode(*compressor, values)) << spec << ", " << step;
    }
    check(cudaGraphExecDestroy(runnable), "graph");
    check(cudaGraphDestroy(graph), "graph");
  }
}

}  // namespace
}  // namespace tersum::gpu::test
