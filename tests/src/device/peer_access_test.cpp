// Hosts whose peer access is broken or turned off give the bits of a sound host, and say why they
// are slower. Each rank is a process, which writes its results and its log into a folder.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <cstdio>
#include <filesystem>
#include <fstream>
#include <future>
#include <iterator>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

#include "cuda/collectives/peer_map.hpp"
#include "cuda/core/driver.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "harness/marks.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/device/streams/shared_pinned.hpp"
#include "src/device/streams/stream_mark.hpp"
#include "src/device_gradients_support.hpp"
#include "src/device_job.hpp"
#include "src/device_support.hpp"
#include "src/hosts_support.hpp"
#include "src/session/session.hpp"

namespace tersum::test::peer_access {
namespace {

namespace fs = std::filesystem;
using testing::AllOf;
using testing::HasSubstr;
using testing::Not;

constexpr const char* kWarning = "exchange through host memory";

void append(std::ostream& file, const Bytes& bytes) {
  file.write(reinterpret_cast<const char*>(bytes.data()), std::ssize(bytes));
}

/// Writes the results of two steps and the checkpoint, for dense, stateless and stateful methods.
void write_exchanges(Communicator& communicator, std::ostream& file) {
  const gpu::Stream stream;
  for (const char* spec : {"none", "preset:tune", "qint:bits=4,block=64+ef"}) {
    const Model shared = on_device(odd_model(DType::BFloat16));
    for (const Model& model : {shared, with_owners(shared, communicator.size())}) {
      const DeviceTensors tensors(model);
      GradientExchange exchange(communicator, model, compressing(spec));
      for (std::uint64_t step = 0; step < 2; ++step) {
        tensors.write(gradients_of(model, communicator.rank(), step), stream);
        for (std::size_t g = 0; g < model.size(); ++g)
          exchange.submit(g, tensors[g], stream.view());
        exchange.commit();
        for (const Bytes& result : tensors.read(stream)) append(file, result);
      }
      append(file, exchange.save());
    }
  }
}

void expect_right_sum(Communicator& communicator) {
  constexpr std::size_t kCount = 5000;
  const gpu::Stream stream;
  Tensor tensor(values_of(communicator.rank(), kCount), stream);
  communicator
      .all_reduce(tensor.data(), tensor.data(), kCount, DType::Float32, ReduceOp::Sum,
                  {.stream = stream.view()})
      .wait();
  EXPECT_TRUE(tensor.read(stream) == sum_of(communicator.size(), kCount));
}

/// Maps the memory of two GPUs in two threads, and writes the error of each, if there is one.
void map_in_threads(std::chrono::milliseconds patience) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    gpu::check(cudaSetDevice(rank), "cudaSetDevice");
    const auto& state = *world[static_cast<std::size_t>(rank)].state();
    const Status status = thrown_by(
        [&] { gpu::PeerMap(rank, 2, runtime::blobs_of(*state.session, state.group), patience); });
    std::fprintf(stderr, "%s\n", status.is_ok() ? "mapped" : status.message().c_str());
  });
}

void listen_to_a_stream_of_another_gpu() {
  struct Listener final : runtime::StreamListener {
    void on_reached(const Status& status) noexcept override { told.set_value(status); }
    std::promise<Status> told;
  };
  static Listener listener;  // it outlives the thread that tells it
  gpu::check(cudaSetDevice(1), "cudaSetDevice");
  const gpu::Stream stream;
  runtime::StreamMark::prepare();
  std::thread([&] { runtime::notify(stream, listener); }).join();  // a thread begins with GPU 0
  EXPECT_TRUE(listener.told.get_future().get().is_ok());
  const auto get_state =
      gpu::driver_function<decltype(cuDevicePrimaryCtxGetState)>("cuDevicePrimaryCtxGetState");
  unsigned flags = 0;
  int has_context = 1;
  EXPECT_EQ(get_state(0, &flags, &has_context), CUDA_SUCCESS);
  EXPECT_EQ(has_context, 0);
}

MARK(kLong);
TEST(PeerAccessRank, Runs) {
  if (role().empty()) GTEST_SKIP() << "a rank of the tests below";
  std::string work;
  fs::path folder;
  std::istringstream(role()) >> work >> folder;
  const std::string rank = std::getenv("TERSUM_RANK");
  ASSERT_NE(std::freopen((folder / (rank + ".log")).c_str(), "w", stderr), nullptr);
  if (work == "threads") return map_in_threads(std::chrono::seconds(30));
  if (work == "impatient") return map_in_threads(std::chrono::milliseconds(300));
  if (work == "listen") return listen_to_a_stream_of_another_gpu();
  if (rank != "1" && std::getenv("NCCL_ONLY_ON_RANK_1") != nullptr) unsetenv("NCCL_P2P_DISABLE");
  gpu::check(cudaSetDevice(std::stoi(rank) % gpus()), "cudaSetDevice");
  Communicator communicator = Communicator::connect();
  std::ofstream results(folder / rank, std::ios::binary);
  if (work == "sum") return expect_right_sum(communicator);
  if (work == "takes_over") {  // which is refused if the ranks of a host share their residuals
    GradientExchange exchange(communicator, on_device(odd_model()), compressing("qint:bits=4+ef"));
    return exchange.take_over(exchange.save());
  }
  if (work == "beside") communicator.share_device();
  write_exchanges(communicator, results);
}

