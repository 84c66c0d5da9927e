// How the ranks of one host get at each other's files in memory. Usually they open them through
// /proc, but Linux refuses that between user namespaces and between users.
#pragma once

#include <cstddef>
#include <functional>
#include <vector>

#include "transport/base/descriptor.hpp"
#include "transport/base/hmac.hpp"

namespace tersum::transport {

/// A collective call in which each rank gives some bytes, and gets those of all, by rank.
using GatherBytes = std::function<std::vector<control::Bytes>(control::Bytes)>;

/// The best way between all ranks of a host.
enum class NeighbourPath {
  SharedMemory,
  Loopback,  ///< sockets, because some ranks cannot open each other's files
  Network,   ///< the same, and they do not even share a loopback interface
};

/// Tries to open a file of each rank that has this rank's entry in `host_of`. The result is the same
/// on all these ranks. Collective over all ranks. Throws what `gather` throws.
NeighbourPath probe_neighbours(const std::vector<std::size_t>& host_of, std::size_t rank,
                               const GatherBytes& gather);

/// Passes `file` to all ranks over Unix sockets, and returns the files of all, by rank. An entry is
/// empty if its rank has given -1, or is in another network namespace, or if the system refuses.
/// Collective over the ranks of one host. Throws what `gather` throws.
std::vector<Descriptor> pass_files(int file, const GatherBytes& gather);

}  // namespace tersum::transport
