// A job of DeltaGathers on GPUs, whose ranks are threads.
#pragma once

#include <random>

#include "src/delta/coder.hpp"
#include "src/delta/site.hpp"
#include "src/device_support.hpp"

namespace tersum::test::on_gpus {

using Weights = std::vector<std::byte>;
using delta::kPieceBytes;

inline Weights random_weights(std::size_t size, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  Weights bytes(size + 8);
  for (std::size_t i = 0; i < size; i += 8) {
    const std::uint64_t word = random();
    std::memcpy(&bytes[i], &word, sizeof(word));
  }
  bytes.resize(size);
  return bytes;
}

/// Changes about one word in `rarity` a little, and the last byte a lot.
inline void move_weights(Weights& bytes, std::size_t rarity, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  for (std::size_t i = 0; i < bytes.size(); i += 2 * (1 + random() % (2 * rarity - 1)))
    bytes[i] = static_cast<std::byte>(std::to_integer<int>(bytes[i]) + (random() % 2 ? 1 : -1));
  bytes.back() ^= std::byte{0x80};
}

inline void copy_weights(void* to, const void* from, std::size_t bytes) {
  gpu::check(cudaMemcpy(to, from, bytes, cudaMemcpyDefault), "cudaMemcpy");
  gpu::check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
}

inline Weights read_weights(const std::byte* from, std::size_t bytes) {
  Weights read(bytes);
  copy_weights(read.data(), from, bytes);
  return read;
}

class DeviceDelta : public ::testing::Test {
 protected:
  void SetUp() override {
    if (!gpu::has_device()) GTEST_SKIP() << "no GPU";
  }
};

/// With these settings a round is one piece long.
inline Config short_rounds() {
  Config config = quiet();
  config.device_slice_bytes = kPieceBytes;
  return config;
}

/// Ranks on hosts, each with weights of its own on a GPU. Odd ranks gather in place.
struct GpuJob {
  GpuJob(const std::string& hosts, DeltaPlace place, std::size_t bytes,
         const Config& config = short_rounds(), const TransportDecorator& decorate = {})
      : world(make_hosts(hosts, config, decorate)), gathers(hosts.size()) {
    each_rank(static_cast<int>(hosts.size()), [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      use_gpu_of(r);
      gathers[r] = DeltaGather(world[r], {}, 0, place);
    });
    resize(bytes);
  }
  ~GpuJob() { cudaSetDevice(0); }
  GpuJob(const GpuJob&) = delete;
  GpuJob& operator=(const GpuJob&) = delete;

  static void use_gpu_of(std::size_t rank) {
    gpu::check(cudaSetDevice(static_cast<int>(rank % gpu::devices().size())), "cudaSetDevice");
  }
  void resize(std::size_t bytes) {
    parts.clear();
    for (std::size_t r = 0; r < world.size(); ++r) parts.push_back(random_weights(bytes, ++seed));
  }
  void step() {
    for (Weights& part : parts) move_weights(part, 20, ++seed);
  }
  std::uint64_t sum(std::uint64_t DeltaStatistics::* counter) const {
    std::uint64_t total = 0;
    for (const DeltaGather& one : gathers) total += one.statistics().*counter;
    return total;
  }

  /// One call on all ranks, whose tensors are filled before any rank starts it.
  struct Tensors {
    Weights right;
    std::vector<gpu::DeviceBuffer> outputs, inputs;
    std::vector<Work> works;
  };

  Tensors prepare() const {
    Tensors call;
    for (const Weights& part : parts) call.right.insert(call.right.end(), part.begin(), part.end());
    for (std::size_t r = 0; r < world.size(); ++r) {
      use_gpu_of(r);
      call.outputs.emplace_back(call.right.size());
      call.inputs.emplace_back(parts[r].size());
      copy_weights(input_of(call, r), parts[r].data(), parts[r].size());
    }
    return call;
  }
  static std::byte* input_of(const Tensors& call, std::size_t r) {
    return r % 2 == 1 ? call.outputs[r].data() + r * call.inputs[r].bytes() : call.inputs[r].data();
  }
  void start(Tensors& call, std::size_t r, const std::string& key) const {
    call.works.push_back(gathers[r].all_gather(key, input_of(call, r), call.outputs[r].data(),
                                               call.inputs[r].bytes()));
  }
  static void check(const Tensors& call) {
    for (const Work& work : call.works) EXPECT_TRUE(succeeds(work));
    for (std::size_t r = 0; r < call.outputs.size(); ++r) {
      use_gpu_of(r);
      EXPECT_TRUE(read_weights(call.outputs[r].data(), call.right.size()) == call.right) << r;
    }
  }

  /// Checks a call. Returns the bytes on all links.
  std::uint64_t gather(const std::string& key = "w") const {
    const std::uint64_t before = sum(&DeltaStatistics::link_sent_bytes);
    Tensors call = prepare();
    for (std::size_t r = 0; r < world.size(); ++r) start(call, r, key);
    check(call);
    return sum(&DeltaStatistics::link_sent_bytes) - before;
  }

  World world;
  std::vector<DeltaGather> gathers;
  std::vector<Weights> parts;
  std::uint64_t seed = 0;
};

}  // namespace tersum::test::on_gpus