TEST(PeerAccessByHost, KernelsMeetInSharedPinnedMemoryAndNoOtherFileIsOpened) {
  if (!gpu::has_device()) GTEST_SKIP() << "no GPU here";
  constexpr std::size_t kCount = 5000, kBytes = kCount * sizeof(float);
  const gpu::Stream stream;
  const auto own = runtime::SharedPinned::make(kBytes);
  ASSERT_NE(own, nullptr);
  auto handle = own->handle();
  const auto opened = runtime::SharedPinned::open(handle);
  ASSERT_NE(opened, nullptr);
  Tensor sent(values_of(0, kCount), stream), received(values_of(1, kCount), stream);
  gpu::copy_by_kernel(stream, own->data(), sent.data(), kBytes);
  stream.synchronize();
  gpu::copy_by_kernel(stream, received.data(), opened->data(), kBytes);
  EXPECT_TRUE(received.read(stream) == values_of(0, kCount));
  ++handle.number;
  EXPECT_EQ(runtime::SharedPinned::open(handle), nullptr);
}

class PeerAccess : public testing::Test {
 protected:
  using Settings = std::vector<std::string>;

  /// What the ranks of a job have written, by rank.
  struct Outcome {
    std::vector<std::string> results, logs;
  };

  void SetUp() override {
#ifndef TERSUM_SIMULATED_GPU
    GTEST_SKIP() << "only simulated GPUs can be broken on purpose";
#endif
    fs::create_directories(folder_);
  }
  void TearDown() override { fs::remove_all(folder_); }

  Outcome run(const std::string& hosts, const std::string& work, Settings settings = {}) const {
    settings.insert(settings.end(), {"SIMGPU_DEVICES=4", "TERSUM_LOG=warn"});
    Job job(hosts, work + " \"" + folder_.string() + "\"", settings);
    Outcome outcome;
    for (std::size_t rank = 0; rank < hosts.size(); ++rank) {
      const int status = job.status_of(rank);
      outcome.results.push_back(text_of(std::to_string(rank)));
      outcome.logs.push_back(text_of(std::to_string(rank) + ".log"));
      EXPECT_EQ(status, 0) << outcome.logs.back();
    }
    return outcome;
  }

  static void expect_one_warning(const std::string& log, const std::string& cause) {
    EXPECT_THAT(log, AllOf(HasSubstr(kWarning), HasSubstr(cause)));
    EXPECT_EQ(log.find(kWarning), log.rfind(kWarning)) << log;
  }

  /// The last two ranks are those that have to warn.
  void expect_the_bits_of_a_sound_host(const std::string& hosts, const std::string& work,
                                       const Settings& settings, const std::string& cause) const {
    const Outcome sound = run(hosts, work), other = run(hosts, work, settings);
    ASSERT_FALSE(sound.results.front().empty());
    EXPECT_TRUE(other.results == sound.results) << "the results differ from a sound host's";
    for (const std::string& log : sound.logs) EXPECT_THAT(log, Not(HasSubstr(kWarning)));
    for (const std::string& log : std::span(other.logs).last(2)) expect_one_warning(log, cause);
  }

 private:
  std::string text_of(const std::string& name) const {
    std::ifstream file(folder_ / name, std::ios::binary);
    return {std::istreambuf_iterator<char>(file), {}};
  }

  const fs::path folder_ =
      fs::temp_directory_path() / ("tersum-peers-" + std::to_string(::getpid()));
};

TEST_F(PeerAccess, OneBrokenDirectionOnOneOfTwoHosts) {
  expect_the_bits_of_a_sound_host(
      "aabb", "exchanges", {"SIMGPU_BROKEN_PEERS=all", "SIMGPU_BROKEN_PAIR=32"},
      "GPU 3 (fff0:04:00.0) reads by a kernel from GPU 2 (fff0:03:00.0)");
}

