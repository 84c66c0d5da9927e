#include "transport/paths/plan.hpp"

#include <algorithm>
#include <cmath>

namespace tersum::transport {

std::optional<HostPath> path_between(const Findings& findings, std::size_t from, std::size_t to) {
  if (from == to) return HostPath{};
  const Finding &there = findings[from][to], &back = findings[to][from];
  if (there.hears_rdma != 0 && back.hears_rdma != 0) return HostPath{.is_rdma = true};
  if (there.answers() || back.answers()) {
    const Path::Kind one_way = there.answers() ? Path::Kind::DialsBoth : Path::Kind::IsDialled;
    return HostPath{
        .kind = there.answers() && back.answers() ? Path::Kind::Direct : one_way,
        .round_trip_seconds = std::max(there.round_trip_seconds(), back.round_trip_seconds())};
  }
  for (std::size_t relay = 0; relay < findings.size(); ++relay) {
    const Finding &first = findings[from][relay], &second = findings[to][relay];
    if (!first.answers() || !second.answers()) continue;
    return HostPath{
        .kind = Path::Kind::Relayed,
        .relay = relay,
        .round_trip_seconds = std::max(first.round_trip_seconds(), second.round_trip_seconds())};
  }
  return std::nullopt;
}

int connections_for(double bytes_in_flight) {
  constexpr double kBytesOfOne = 2e6;
  if (!(bytes_in_flight > kBytesOfOne)) return 1;
  return static_cast<int>(
      std::min<double>(std::ceil(bytes_in_flight / kBytesOfOne), kMostConnections));
}

int connections_to_fill_link(std::size_t hosts, std::size_t ranks_on_host) {
  // AWS gives a flow 5 Gbit/s. A host has up to 100 or 200, and one with a single GPU up to 35.
  constexpr std::size_t kOfAHost = 32, kOfAPair = 12;
  if (hosts < 2) return 1;
  const std::size_t pairs = (hosts - 1) * ranks_on_host;
  return static_cast<int>(std::min((kOfAHost + pairs - 1) / pairs, kOfAPair));
}

}  // namespace tersum::transport
