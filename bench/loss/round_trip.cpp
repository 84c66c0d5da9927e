// The library's compressors for hosts.py, which plays all ranks in one process.
#include <algorithm>
#include <cstdio>
#include <vector>

#include "compressors/wire/lean_format.hpp"
#include "src/exchange/matrices.hpp"
#include "tersum/compressor.hpp"

/// Encodes `input` as `rank` would, and decodes it to `output`, or adds it there. Its shape is
/// shape[dimensions]. The owner of a sum uses the compressor's reducer. Returns 0, or 1 after it
/// has printed why not.
extern "C" __attribute__((visibility("default"))) int tersum_round_trip(
    const char* spec, std::uint64_t seed, const float* input, float* output, std::size_t count,
    std::uint64_t step, std::uint64_t key, std::uint64_t rank, int add, const std::size_t* shape,
    std::size_t dimensions) {
  using namespace tersum;
  try {
    auto compressor = make_compressor(spec);
    if (compressor->make_state(1) || compressor->traits().aggregation != Aggregation::Recompress)
      throw Error(Code::InvalidArgument, "give a quantiser without state, such as preset:lean");
    const Gradient gradient{.key = "", .count = count, .shape = {shape, shape + dimensions}};
    const std::uint32_t columns = matrix_at(matrices_in(gradient, *compressor), 0).columns;
    if (rank == kReducerRank && compressor->reducer()) compressor = compressor->reducer();
    thread_local std::vector<std::byte> room;
    room.resize(std::max(room.size(), compressor->payload_room(count, columns)));
    const SliceContext context{.seed = seed,
                               .step = step,
                               .key = key,
                               .rank = static_cast<std::uint32_t>(rank),
                               .columns = columns};
    const std::span payload(room.data(),
                            compressor->compress({input, count}, context, nullptr, room));
    if (add != 0)
      compressor->decompress_add(payload, context, 1, {output, count});
    else
      compressor->decompress(payload, context, {output, count});
    return 0;
  } catch (const std::exception& error) {
    std::fprintf(stderr, "%s: %s\n", spec, error.what());
    return 1;
  }
}

/// Returns 0 if an all-reduce of `ranks` ranks does not encode its sum. Otherwise it returns 1,
/// also for a wrong spec, which tersum_round_trip() explains.
extern "C" __attribute__((visibility("default"))) int tersum_encodes_sums(const char* spec,
                                                                          int ranks) {
  using namespace tersum;
  try {
    return compressors::lean::swaps_payloads(make_compressor(spec)->traits(), ranks) ? 0 : 1;
  } catch (const std::exception&) {
    return 1;
  }
}
