#include "src/numbers.hpp"

namespace tersum::test {

std::vector<std::byte> reduced(DType dtype, ReduceOp op,
                               const std::vector<std::vector<std::byte>>& inputs, std::size_t count,
                               double pre_scale, double post_scale) {
  std::vector<std::byte> result(count * element_bytes(dtype));
  std::vector<double> floats(inputs.size());
  std::vector<__int128> integers(inputs.size());
  for (std::size_t i = 0; i < count; ++i) {
    if (!is_floating(dtype)) {
      for (std::size_t r = 0; r < inputs.size(); ++r)
        integers[r] = integer_at(dtype, inputs[r].data(), i);
      put(dtype, result.data(), i, 0.0, reduce_integers(dtype, op, integers));
      continue;
    }
    for (std::size_t r = 0; r < inputs.size(); ++r)
      floats[r] = float_at(dtype, inputs[r].data(), i);
    const double value =
        dtype == DType::Float64
            ? reduce_floats<double>(op, floats, pre_scale, post_scale)
            : static_cast<double>(reduce_floats<float>(op, floats, pre_scale, post_scale));
    put(dtype, result.data(), i, value, 0);
  }
  return result;
}

std::vector<std::byte> pattern(DType dtype, ReduceOp op, int rank, std::size_t count) {
  std::vector<std::byte> data(count * element_bytes(dtype));
  for (std::size_t i = 0; i < count; ++i) {
    const int mixed = static_cast<int>((i * 7 + i / 16 + static_cast<std::size_t>(rank) * 5) % 16);
    if (dtype == DType::Bool)
      put(dtype, data.data(), i, mixed < 10 ? 1 : 0);
    else if (op == ReduceOp::Product)
      put(dtype, data.data(), i, std::array{1, 2, -1, 1}[static_cast<std::size_t>(mixed % 4)]);
    else
      put(dtype, data.data(), i, mixed - 8);
  }
  return data;
}

std::vector<std::byte> scattered(DType dtype, std::uint64_t seed, std::size_t count) {
  std::uint64_t state = seed;
  std::vector<std::byte> tensor(count * element_bytes(dtype));
  for (std::size_t i = 0; i < count; ++i) {
    state = (state + 0x9e3779b97f4a7c15ull) * 0xbf58476d1ce4e5b9ull;
    const double unit = static_cast<double>(state >> 11) / 4503599627370496.0 - 1;  // -1 to 1
    const double value = 3 * unit * unit * unit + 0.1;
    put(dtype, tensor.data(), i, value,
        static_cast<int>(value * 10) + (dtype == DType::UInt8 ? 50 : 0));
  }
  return tensor;
}

}  // namespace tersum::test
