// The hierarchical exchange on GPUs: owners, uneven hosts, every way between two GPUs of a host, the
// memory that it takes, and residuals of an earlier release. Ranks are processes.
#include <gtest/gtest.h>

#include <array>
#include <chrono>
#include <cmath>
#include <fstream>
#include <iterator>
#include <string>
#include <thread>
#include <vector>

#include "harness/marks.hpp"
#include "src/device/gradients/shared_device.hpp"
#include "src/device_gradients_support.hpp"
#include "src/device_job.hpp"
#include "src/hosts_support.hpp"
#include "src/session/host.hpp"
#include "src/session/session.hpp"

namespace tersum::test {
namespace {

constexpr const char* kWithoutState = "preset:lean";

std::size_t free_on_device() {
  std::size_t free = 0, total = 0;
  gpu::check(cudaMemGetInfo(&free, &total), "cudaMemGetInfo");
  return free;
}

Bytes stored_by_f07fd35(const std::string& name) {
  std::ifstream file(TERSUM_STORED_FOLDER "/f07fd35/" + name, std::ios::binary);
  const std::vector<char> chars(std::istreambuf_iterator<char>(file), {});
  const auto bytes = std::as_bytes(std::span(chars));
  return {bytes.begin(), bytes.end()};
}

class RankOfHost {
 public:
  explicit RankOfHost(std::string hosts) : hosts_(std::move(hosts)) {
    const auto seat = std::count(hosts_.begin(), hosts_.begin() + rank_, hosts_[place_]);
    gpu::check(cudaSetDevice(static_cast<int>(seat) % gpus()), "cudaSetDevice");
  }

  void gets_the_bits_of_the_cpu() {
    for (const char* spec : {kWithoutState, "lean:bits=2", "qint:bits=4+ef", "none"}) {
      for (const DType dtype : {DType::Float32, DType::BFloat16}) {
        ExchangeOptions options = compressing(spec);
        options.residuals_by_host = true;
        options.in_place = dtype == DType::BFloat16;
        if (options.compressor != "none") expect_results(odd_model(dtype), options);
        expect_results(with_owners(odd_model(dtype), communicator_.size()), options);
      }
    }
  }

  void relays_as_the_cpu_does() {
    for (const char* spec : {kWithoutState, "lean:bits=2", "qint:bits=4+lossless"}) {
      for (const DType dtype : {DType::Float32, DType::BFloat16}) {
        ExchangeOptions options = compressing(spec);
        options.relay_sums = options.in_place = true;
        if (dtype == DType::BFloat16) options.op = ReduceOp::Sum;
        expect_results(with_owners(odd_model(dtype), communicator_.size()), options);
      }
    }
  }

