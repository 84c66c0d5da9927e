// What the variables SIMGPU_* choose. tests/simgpu/README.md lists them.
#pragma once

#include <cstddef>
#include <string>

namespace simgpu {

inline constexpr int kMostDevices = 8;
/// Driver 550, the oldest that the manual promises.
inline constexpr int kOldestDriver = 12040;

/// What goes wrong between two GPUs, in the order of the words of SIMGPU_BROKEN_PEERS.
enum class PeerFault { None, All, Writes, Copies, Hang };

/// The whole number in a variable of the environment. Ends the process if it holds something else.
long setting(const char* name, long otherwise);

struct Settings {
  Settings();

  int devices;
  int capability;  ///< 75 for 7.5
  int multiprocessors;
  int driver_version;  ///< 13000 for 13.0
  std::size_t memory_bytes;
  std::size_t queues;  ///< hardware queues of a device; 0: one for each stream
  bool lazy_loading;
  bool peer_access;
  PeerFault peer_fault;
  int broken_pair;  ///< 10 times the GPU that accesses, plus the owner; 0: all pairs
  bool nvlink;
  bool ipc;
  bool protect;  ///< host threads cannot touch device memory
  bool reverse;  ///< blocks, warps and lanes run backwards
};

/// Prints "simgpu: WHAT" and aborts: the program has done what a card would not forgive.
[[noreturn]] void die(const std::string& what);

}  // namespace simgpu
