#include "src/delta/sizes.hpp"

#include <algorithm>

#include "compressors/wire/changes.hpp"
#include "src/collectives/routes.hpp"
#include "src/delta/call.hpp"
#include "tersum/error.hpp"

namespace tersum::delta {
namespace {

namespace changes = compressors::changes;

/// A part lies in its room at the offset from 16 bytes that it has in the output.
constexpr std::size_t kMostSkew = 15;

/// Returns the geometry of one rank, but for `most_held`.
Geometry geometry_of(const std::vector<int>& host_ids, int rank, std::size_t round_limit) {
  const runtime::Hosts hosts(host_ids, rank);
  Geometry geometry{.ranks = host_ids.size(),
                    .hosts = static_cast<std::size_t>(hosts.count()),
                    .round_limit = round_limit};
  for (int owner = 0; owner < std::ssize(host_ids); ++owner) {
    if (hosts.together(rank, owner)) {
      geometry.has_neighbours = geometry.has_neighbours || owner != rank;
      continue;
    }
    runtime::Route route;
    hosts.spread_from(owner, route);
    if (route.result_from == owner) ++geometry.held;
  }
  return geometry;
}

}  // namespace

SlotLayout::SlotLayout(std::size_t bytes, std::size_t held, std::size_t near, std::size_t ranks)
    : pieces(changes::pieces_of(bytes)),
      part_room(aligned_for_parts(bytes + kMostSkew)),
      fetches(held * pieces * kTaskBytes),
      rooms(aligned_for_parts(fetches + ranks * kFetchBytes)),
      end(rooms + (held + near) * part_room) {}

std::size_t Geometry::pieces_in_round() const noexcept {
  const std::size_t bytes =
      round_limit > 0 ? std::min(round_limit, kMostRoundBytes) : kMostRoundBytes;
  const std::size_t parts = most_held + (has_outboxes || hosts == ranks ? 0 : ranks);
  return std::max<std::size_t>(bytes / changes::kPieceBytes / parts, 1);
}

SlotLayout Geometry::layout_for(std::size_t bytes) const {
  const std::size_t near = has_neighbours && !has_outboxes ? ranks : 0;
  return {std::min(bytes, pieces_in_round() * changes::kPieceBytes), held, near, ranks};
}

std::size_t Geometry::outbox_bytes() const {
  return Round::kSlots *
         SlotLayout(pieces_in_round() * changes::kPieceBytes, most_held, 0, ranks).end;
}

std::size_t Geometry::staging_bytes() const {
  // A rank that is alone on its host holds whole modules, and has the host's link to fill.
  const std::size_t calls = hosts == ranks ? 2 : 1;
  return calls * Round::kSlots * layout_for(~std::size_t{0}).end;
}

std::size_t Geometry::work_bytes() const noexcept {
  if (hosts == 1) return 0;
  return (1 + (has_pinned_share ? held : 0)) * pieces_in_round() * changes::kPieceBytes;
}

Sizes Geometry::sizes(bool has_peer_access) const {
  Sizes all{.round_bytes = held * pieces_in_round() * changes::kPieceBytes,
            .gpu_bytes = tally_bytes() + work_bytes(),
            .pinned_bytes = staging_bytes() + changes::kPieceBytes};  // and Site::read_copy()
  if (has_neighbours && has_outboxes)
    (has_peer_access ? all.gpu_bytes : all.pinned_bytes) += outbox_bytes();
  return all;
}

Sizes sizes_of(const std::vector<int>& host_ids, std::size_t round_limit) {
  if (host_ids.empty())
    throw Error(Code::InvalidArgument, "the sizes of a DeltaGather need at least one rank");
  std::vector<Geometry> ranks;
  ranks.reserve(host_ids.size());
  for (int rank = 0; rank < std::ssize(host_ids); ++rank)
    ranks.push_back(geometry_of(host_ids, rank, round_limit));
  const std::size_t most_held = std::ranges::max(ranks, {}, &Geometry::held).held;
  Sizes largest;
  for (Geometry& geometry : ranks) {
    geometry.most_held = most_held;
    const Sizes own = geometry.sizes(true);
    largest = {std::max(largest.round_bytes, own.round_bytes),
               std::max(largest.gpu_bytes, own.gpu_bytes),
               std::max(largest.pinned_bytes, own.pinned_bytes)};
  }
  return largest;
}

}  // namespace tersum::delta
