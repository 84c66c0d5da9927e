// Every method of the registry with every decorator, on gradients in device memory: where it runs,
// its bits, its checkpoints, and what it moves over PCIe.
#include <gtest/gtest.h>

#include <array>
#include <cstdlib>
#include <fstream>
#include <set>

#include "harness/marks.hpp"
#include "src/device_gradients_support.hpp"
#include "src/exchange/device_gradients.hpp"

#ifdef TERSUM_SIMULATED_GPU
extern "C" void simgpuReadLedger(std::int64_t* values, int resets_peaks);
#endif

namespace tersum::test {
namespace {

/// A simulated GPU that is quickly filled.
const int kSetsMemory = setenv("SIMGPU_MIB", "512", 0);

const std::set<std::string> kOnHost = {"atomo", "gradiveq", "countsketch"};

/// Bytes that all GPUs of this process have moved to and from the host. A card does not say.
std::uint64_t bytes_over_pcie() {
  std::array<std::int64_t, 64> ledger{};
#ifdef TERSUM_SIMULATED_GPU
  simgpuReadLedger(ledger.data(), 0);
#endif
  return static_cast<std::uint64_t>(ledger[0] + ledger[1]);
}

std::vector<std::string> methods_on_gpus() {
  std::vector<std::string> names;
  for (const CompressorEntry& entry : compressor_entries())
    if (!kOnHost.contains(entry.name)) names.push_back(entry.name);
  names.insert(names.end(), {"topk|qint:bits=2", "randomk|qsgd", "randomblock|fp16", "sidco|sign",
                             "gaussiank|lean"});
  return names;
}

/// A matrix for each decorator that the method takes.
Model model_of(const std::string& method, DType dtype) {
  Model model;
  for (const char* decorators :
       {"", "+ef", "+ef=int8", "+ef=int8+decay=0.5", "+ef21", "+ef+decay=0.9", "+ef+momentum=0.9",
        "+ef+decay=0.9+momentum=0.5", "+warmup=1", "+ef+warmup=1", "+ef21+warmup=1", "+lossless",
        "+lossless+ef=int8+warmup=1", "+hadamard", "+hadamard=nearest+lossless+ef21"}) {
    const std::string spec = method + decorators;
    if (!thrown_by([&] { make_compressor(spec); }).is_ok()) continue;
    Gradient& added = model.emplace_back(gradient(spec, std::size_t{67} * 131));
    added.dtype = dtype;
    added.shape = {67, 131};
    added.compressor = spec;
  }
  return model;
}

World two_ranks(bool one_host, const Config& config = quiet()) {
  std::vector<Config> configs(2, config);
  for (std::size_t r = 0; r < configs.size(); ++r)
    configs[r].host_id = "host" + std::to_string(one_host ? 0 : r);
  return make_local_world(configs);
}

ExchangeOptions in_whole_slices() {
  ExchangeOptions options = compressing("none");
  options.slice_bytes = 65536;
  return options;
}

/// One rank's exchange of a model that is on the CPU, and one of the same on the GPU.
struct BothSides {
  BothSides(Communicator& communicator, const Model& given, const ExchangeOptions& options)
      : model(on_device(given)),
        tensors(model),
        cpu(communicator, given, options),
        gpu(communicator, model, options) {}

  Tensors step_on_cpu(Tensors inputs) {
    run_step(cpu, backward_order(model), inputs);
    return inputs;
  }
  /// around(g, exchange) is to call `exchange` for each gradient.
  template <class Around>
  Tensors step_on_gpu(const Tensors& inputs, const Around& around) {
    tensors.write(inputs, stream);
    stream.synchronize();
    for (std::size_t g = 0; g < model.size(); ++g)
      around(g, [&] { gpu.submit(g, tensors[g], stream.view()).wait(); });
    gpu.commit();
    return tensors.read(stream);
  }
  Tensors step_on_gpu(const Tensors& inputs) {
    return step_on_gpu(inputs, [](std::size_t, const auto& exchange) { exchange(); });
  }

