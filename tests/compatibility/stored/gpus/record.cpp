// Records the residuals of hosts with several GPUs. It runs on 4 ranks, whose hosts are a, b, a, b.
//
//   record FOLDER
//
// After one step it writes FOLDER/RANK.checkpoint. Then steps of zeros bring out what was owed, and
// rank 1 writes its sum to FOLDER/owed. Build it against the release that names the folder.
#include <cuda_runtime_api.h>

#include <cstdint>
#include <fstream>
#include <span>
#include <string>
#include <vector>

#include "tersum/tersum.hpp"

namespace {

constexpr std::size_t kCount = 1000;  // of each of the two gradients
constexpr std::size_t kBytes = 2 * kCount * sizeof(float);

void write(const std::string& path, std::span<const std::byte> bytes) {
  std::ofstream(path, std::ios::binary)
      .write(reinterpret_cast<const char*>(bytes.data()), std::ssize(bytes));
}

}  // namespace

int main(int count, char** arguments) {
  if (count != 2) return 2;
  const std::string folder = arguments[1];
  const tersum::Communicator communicator = tersum::Communicator::connect();
  const int rank = communicator.rank();
  void* memory = nullptr;
  if (cudaSetDevice(rank / 2) != cudaSuccess || cudaMalloc(&memory, kBytes) != cudaSuccess)
    return 1;
  const auto type = tersum::DType::Float32;
  const char* const spec = "qint:bits=4,block=64+ef";
  tersum::GradientExchange exchange(
      communicator, {{"shared", kCount, type, tersum::MemoryType::Cuda, 0, spec},
                     {"owned", kCount, type, tersum::MemoryType::Cuda, 1, spec, 1}});
  const auto step = [&](std::vector<float> values) {
    cudaMemcpy(memory, values.data(), kBytes, cudaMemcpyHostToDevice);
    exchange.submit("shared", static_cast<float*>(memory));
    exchange.submit("owned", static_cast<float*>(memory) + kCount);
    exchange.commit();
    cudaMemcpy(values.data(), memory, kBytes, cudaMemcpyDeviceToHost);
    return values;
  };

  std::vector<float> values(2 * kCount), owed(2 * kCount);
  auto seed = static_cast<std::uint32_t>(rank + 1) * 2654435761u;
  for (float& value : values) {
    seed = seed * 1664525u + 1013904223u;
    value = static_cast<float>(seed >> 12) / 524288.0f - 1.0f;
  }
  step(values);
  write(folder + "/" + std::to_string(rank) + ".checkpoint", exchange.save());
  for (int number = 0; number < 12; ++number) {
    const std::vector<float> result = step(std::vector<float>(owed.size()));
    for (std::size_t i = 0; i < owed.size(); ++i) owed[i] += result[i];
  }
  if (rank == 1) write(folder + "/owed", std::as_bytes(std::span(owed)));
}
