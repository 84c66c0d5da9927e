// Memory of other ranks of this host, mapped into this process.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "tersum/types.hpp"

namespace tersum::gpu {

/// Gives every rank the blobs of all ranks, in rank order; all blobs of one call are of one size.
/// Blocks until all ranks have called it. Errors are thrown on through the caller.
using AllGatherBlobs =
    std::function<std::vector<std::vector<std::byte>>(std::span<const std::byte> own)>;

/// One buffer of every rank, as this rank sees it.
struct PeerBuffers {
  /// [size], by rank; the own entry is the own buffer. Null where that rank gave no memory.
  std::vector<std::byte*> data;
  /// CUDA's name for the error, if it refused to map one of them here.
  std::string refusal;

  /// True if every rank's buffer can be reached from here.
  bool complete() const noexcept;
};

/// What a GPU has for the blocks of kernels.
struct CardSize {
  int multiprocessors = 0;
  std::uint32_t shared_bytes = 0;    ///< of each multiprocessor
  std::uint32_t reserved_bytes = 0;  ///< of these, what CUDA takes for each block
};

/// True if GPUs of this compute capability (as 90 for 9.0) keep together what one instruction of a
/// warp stores into 128 bytes, in their memory and over NVLink. These are the cards for data centres.
constexpr bool keeps_lines_whole(int capability) noexcept {
  return capability == 80 || capability / 10 == 9 || capability / 10 == 10;
}

/// Returns whether NVLink joins two different GPUs. CUDA tells that by their native atomics.
bool has_nvlink(int device, int other);

/// The memory that the ranks of one host show each other. Every rank has one GPU; ranks may be
/// processes, or threads that drive several GPUs of one process: between processes memory travels
/// as CUDA IPC handles, inside a process as plain pointers with peer access switched on.
///
/// map() and close() are collective: all ranks call them in the same order, each on a thread of its
/// own. Mappings are cached: buffers of one allocation are opened once. Peers must have closed
/// their mappings before an owner frees its memory, which close() makes sure of.
class PeerMap {
 public:
  static constexpr std::chrono::seconds kPatience{30};

  /// For the device that is current now. `all_gather` is kept and used by map() and close().
  /// It proves peer access with a PeerProbe, for which it keeps 2 MiB.
  /// Error Unsupported on every rank if two of the GPUs cannot map each other's memory, if a rank's
  /// PeerLimit forbids that, or if a pattern arrives wrong. Error System on every rank if a GPU
  /// fails in the proof, or has not moved a pattern after `patience`. InvalidArgument if rank or
  /// size are out of range. With `only_kernels`, no copy engine is tried, and none may be used.
  PeerMap(int rank, int size, AllGatherBlobs all_gather,
          std::chrono::milliseconds patience = kPatience, bool only_kernels = false);
  /// Closes what is still mapped, without waiting for the others.
  ~PeerMap();
  PeerMap(const PeerMap&) = delete;
  PeerMap& operator=(const PeerMap&) = delete;

  /// Shows `own` to all ranks and maps theirs. Memory that cannot be mapped (all but that of
  /// cudaMalloc(), or what CUDA refuses here) comes out as null: check complete(), the choice is the
  /// same on all ranks if all of them look at agree(). The memory must outlive close(). Blocks the
  /// host.
  PeerBuffers map(Buffer own);

  /// The same for memory that the ranks cannot do without. If one rank lacks a mapping, all ranks
  /// close() and throw Error Unsupported.
  PeerBuffers map_on_all(Buffer own);

  /// True if this rank's GPU is joined to all others by NVLink, or is the same.
  bool avoids_pcie() const;

  /// True if all GPUs are of one capability that keeps lines whole, and this rank's is joined to all
  /// others by NVLink, or is the same.
  bool keeps_lines_whole() const;

  /// The least that each GPU of the ranks has. The same on all ranks.
  CardSize smallest_card() const noexcept;

  /// True on all ranks if `value` is true on all ranks. Collective, blocks the host.
  bool agree(bool value);

  /// Ends all mappings on all ranks; after it every rank may free what it had shown. No work that
  /// uses them may be running. Blocks the host.
  void close();

  /// From now on the ranks meet by another function. Not while one of them is in a call.
  void meet_by(AllGatherBlobs all_gather);

 private:
  struct State;

  void prove(std::chrono::milliseconds patience, bool only_kernels);

  std::unique_ptr<State> state_;
};

}  // namespace tersum::gpu