  const Model model;
  const gpu::Stream stream;
  const DeviceTensors tensors;
  GradientExchange cpu, gpu;
};

void expect_same(const Model& model, const Tensors& found, const Tensors& expected, int step) {
  for (std::size_t g = 0; g < model.size(); ++g)
    EXPECT_TRUE(found[g] == expected[g]) << model[g].key << ", step " << step;
}

std::uint64_t count_reaching(const Gradient& gradient, const Bytes& input, float threshold) {
  const auto reaches = [=](float x) { return std::abs(x) >= threshold; };
  return static_cast<std::uint64_t>(
      std::ranges::count_if(as_floats(gradient.dtype, input), reaches));
}

/// What one of two ranks may move over PCIe for a gradient in one slice: twice what it sends and
/// receives before any stage on the CPU, or 16 bytes for each chosen element, and 4 KiB.
std::uint64_t most_over_pcie(const Gradient& gradient, std::uint64_t sent, const Bytes& input,
                             const Bytes& result) {
  const auto method = make_compressor(*gradient.compressor);
  const CompressorTraits& traits = method->traits();
  std::uint64_t chosen = 0;
  for (std::size_t i = 0; traits.sparse && i < gradient.count; ++i)
    chosen += float_at(gradient.dtype, result.data(), i) != 0 ? 1 : 0;
  // In the result, the ranks' elements can cancel out.
  if (traits.name == "threshold") chosen = 2 * count_reaching(gradient, input, 1e-3f);
  if (!traits.fixed_size && !traits.sparse && traits.aggregation != Aggregation::Rounds)
    sent = method->max_payload_bytes(gradient.count);
  return std::max(4 * sent, 16 * chosen) + 4096;
}

TEST(DeviceSpecTable, SaysWhereEachMethodRuns) {
  std::ifstream page(TERSUM_COMPRESSORS_PAGE);
  const std::string text(std::istreambuf_iterator<char>(page), {});
  for (const CompressorEntry& entry : compressor_entries()) {
    const bool is_on_gpu = !kOnHost.contains(entry.name);
    for (const Gradient& one : model_of(entry.name, DType::Float32))
      EXPECT_EQ(runtime::has_device_form(*make_compressor(one.key)), is_on_gpu) << one.key;
    const std::size_t row = text.find("\n| `" + entry.name + "` |", text.find("compressors:begin"));
    ASSERT_NE(row, text.npos) << entry.name;
    EXPECT_LT(text.find(is_on_gpu ? "| GPU |" : "| CPU |", row), text.find('\n', row + 1))
        << entry.name;
  }
}

class DeviceSpecs : public testing::TestWithParam<std::string> {
 protected:
  void SetUp() override {
    if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  }
};

TEST_P(DeviceSpecs, KeepTheGradientOnTheGpuAndTakeTurnsWithTheCpu) {
  const Model model = model_of(GetParam(), DType::Float32);
  World world = two_ranks(false);
  each_rank(2, [&](int rank) {
    gpu::check(cudaSetDevice(rank % gpus()), "cudaSetDevice");
    Communicator& communicator = world[static_cast<std::size_t>(rank)];
    BothSides sides(communicator, model, in_whole_slices());
    std::vector<Tensors> inputs, expected;
    std::vector<Bytes> saved;
    for (std::uint64_t step = 0; step < 3; ++step) {
      expected.push_back(sides.step_on_cpu(inputs.emplace_back(gradients_of(model, rank, step))));
      saved.push_back(sides.cpu.save());
    }
    expect_same(model, sides.step_on_gpu(inputs[0]), expected[0], 0);
    const auto measure = [&](std::size_t g, const auto& exchange) {
      communicator.barrier().wait();
      const std::uint64_t moved = bytes_over_pcie(), before = sides.gpu.statistics().sent_bytes;
      communicator.barrier().wait();
      exchange();
      std::int64_t sent = static_cast<std::int64_t>(sides.gpu.statistics().sent_bytes - before);
      communicator.all_reduce(&sent, &sent, 1, DType::Int64).wait();
      EXPECT_LE((bytes_over_pcie() - moved) / 2,
                most_over_pcie(model[g], static_cast<std::uint64_t>(sent) / 2, inputs[1][g],
                               expected[1][g]))
          << model[g].key;
      communicator.barrier().wait();
    };
    expect_same(model, sides.step_on_gpu(inputs[1], measure), expected[1], 1);
    sides.cpu.load(sides.gpu.save());
    EXPECT_TRUE(sides.cpu.save() == saved[1]) << "the states differ";
    sides.gpu.reset();
    sides.gpu.load(saved[1]);
    expect_same(model, sides.step_on_gpu(inputs[2]), expected[2], 2);
  });
}

MARK_BUT(kLong, "lean", "randomk", "acpsgd");
TEST_P(DeviceSpecs, HaveTheBitsOfTheCpuInsideOneHostAndWithOwners) {
  if (gpus() < 2) GTEST_SKIP() << "ranks that wait for each other need a GPU each";
  for (const bool has_owners : {false, true}) {
    Model model = model_of(GetParam(), DType::BFloat16);
    for (std::size_t g = 0; has_owners && g < model.size(); ++g)
      model[g].owner = static_cast<int>(g % 2);
    World world = two_ranks(!has_owners);
    const auto expected = train(world, model, compressing("none"), 3);
    const auto found = train_on_devices(world, on_device(model), compressing("none"), 3);
    for (std::size_t r = 0; r < 2; ++r) expect_same(model, found[r][2], expected[r][2], 2);
  }
}

INSTANTIATE_TEST_SUITE_P(All, DeviceSpecs, testing::ValuesIn(methods_on_gpus()),
                         [](const auto& test) { return spec_name(test.param); });

class DeviceResiduals : public testing::Test {
 protected:
  void SetUp() override {
    if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  }