  /// Its slices are larger than the outbox.
  void needs_no_room_in_the_outbox() {
    ExchangeOptions options = compressing(kWithoutState);
    options.credit_bytes = 1;
    options.slice_bytes = std::size_t{1} << 18;
    expect_results({gradient("large", 150'000), gradient("small", 999, DType::Float32, 1)},
                   options);
  }

  /// One host: sums are exact, in fp32 and in rank order.
  void adds_up_beside_another_library() {
    communicator_.share_device();
    const Model model = odd_model(DType::BFloat16);
    const ExchangeOptions options = compressing("none");
    World world = make_world(communicator_.size());
    EXPECT_TRUE(train_on_device(communicator_, on_device(model), options, 2) ==
                train(world, model, options, 2)[place_]);
  }

  /// On one host the option moves the sums for owners to the GPUs, and changes no result.
  void adds_up_for_owners() {
    communicator_.share_device();
    for (const DType dtype : {DType::Float32, DType::BFloat16}) {
      const Model model = with_owners(odd_model(dtype), communicator_.size());
      ExchangeOptions options = compressing("none");
      options.op = ReduceOp::Sum;
      options.in_place = options.sums_on_gpus = true;
      World world = make_world(communicator_.size());
      EXPECT_TRUE(train_on_device(communicator_, on_device(model), options, 2) ==
                  train(world, model, options, 2)[place_]);
    }
  }

  void takes_no_memory_for_further_layers() {
    Model layer;
    for (int rank = 0; rank < communicator_.size(); ++rank)
      layer.push_back(gradient(std::to_string(rank), 20'000, DType::BFloat16, rank));
    layer = on_device(with_owners(layer, communicator_.size()));
    ExchangeOptions options;
    options.compressor = kWithoutState;
    options.in_place = true;
    options.credit_bytes = std::size_t{1} << 17;  // The first layers fill it.
    const gpu::Stream stream;
    const DeviceTensors tensors(layer);
    std::vector<GradientExchange> layers;
    const auto add_layers = [&](int count) {
      for (int i = 0; i < count; ++i) {
        GradientExchange& exchange = layers.emplace_back(communicator_, layer, options);
        tensors.write(gradients_of(layer, rank_, 0), stream);
        for (std::size_t g = 0; g < layer.size(); ++g)
          exchange.submit(g, tensors[g], stream.view());
        exchange.commit();
      }
      communicator_.barrier().wait();
      return free_on_device();
    };
    const std::size_t with_few = add_layers(4);
    EXPECT_EQ(add_layers(28), with_few);
  }

  /// Host a has the sums of two slices while it waits for host b. Its credit is for one of them.
  void keeps_sums_beyond_the_credit_in_pinned_memory() {
    const Model model = {gradient("large", 550'000)};  // A share's sums take more than 1 MiB.
    ExchangeOptions options = compressing(kWithoutState);
    options.credit_bytes = 1;
    options.slice_bytes = std::size_t{4} << 20;
    const gpu::Stream stream;
    const std::array tensors{DeviceTensors(model), DeviceTensors(model)};
    std::array exchanges{GradientExchange(communicator_, on_device(model), options),
                         GradientExchange(communicator_, on_device(model), options)};
    const auto shared = runtime::SharedDevice::of(communicator_.state()->group);
    const std::size_t reserved = shared->held().reserved_bytes();
    const bool is_early = hosts_[place_] == 'a';
    if (!is_early) communicator_.barrier().wait();
    for (std::size_t i = 0; i < 2; ++i) {
      tensors[i].write(gradients_of(model, rank_, 0), stream);
      const Work work = exchanges[i].submit(0, tensors[i][0], stream.view());
      while (is_early && work.stage() < Stage::Exchanging)
        std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
    if (is_early) communicator_.barrier().wait();
    const Tensors right = results_by_host(hosts_, model, options, 1)[place_][0];
    for (std::size_t i = 0; i < 2; ++i) {
      exchanges[i].commit();
      EXPECT_TRUE(tensors[i].read(stream) == right);
    }
    EXPECT_EQ(shared->held().reserved_bytes(), reserved);
    EXPECT_TRUE(!is_early || shared->held().allocations() == 1);
  }

  void loads_what_f07fd35_has_saved(bool residuals_by_host) {
    Model model = on_device({gradient("shared", 1000), gradient("owned", 1000, DType::Float32, 1)});
    model[1].owner = 1;
    ExchangeOptions options = compressing("qint:bits=4,block=64+ef");
    options.residuals_by_host = residuals_by_host;
    GradientExchange exchange(communicator_, model, options);
    exchange.load(stored_by_f07fd35(std::to_string(rank_) + ".checkpoint"));
    const gpu::Stream stream;
    const DeviceTensors tensors(model);
    std::vector<float> owed = as_floats(DType::Float32, stored_by_f07fd35("owed"));
    ASSERT_GT(std::ranges::max(owed), 0.01f);
    for (int step = 0; step < 12; ++step) {
      tensors.write(Tensors(2, Bytes(1000 * sizeof(float))), stream);
      for (std::size_t g = 0; g < 2; ++g) exchange.submit(g, tensors[g], stream.view());
      exchange.commit();
      auto rest = owed.begin();
      for (const Bytes& result : tensors.read(stream))
        for (const float value : as_floats(DType::Float32, result)) *rest++ -= value;
    }
    if (rank_ != 1) return;
    for (const float rest : owed) ASSERT_LT(std::abs(rest), 1e-6f);
  }

 private:
  void expect_results(const Model& model, const ExchangeOptions& options) {
    SCOPED_TRACE(*options.compressor + (model[0].owner ? ", with owners" : ""));
    EXPECT_TRUE(train_on_device(communicator_, on_device(model), options, 2) ==
                results_by_host(hosts_, model, options, 2)[place_]);
  }

  const std::string hosts_;
  Communicator communicator_ = Communicator::connect();
  const int rank_ = communicator_.rank();
  const std::size_t place_ = static_cast<std::size_t>(rank_);
};

MARK(kLong);
TEST(DeviceByHostRank, Runs) {
  const std::string given = role();
  if (given.empty()) GTEST_SKIP() << "a rank of the tests below";
  const std::string what = given.substr(given.find(' ') + 1);
  RankOfHost rank(given.substr(0, given.find(' ')));
  if (what == "bits") {
    rank.gets_the_bits_of_the_cpu();
    rank.needs_no_room_in_the_outbox();
  } else if (what == "relay") {
    rank.relays_as_the_cpu_does();
  } else if (what == "beside") {
    rank.adds_up_beside_another_library();
  } else if (what == "owners") {
    rank.adds_up_for_owners();
  } else if (what == "memory") {
    rank.takes_no_memory_for_further_layers();
  } else if (what == "overdrawn") {
    rank.keeps_sums_beyond_the_credit_in_pinned_memory();
  } else {
    rank.loads_what_f07fd35_has_saved(false);
    rank.loads_what_f07fd35_has_saved(true);
  }
}

class DeviceByHost : public testing::Test {
 protected:
  void SetUp() override {
    if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  }
  static void run(const std::string& hosts, const std::string& what,
                  const std::vector<std::string>& settings = {}) {
    Job job(hosts, hosts + " " + what, settings);
    for (std::size_t rank = 0; rank < hosts.size(); ++rank) EXPECT_EQ(job.status_of(rank), 0);
  }
};

TEST_F(DeviceByHost, EvenAndUnevenHosts) {
  run("abab", "bits");
  run("abbab", "bits");
}

TEST_F(DeviceByHost, RelayedSums) {
  run("abc", "relay");
  run("abca", "relay");
}

TEST_F(DeviceByHost, GpusThatCannotReadEachOther) {
  run("aabb", "bits", {"SIMGPU_IPC=0"});
}

TEST_F(DeviceByHost, OneHostBesideAnotherLibrary) {
  run("aaa", "beside", {"CUDA_DEVICE_MAX_CONNECTIONS=1"});
}

TEST_F(DeviceByHost, OneHostAddsUpForOwners) {
  run("aaa", "owners");
  run("aa", "owners", {"SIMGPU_IPC=0"});
}

TEST_F(DeviceByHost, MemoryDoesNotGrowWithTheLayers) {
  run("aabb", "memory");
  run("aa", "memory");
}

TEST_F(DeviceByHost, SlicesBeyondTheCreditTakeNoMoreOfTheGpu) {
  run("aabb", "overdrawn");
}

TEST_F(DeviceByHost, ResidualsOfAnEarlierReleaseLoadWhole) {
  run("abab", "stored");
}

TEST_F(DeviceByHost, ResidualsWithoutRoomOnGpuOrHostNameThePresetThatKeepsNone) {
  World world = make_world(1);
  const std::size_t count = std::max<std::size_t>(free_on_device(), free_memory()) / 3;
  const Model model = on_device({gradient("huge", count, DType::BFloat16)});
  ExchangeOptions options;
  options.compressor = "preset:small";
  const Status status = thrown_by([&] { GradientExchange(world[0], model, options); });
  EXPECT_EQ(status.code(), Code::OutOfMemory);
  EXPECT_NE(status.message().find("preset:lean"), std::string::npos) << status.message();
}

}  // namespace
}  // namespace tersum::test
