// The kernel of "simnccl", the second library: like one of NCCL, it runs until all peers have come.
// It shares nothing with Tersum. Ranks meet in a file that they all map.
#include <ATen/core/Tensor.h>
#include <ATen/ops/empty.h>
#include <torch/library.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstring>
#include <span>
#include <stdexcept>
#include <string>
#include <thread>

#include "streams.hpp"

namespace simgpu::pytorch {
namespace {

/// The mapped file: for each rank a counter, and behind it a slot.
struct Board {
  static constexpr std::size_t kHeaderBytes = 64;

  /// No tensor: the stream's thread could release one only with Python's lock.
  std::span<std::byte> file;
  std::int64_t rank, ranks;
  std::chrono::milliseconds timeout;

  std::size_t stride() const { return file.size() / static_cast<std::size_t>(ranks); }
  std::byte* place(std::int64_t of) const {
    return file.data() + static_cast<std::size_t>(of) * stride();
  }
  std::atomic_ref<std::uint64_t> counter(std::int64_t of) const {
    return std::atomic_ref(*reinterpret_cast<std::uint64_t*>(place(of)));
  }

  void meet() const {
    const auto deadline = std::chrono::steady_clock::now() + timeout;
    const std::uint64_t turn = ++counter(rank);
    for (std::int64_t peer = 0; peer < ranks; ++peer)
      while (counter(peer) < turn) {
        if (std::chrono::steady_clock::now() > deadline)
          throw std::runtime_error("timeout: rank " + std::to_string(peer) + " has not come");
        std::this_thread::sleep_for(std::chrono::microseconds(300));
      }
  }

  /// `all` gets the `bytes` of each rank, one after the other.
  void gather(const std::byte* own, std::size_t bytes, std::byte* all) const {
    std::size_t done = 0;
    do {
      const std::size_t piece = std::min(bytes - done, stride() - kHeaderBytes);
      std::copy_n(own + done, piece, place(rank) + kHeaderBytes);
      meet();
      for (std::int64_t peer = 0; peer < ranks; ++peer)
        std::copy_n(place(peer) + kHeaderBytes, piece,
                    all + static_cast<std::size_t>(peer) * bytes + done);
      meet();
      done += piece;
    } while (done < bytes);
  }
};

/// `rows` has a row for each rank.
at::Tensor combine(const at::Tensor& rows, const std::string& how) {
  if (how == "gather") return rows.flatten();
  if (how == "min") return rows.amin(0);
  if (how == "max") return rows.amax(0);
  const at::Tensor sum = rows.sum(0, false, rows.scalar_type());
  return how == "average" ? sum.div(rows.size(0)).to(rows.scalar_type()) : sum;
}

/// Combines the inputs of all ranks. `output` gets the elements of that from `first` on.
void collective(const at::Tensor& file, std::int64_t rank, std::int64_t ranks,
                std::int64_t timeout_ms, const at::Tensor& input, const at::Tensor& output,
                const std::string& how, std::int64_t first) {
  TORCH_CHECK(input.is_contiguous() && output.is_contiguous(), "simnccl takes contiguous tensors");
  static const char kernel = 0;
  const std::span mapped(static_cast<std::byte*>(file.data_ptr()), file.nbytes());
  launch_operator(&kernel, "simnccl",
                  [board = Board{mapped, rank, ranks, std::chrono::milliseconds(timeout_ms)},
                   from = static_cast<const std::byte*>(input.data_ptr()), count = input.numel(),
                   dtype = input.scalar_type(), to = static_cast<std::byte*>(output.data_ptr()),
                   bytes = output.nbytes(), how, first] {
                    const at::Tensor rows = at::empty({board.ranks, count}, dtype);
                    board.gather(from, static_cast<std::size_t>(count) * rows.itemsize(),
                                 static_cast<std::byte*>(rows.data_ptr()));
                    const at::Tensor result = combine(rows, how).slice(0, first);
                    std::copy_n(static_cast<const std::byte*>(result.data_ptr()), bytes, to);
                  });
}

TORCH_LIBRARY_FRAGMENT(simgpu, library) {
  library.def("collective", collective);
}

}  // namespace
}  // namespace simgpu::pytorch