  /// Takes all but `left` bytes of the last rank's GPU.
  static gpu::DeviceBuffer fill_gpu(std::size_t left) {
    const gpu::DeviceGuard guard(1 % gpus());
    std::size_t available = 0, all = 0;
    gpu::check(cudaMemGetInfo(&available, &all), "cudaMemGetInfo");
    return gpu::DeviceBuffer(available - left);
  }

  /// Each of its two residuals takes 32 MiB.
  const Model large_ = {gradient("large", std::size_t{4} << 20)};
};

/// If the residual of a sum stayed with a rank that does not add it up, its error would stay too.
TEST_F(DeviceResiduals, OfSumsReachTheResultThoughTheGpuCutsOtherSlices) {
  const Model model = {gradient("weight", 8192)};
  Config config = quiet();
  config.slice_bytes = 8192;
  ExchangeOptions options = compressing("qint:bits=4+ef21");
  options.slice_bytes = options.bucket_bytes = std::nullopt;
  World world = two_ranks(false, config);
  const Bytes exact = train(world, model, compressing("none"), 1)[0][0][0];
  const auto error_of = [&](const Tensors& found) {
    double most = 0;
    for (std::size_t i = 0; i < model[0].count; ++i)
      most = std::max(most, std::abs(float_at(DType::Float32, found[0].data(), i) -
                                     float_at(DType::Float32, exact.data(), i)));
    return most;
  };
  each_rank(2, [&](int rank) {
    gpu::check(cudaSetDevice(rank % gpus()), "cudaSetDevice");
    BothSides sides(world[static_cast<std::size_t>(rank)], model, options);
    const Tensors inputs = gradients_of(model, rank, 0);
    const double first = error_of(sides.step_on_cpu(inputs));
    sides.gpu.load(sides.cpu.save());
    EXPECT_LT(error_of(sides.step_on_gpu(inputs)), first / 2);
    sides.cpu.load(sides.gpu.save());
    for (int step = 0; step < 4; ++step) sides.step_on_cpu(inputs);
    EXPECT_LT(error_of(sides.step_on_cpu(inputs)), first / 1000);
  });
}

class FullGpu : public DeviceResiduals, public testing::WithParamInterface<std::string> {};

TEST_P(FullGpu, LeavesResidualsInHostMemoryOnAllRanks) {
  ExchangeOptions options = compressing(GetParam());
  options.slice_bytes = std::size_t{1} << 20;
  options.in_place = true;
  Model model = large_;
  model[0].shape = {2048, 2048};
  Config config = quiet();
  config.log = "warn";
  World world = two_ranks(false, config);
  const auto expected = train(world, model, options, 2);
  const gpu::DeviceBuffer ballast = fill_gpu(std::size_t{40} << 20);
  testing::internal::CaptureStderr();
  EXPECT_TRUE(train_on_devices(world, on_device(model), options, 2) == expected);
  const std::string log = testing::internal::GetCapturedStderr();
  EXPECT_NE(log.find("a GPU has no room for"), std::string::npos) << log;
  EXPECT_NE(log.find("bytes of residuals"), std::string::npos) << log;
}

INSTANTIATE_TEST_SUITE_P(Specs, FullGpu,
                         testing::Values("lean+ef", "qint+ef", "topk+ef", "powersgd+ef"),
                         [](const auto& one) { return one.param.substr(0, one.param.find('+')); });

/// The gradients take 16 MiB of the 18 that are left, and a slice needs more than the rest.
TEST_F(DeviceResiduals, NeedNotBeThereForTheCpuToTakeOver) {
  Config config = quiet();
  config.log = "warn";
  for (const char* spec : {"lean", "topk", "none"})
    for (const std::optional<int> owner : {std::optional<int>(), std::optional(1)}) {
      if (!owner && spec == std::string("none")) continue;  // It takes no buffers.
      ExchangeOptions options = compressing(spec);
      options.slice_bytes = std::size_t{16} << 20;
      options.in_place = true;
      Model model = large_;
      model[0].owner = owner;
      World world = two_ranks(false, config);
      const auto expected = train(world, model, options, 1);
      const gpu::DeviceBuffer ballast = fill_gpu(std::size_t{18} << 20);
      testing::internal::CaptureStderr();
      EXPECT_TRUE(train_on_devices(world, on_device(model), options, 1) == expected) << spec;
      const std::string log = testing::internal::GetCapturedStderr();
      EXPECT_NE(log.find("leave more of the GPU free"), std::string::npos) << spec << log;
    }
}

}  // namespace
}  // namespace tersum::test
