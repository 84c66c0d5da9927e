// What tests of compressed sums share: the specs, and a series of calls for memory of either kind.
#pragma once

#include <string>
#include <vector>

#include "compressors/rules.hpp"
#include "src/exchange_support.hpp"

namespace tersum::test {

inline std::vector<std::string> stateless_specs() {
  std::vector<std::string> specs = registered_specs();
  specs.insert(specs.end(), {"preset:lean", "qint:bits=4+lossless"});
  std::erase_if(specs, [](const std::string& spec) {
    return spec == "none" || !compressors::state_of(*make_compressor(spec)).empty();
  });
  return specs;
}

/// One all-reduce or reduce-scatter.
struct SumCall {
  std::string spec;
  std::size_t count = 0;  ///< of the output
  DType dtype = DType::Float32;
  ReduceOp op = ReduceOp::Sum;
  bool scatters = false, in_place = false;
  double pre_scale = 1, post_scale = 1;

  Bytes input_of(int rank, int ranks) const {
    const auto parts = static_cast<std::size_t>(scatters ? ranks : 1);
    return scattered(dtype, static_cast<std::uint64_t>(rank) + 1, count * parts);
  }
  std::size_t output_bytes() const { return count * element_bytes(dtype); }
  /// Where the output is, if `memory` holds the input and then room for an output.
  std::size_t output_offset(int rank, int ranks) const {
    const int part = in_place ? (scatters ? rank : 0) : (scatters ? ranks : 1);
    return static_cast<std::size_t>(part) * output_bytes();
  }
  Bytes memory_of(int rank, int ranks) const {
    Bytes memory = input_of(rank, ranks);
    memory.resize(memory.size() + output_bytes(), std::byte{7});
    return memory;
  }
  Work start(Communicator& group, std::byte* memory, CallOptions options = {}) const {
    options.compressor = spec;
    options.pre_scale = pre_scale;
    options.post_scale = post_scale;
    std::byte* const output = memory + output_offset(group.rank(), group.size());
    return scatters ? group.reduce_scatter(memory, output, count, dtype, op, options)
                    : group.all_reduce(memory, output, count, dtype, op, options);
  }
};

/// Calls of every form with this spec.
inline std::vector<SumCall> calls_with(const std::string& spec) {
  return {{spec, 5003},
          {spec, 1, DType::Float32, ReduceOp::Average, false, true},
          {spec, 4500, DType::BFloat16, ReduceOp::Average, false, true},
          {spec, 777, DType::Float16},
          {spec, 2100, DType::Float32, ReduceOp::Average, true},
          {spec, 333, DType::BFloat16, ReduceOp::Sum, true, true}};
}

/// Makes all calls at once on each rank. Returns memory[rank][call] as they leave it.
inline std::vector<Tensors> run_on_cpus(World& world, const std::vector<SumCall>& calls) {
  std::vector<Tensors> memory(world.size());
  std::vector<Work> works;
  for (std::size_t r = 0; r < world.size(); ++r) {
    for (const SumCall& call : calls)
      memory[r].push_back(call.memory_of(world[r].rank(), world[r].size()));
    for (std::size_t i = 0; i < calls.size(); ++i)
      works.push_back(calls[i].start(world[r], memory[r][i].data()));
  }
  for (const Work& work : works) EXPECT_TRUE(succeeds(work));
  return memory;
}

}  // namespace tersum::test