TEST_F(PeerAccess, WhereCudaOffersNoneRanksKeepTheirOwnResiduals) {
  const Outcome in_pinned =
      run("aabb", "exchanges", {"SIMGPU_PEER_ACCESS=0", "NCCL_P2P_DISABLE=1"});
  const Outcome in_messages = run("aabb", "exchanges", {"SIMGPU_IPC=0"});
  EXPECT_TRUE(in_pinned.results == in_messages.results);
  EXPECT_THAT(in_messages.logs[0], HasSubstr("cannot share pinned"));
  run("aabb", "takes_over", {"SIMGPU_PEER_ACCESS=0"});
}

TEST_F(PeerAccess, LostWritesOnASingleHost) {
  expect_the_bits_of_a_sound_host("aaa", "exchanges",
                                  {"SIMGPU_BROKEN_PEERS=writes", "SIMGPU_BROKEN_PAIR=12"},
                                  "GPU 1 (fff0:02:00.0) writes by a kernel to GPU 2");
}

TEST_F(PeerAccess, TurnedOffByOneRankBesideNccl) {
  expect_the_bits_of_a_sound_host("aaa", "beside", {"NCCL_P2P_DISABLE=1", "NCCL_ONLY_ON_RANK_1=1"},
                                  "NCCL_P2P_DISABLE=1 turns peer access off");
}

TEST_F(PeerAccess, CollectivesAvoidBrokenCopyEnginesAndSoDoesUcx) {
  expect_one_warning(run("aa", "sum", {"SIMGPU_BROKEN_PEERS=copies"}).logs[1], "copies from");
  const Settings settings = {"SIMGPU_BROKEN_PEERS=all", "TERSUM_DEVICE_STAGING=ucx"};
  expect_one_warning(run("aabb", "sum", settings).logs[0], "IOMMU");
}

TEST_F(PeerAccess, ThreadsOfOneProcessProveIt) {
  EXPECT_EQ(run("a", "threads").logs[0], "mapped\nmapped\n");
  for (const char* fault : {"SIMGPU_BROKEN_PEERS=all", "SIMGPU_BROKEN_PEERS=writes"})
    EXPECT_THAT(run("a", "threads", {fault, "SIMGPU_BROKEN_PAIR=10"}).logs[0],
                AllOf(HasSubstr("by a kernel"), Not(HasSubstr("mapped"))));
}

TEST_F(PeerAccess, ACopyThatNeverEndsIsAnErrorOnAllRanks) {
  EXPECT_THAT(run("a", "impatient", {"SIMGPU_BROKEN_PEERS=hang", "SIMGPU_BROKEN_PAIR=10"}).logs[0],
              testing::ContainsRegex("hangs.*NCCL_P2P_DISABLE=1.*hangs.*NCCL_P2P_DISABLE=1"));
}

TEST_F(PeerAccess, ExchangesBetweenHostsNeedNoCopyEngineBetweenPeers) {
  const Outcome outcome = run("aabb", "exchanges", {"SIMGPU_BROKEN_PEERS=hang"});
  EXPECT_TRUE(outcome.results == run("aabb", "exchanges", {}).results);
  EXPECT_THAT(outcome.logs[0], Not(HasSubstr(kWarning)));
}

TEST_F(PeerAccess, TheLevelNvlNeedsNvLink) {
  EXPECT_EQ(run("a", "threads", {"NCCL_P2P_LEVEL=NVL", "SIMGPU_NVLINK=1"}).logs[0],
            "mapped\nmapped\n");
  EXPECT_THAT(run("a", "threads", {"NCCL_P2P_LEVEL=NVL", "SIMGPU_NVLINK=0"}).logs[0],
              AllOf(HasSubstr("NCCL_P2P_LEVEL=NVL forbids"), Not(HasSubstr("mapped"))));
}

TEST_F(PeerAccess, ByDefaultNoPathCrossesACpu) {
  const Outcome usual = run("aaa", "sum", {"SIMGPU_NVLINK=0"});
  expect_one_warning(usual.logs[0], "NCCL's default level PXB forbids");
  EXPECT_THAT(usual.logs[0], HasSubstr("set NCCL_P2P_LEVEL=SYS"));
  EXPECT_THAT(run("aaa", "sum", {"SIMGPU_NVLINK=0", "NCCL_P2P_LEVEL=SYS"}).logs[0],
              Not(HasSubstr(kWarning)));
}

TEST_F(PeerAccess, RanksThatShareAGpuNeedNone) {
  const Settings settings = {"SIMGPU_DEVICES=1", "SIMGPU_BROKEN_PEERS=all", "NCCL_P2P_DISABLE=1"};
  EXPECT_THAT(run("aa", "sum", settings).logs[0], Not(HasSubstr(kWarning)));
}

TEST_F(PeerAccess, AStreamOfAnotherGpuMakesNoContextOnTheCurrentOne) {
  run("a", "listen", {"SIMGPU_DRIVER=12040"});
}

}  // namespace
}  // namespace tersum::test::peer_access
