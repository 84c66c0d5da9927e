// Copies that need no copy engine.
#pragma once

#include <atomic>
#include <chrono>
#include <cstddef>

#include "cuda/core/stream.hpp"

namespace tersum::gpu {

/// So many blocks of a copy keep a PCIe link busy.
inline constexpr unsigned kPcieBlocks = 16;

/// Copies `bytes` between device memory and page-locked host memory, either way, by a kernel of a
/// few blocks. Not as fast as a copy engine, but for what must not wait for the copies of others:
/// streams share a few queues for the copies of each direction, and a copy that itself waits,
/// behind Work::wait_on() say, holds up all that are behind it in its queue. CUDA starts a kernel
/// while other streams wait. Any alignment; widest where both ends have the same offset from 16
/// bytes. Puts one kernel into `stream`, of the device that is current; 0 bytes: none. A copy that does
/// not cross PCIe is faster with more than the usual `most_blocks`, which is at least 1.
void copy_by_kernel(StreamView stream, void* to, const void* from, std::size_t bytes,
                    unsigned most_blocks = kPcieBlocks);

/// Copies `rows` runs of `bytes`, which begin `stride` bytes apart, to one run. It is one such kernel
/// with a block for each row, so it suits a few short rows.
void copy_rows_by_kernel(StreamView stream, void* to, const void* from, std::size_t bytes,
                         std::size_t rows, std::size_t stride);

/// Copies device memory to pageable host memory by such kernels, through a pinned buffer that the
/// process keeps for each device, and blocks. Unlike cudaMemcpy(), it goes on while another thread
/// waits inside CUDA, as behind a kernel of NCCL.
void read_by_kernel(StreamView stream, void* to, const void* from, std::size_t bytes);
/// Makes that buffer for the current device. Some drivers cannot while another thread waits.
void prepare_reads();
/// From now on, the calling thread's reads keep in `*since` when their present wait began, and the
/// largest time while they do not wait. Null ends that.
void report_reads_to(std::atomic<std::chrono::steady_clock::time_point>* since) noexcept;

/// The two ends of a copy.
struct alignas(16) CopyEnds {
  std::byte* to;
  const std::byte* from;
};

/// Makes `count` such copies of `bytes` each with one kernel, which has no more blocks than that of
/// a single copy. `copies` lies in pinned or device memory, and must stay until the kernel has ended.
void copy_all_by_kernel(StreamView stream, const CopyEnds* copies, std::size_t count,
                        std::size_t bytes, unsigned most_blocks = kPcieBlocks);

}  // namespace tersum::gpu
