// All-reduces and reduce-scatters with a compressor, in GPU memory. Ranks are processes.
#include <gmock/gmock.h>

#include "src/device_job.hpp"
#include "src/device_support.hpp"
#include "src/sums/calls.hpp"

namespace tersum::test {
namespace {

class RankOfSums {
 public:
  explicit RankOfSums(std::string hosts) : hosts_(std::move(hosts)) {}

  /// With other slices than the CPU has, and with all calls of a spec in flight together.
  void gets_the_bits_of_the_cpu(const std::vector<std::string>& specs) {
    for (const std::string& spec : specs) {
      std::vector<SumCall> calls = calls_with(spec);
      for (const bool scatters : {false, true})
        calls.push_back({spec, 999, DType::Float16, ReduceOp::Sum, scatters, true, 0.3, 1.7});
      const Tensors expected = run_on_cpus(cpus_, calls)[static_cast<std::size_t>(rank_)];
      std::vector<gpu::DeviceBuffer> memory;
      for (const SumCall& call : calls) memory.push_back(upload(call.memory_of(rank_, ranks_)));
      std::vector<Work> works;
      for (std::size_t i = 0; i < calls.size(); ++i)
        works.push_back(
            calls[i].start(group_, memory[i].data(), {.stream = stream_.view(), .detached = true}));
      for (const Work& work : works) EXPECT_TRUE(succeeds(work));
      for (std::size_t i = 0; i < calls.size(); ++i)
        EXPECT_TRUE(download(memory[i]) == expected[i]) << spec << ", call " << i;
    }
  }

  void has_its_result_in_the_order_of_the_stream() {
    const SumCall call{"preset:lean", 20'000};
    const gpu::DeviceBuffer memory = upload(call.memory_of(rank_, ranks_));
    const Work work = call.start(group_, memory.data(), {.stream = stream_.view()});
    const Bytes result = download(memory);
    EXPECT_TRUE(result == run_on_cpus(cpus_, {call})[static_cast<std::size_t>(rank_)][0]);
    EXPECT_TRUE(succeeds(work));
  }

  void takes_no_memory_for_further_lengths() {
    SumCall call{"preset:lean", 4096};
    const gpu::DeviceBuffer memory = upload(call.memory_of(rank_, ranks_));
    const auto free_after = [&](std::size_t step) {
      for (call.count = 4096; call.count > 2048; call.count -= step)
        call.start(group_, memory.data(), {.stream = stream_.view()}).wait();
      group_.barrier().wait();
      std::size_t free = 0, total = 0;
      gpu::check(cudaMemGetInfo(&free, &total), "cudaMemGetInfo");
      group_.barrier().wait();
      return free;
    };
    const std::size_t before = free_after(2048);
    EXPECT_GE(free_after(41), before);
  }

  void hears_both_specs() {
    const SumCall call{rank_ == 0 ? "qint:bits=3" : "qint:bits=5", 5000};
    const gpu::DeviceBuffer memory = upload(call.memory_of(rank_, ranks_));
    const Status status = outcome(call.start(group_, memory.data(), {.stream = stream_.view()}));
    EXPECT_THAT(status.message(), ::testing::AllOf(::testing::HasSubstr("qint:bits=3"),
                                                   ::testing::HasSubstr("qint:bits=5")));
    group_.barrier().wait();
  }

 private:
  gpu::DeviceBuffer upload(const Bytes& bytes) const {
    gpu::DeviceBuffer memory(bytes.size());
    copy(memory.data(), bytes.data(), bytes.size());
    return memory;
  }
  Bytes download(const gpu::DeviceBuffer& memory) const {
    Bytes bytes(memory.bytes());
    copy(bytes.data(), memory.data(), bytes.size());
    return bytes;
  }
  void copy(void* to, const void* from, std::size_t bytes) const {
    gpu::check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, stream_.get()),
               "cudaMemcpyAsync");
    stream_.synchronize();
  }
  int choose_gpu() const {
    const int rank = group_.rank();
    gpu::check(cudaSetDevice(rank % static_cast<int>(gpu::devices().size())), "cudaSetDevice");
    return rank;
  }

  const std::string hosts_;
  Communicator group_ = Communicator::connect();
  const int rank_ = choose_gpu(), ranks_ = group_.size();
  World cpus_ = make_hosts(hosts_);
  const gpu::Stream stream_;
};

TEST(RankOfDeviceSums, Runs) {
  if (role().empty()) GTEST_SKIP() << "the tests below start it";
  RankOfSums rank(role());
  rank.has_its_result_in_the_order_of_the_stream();
  rank.gets_the_bits_of_the_cpu(
      role() == "ab"
          ? stateless_specs()
          : std::vector<std::string>{"preset:lean", "fp16", "topk", "qint+lossless", "sketchml"});
  rank.takes_no_memory_for_further_lengths();
  rank.hears_both_specs();
}

class DeviceSums : public ::testing::TestWithParam<std::string> {};

TEST_P(DeviceSums, GiveTheBitsOfTheCpu) {
  if (!gpu::has_device()) GTEST_SKIP() << "no GPU";
  Job job(GetParam(), GetParam(),
          {"TERSUM_DEVICE_SLICE_BYTES=8K", "TERSUM_DEVICE_CREDIT_BYTES=16K"});
  for (std::size_t rank = 0; rank < GetParam().size(); ++rank) EXPECT_EQ(job.status_of(rank), 0);
}

INSTANTIATE_TEST_SUITE_P(Hosts, DeviceSums, ::testing::Values("aa", "ab", "aabbc"));

}  // namespace
}  // namespace tersum::test
