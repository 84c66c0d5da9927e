// Saves and resumes exchanges of a model whose uncompressed biases lie between its weights.
//
//   biases save HOSTS FOLDER      2 steps, FOLDER/HOSTS.CASE.RANK.checkpoint, 3 further steps
//   biases resume HOSTS FOLDER    loads those checkpoints, 3 further steps
//
// HOSTS has a letter for each rank, which names its host. Each rank writes hashes of the results of
// the further steps, and of its state after them, to HOSTS.RANK.next in the working directory.
#include <array>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <iterator>
#include <span>
#include <string>
#include <vector>

#include "tersum/tersum.hpp"

namespace {

// Stored checkpoints fit these cases and gradients only: add some, and never change one.
constexpr std::array kCompressors{"topk:ratio=0.1+ef",    "qint:bits=4,block=32+ef",
                                  "sign:block=32+ef21",   "powersgd:rank=1+ef",
                                  "randomk:ratio=0.2+ef", "preset:lean"};
constexpr std::size_t kColumns = 10;
constexpr std::size_t kSkippedStep = 3;
constexpr std::size_t kSkippedGradient = 2;

/// Some weights are neighbours, one is cut into slices, and one bucket ends among neighbours.
std::vector<tersum::Gradient> model() {
  std::vector<tersum::Gradient> gradients;
  for (const int rows : {5, 1, 6, 1, 7, 5, 6, 1, 33, 1, 5, 1, 1, 6, 1, 7, 1}) {
    tersum::Gradient& gradient = gradients.emplace_back();
    gradient.position = static_cast<int>(gradients.size());
    gradient.key = (rows == 1 ? "bias" : "weight") + std::to_string(gradient.position);
    gradient.shape = {static_cast<std::size_t>(rows), kColumns};
    gradient.count = gradient.shape[0] * kColumns;
  }
  return gradients;
}

std::uint64_t hash_of(std::span<const std::byte> bytes, std::uint64_t hash = 0) {
  for (const std::byte byte : bytes)
    hash = (hash ^ std::to_integer<unsigned>(byte)) * 1099511628211;
  return hash;
}

/// Returns a hash of the step's results. The gradients are the same numbers on every machine.
std::uint64_t run_step(tersum::GradientExchange& exchange, int rank, std::size_t step) {
  const std::vector<tersum::Gradient> gradients = model();
  std::vector<std::vector<float>> values(gradients.size());
  for (std::size_t index = gradients.size(); index-- > 0;) {
    if (step == kSkippedStep && index == kSkippedGradient) continue;
    const std::size_t number = (step * 100 + index) * 100 + static_cast<std::size_t>(rank);
    auto seed = static_cast<std::uint32_t>(number * 2654435761U);
    values[index].resize(gradients[index].count);
    for (float& value : values[index]) {
      seed = seed * 1664525U + 1013904223U;
      value = static_cast<float>(seed >> 24U) / 128.0F - 1.0F;
    }
    exchange.submit(index, values[index]);
  }
  exchange.skip_rest();
  exchange.commit();
  std::uint64_t hash = 0;
  for (const std::vector<float>& result : values)
    hash = hash_of(std::as_bytes(std::span(result)), hash);
  return hash;
}

void run(const std::string& mode, const std::string& hosts, const std::string& folder) {
  tersum::Config config = tersum::Config::from_environment();
  config.host_id = hosts.substr(std::stoul(std::getenv("RANK")), 1);
  const tersum::Communicator communicator = tersum::Communicator::connect(config);
  const int rank = communicator.rank();
  std::ofstream next(hosts + "." + std::to_string(rank) + ".next");
  for (std::size_t number = 0; number < kCompressors.size(); ++number) {
    tersum::ExchangeOptions options;
    options.compressor = kCompressors.at(number);
    options.compress_min_bytes = 100;
    options.slice_bytes = 800;
    options.bucket_bytes = 2700;
    // The stored estimates and factors belong to ranks. By host, the run would have other bits.
    options.residuals_by_host = number != 2 && number != 3;
    tersum::GradientExchange exchange(communicator, model(), options);
    std::string path = folder + "/";
    path += hosts + "." + std::to_string(number) + "." + std::to_string(rank) + ".checkpoint";
    if (mode == "save") {
      for (std::size_t step = 0; step < 2; ++step) run_step(exchange, rank, step);
      const std::vector<std::byte> saved = exchange.save();
      std::ofstream(path, std::ios::binary)
          .write(reinterpret_cast<const char*>(saved.data()), std::ssize(saved));
    } else {
      std::ifstream file(path, std::ios::binary);
      const std::vector<char> saved(std::istreambuf_iterator<char>(file), {});
      exchange.load(std::as_bytes(std::span(saved)));
    }
    next << kCompressors.at(number);
    for (std::size_t step = 2; step < 5; ++step) next << " " << run_step(exchange, rank, step);
    next << " " << hash_of(exchange.save()) << "\n";
    if (rank == 0) std::printf("%zu slices\n", exchange.plan().size());
  }
}

}  // namespace

int main(int count, char** arguments) {
  if (count != 4) return 2;
  try {
    run(arguments[1], arguments[2], arguments[3]);
  } catch (const tersum::Error& error) {
    std::fprintf(stderr, "%s\n", error.what());
    return 1;
  }
}
