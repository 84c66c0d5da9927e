#include "src/exchange/momentum/arrays.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <span>
#include <utility>

#include "compressors/kernels/convert.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/state/huge_pages.hpp"

namespace tersum::runtime {
namespace {

class HostPasses final : public ArrayPasses {
 public:
  std::shared_ptr<std::byte> allocate(std::size_t bytes) override {
    auto memory = allocate_on_host(bytes);
    copy(memory.get(), nullptr, bytes);
    return memory;
  }

  void subtract(const Values& result, double momentum, const std::byte* last, std::byte* next,
                Stream /*stream*/) override {
    in_pieces(result, [&](const Values& piece, std::size_t offset) {
      std::memcpy(next + offset, piece.data, piece.bytes());
      add_scaled(piece, -momentum, last + offset);
    });
  }

  void multiply(const Values& values, double factor) override {
    in_pieces(values, [&](const Values& piece, std::size_t /*offset*/) {
      if (piece.dtype == DType::Float64) {
        for (double& value : doubles_of(piece)) value *= factor;
        return;
      }
      std::array<float, kPiece> own;
      compressors::to_float(piece.dtype, piece.data, own.data(), piece.count);
      compressors::kernels::multiply(own.data(), static_cast<float>(factor), own.data(),
                                     piece.count);
      compressors::from_float(own.data(), piece.dtype, piece.data, piece.count);
    });
  }

  void copy(void* to, const void* from, std::size_t bytes) override {
    if (from != nullptr)
      std::memcpy(to, from, bytes);
    else
      std::memset(to, 0, bytes);
  }

  void look(const Values& values, Stream /*stream*/) override {
    overflow_ = overflow_ || !compressors::all_finite(values.dtype, values.data, values.count);
  }
  bool take_overflow() override { return std::exchange(overflow_, false); }

 private:
  static constexpr std::size_t kPiece = 4096;  // elements, which stay in the cache between passes

  static std::span<double> doubles_of(const Values& values) {
    return {reinterpret_cast<double*>(values.data), values.count};
  }

  template <class Pass>
  static void in_pieces(const Values& values, Pass pass) {
    for (std::size_t first = 0; first < values.count; first += kPiece) {
      const std::size_t offset = first * element_bytes(values.dtype);
      pass({values.data + offset, std::min(kPiece, values.count - first), values.dtype}, offset);
    }
  }

  static void add_scaled(const Values& piece, double factor, const std::byte* other) {
    if (piece.dtype == DType::Float64) {
      const auto* addend = reinterpret_cast<const double*>(other);
      for (double& value : doubles_of(piece)) value += factor * *addend++;
      return;
    }
    std::array<float, kPiece> own, addend;
    compressors::to_float(piece.dtype, piece.data, own.data(), piece.count);
    compressors::to_float(piece.dtype, other, addend.data(), piece.count);
    compressors::kernels::add_scaled(own.data(), static_cast<float>(factor), addend.data(),
                                     piece.count);
    compressors::from_float(own.data(), piece.dtype, piece.data, piece.count);
  }

  bool overflow_ = false;
};

}  // namespace

std::shared_ptr<std::byte> allocate_on_host(std::size_t bytes) {
  using Pages = compressors::HugePages<std::byte>;
  return {Pages().allocate(bytes), [bytes](std::byte* data) { Pages().deallocate(data, bytes); }};
}

std::unique_ptr<ArrayPasses> passes_on_host() {
  return std::make_unique<HostPasses>();
}

}  // namespace tersum::runtime
