#include "src/exchange/slice_codec.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstring>
#include <limits>
#include <string>
#include <utility>

#include "compressors/wire/lean_format.hpp"
#include "compressors/wire/payload.hpp"
#include "compressors/wire/row_tiles.hpp"
#include "src/collectives/collectives.hpp"

namespace tersum::runtime {

static compressors::RowTiles tiles_of(const SliceJob& job, const SlicePart& part) {
  return {part.count, job.compressor->traits().tile_rows * part.context.columns};
}

/// Moves a cut before `element` of a part to an edge of its tiles. It rounds by a fraction that
/// changes from part to part: where ranks outnumber tiles, the nearest edges would always give the
/// work, and the bytes, to the same ranks.
static std::size_t permitted_cut(const SliceJob& job, const SlicePart& part, std::size_t element) {
  if (part.context.columns == 0) return element;
  constexpr std::uint64_t kGoldenRatio = 0x9e3779b97f4a7c15U;
  const compressors::RowTiles tiles = tiles_of(job, part);
  const std::uint64_t fraction = (part.context.key + part.offset / tiles.size * kGoldenRatio) >> 48;
  return tiles.begin((element * tiles.number() + (fraction * part.count >> 16)) / part.count);
}

static std::vector<Pieces> share_out_each_part(const SliceJob& job, int ranks) {
  std::vector<Pieces> owned(static_cast<std::size_t>(ranks));
  for (const Piece& whole : whole_parts(job)) {
    for (int r = 0; r < ranks; ++r) {
      const std::size_t tile = tiles_of(job, *whole.part).size,
                        from = compressors::share_begin(whole.count, job.share_unit, tile, ranks, r),
                        to = compressors::share_begin(whole.count, job.share_unit, tile, ranks, r + 1);
      if (from < to)
        owned[static_cast<std::size_t>(r)].push_back({whole.part, from, to - from, whole.at + from});
    }
  }
  return owned;
}

/// Returns into how many panels a part is cut for so many owners. It depends on the whole matrix and
/// not on the slice, because panels have blocks and random numbers of their own.
static int panels_of(const SliceJob& job, const SlicePart& part, int owners) {
  constexpr std::size_t kMinPanelTile = std::size_t{1} << 15U;  // so its header costs under 0.2 %
  if (part.splittable_count == 0 || part.count == 0) return 1;
  const compressors::RowTiles tiles{part.splittable_count, tiles_of(job, part).size};
  const auto ranks = static_cast<std::size_t>(owners);
  if (tiles.number() >= 2 * ranks) return 1;
  const std::size_t panels = std::min(tiles.count, tiles.size) / kMinPanelTile;
  return static_cast<int>(std::clamp<std::size_t>(panels, 1, ranks));
}

/// Gives each panel of `whole` to another owner. Parts with fewer panels than owners take turns.
static void share_out_panels(const SliceJob& job, const Piece& whole, int panels,
                             std::vector<Pieces>& owned) {
  const SlicePart& part = *whole.part;
  const std::size_t columns = whole.columns(), rows = part.count / columns;
  const std::size_t block = std::max<std::size_t>(1, job.compressor->traits().block_count);
  std::size_t owner = mix(part.context.key, part.offset) % owned.size();
  for (int panel = 0; panel < panels; ++panel, owner = (owner + 1) % owned.size()) {
    const std::size_t from = compressors::share_begin(columns, block, 0, panels, panel),
                      to = compressors::share_begin(columns, block, 0, panels, panel + 1);
    const std::size_t count = rows * (to - from) + std::clamp(part.count % columns, from, to) - from;
    if (count > 0)
      owned[owner].push_back(
          {&part, from, count, whole.at + from, static_cast<std::uint32_t>(to - from)});
  }
}

static std::vector<Pieces> share_out(const SliceJob& job, int ranks, std::size_t block,
                                     bool makes_panels) {
  if (block == 0) block = std::max<std::size_t>(1, job.count());
  std::size_t total = 0;
  const auto panels = [&](const SlicePart& part) {
    return makes_panels ? panels_of(job, part, ranks) : 1;
  };
  for (const auto& part : job.parts)
    if (panels(part) == 1) total += (part.count + block - 1) / block;
  std::vector<Pieces> owned(static_cast<std::size_t>(ranks));
  std::size_t first = 0, element = 0;  // first block of the part; its first element in the slice
  for (const auto& part : job.parts) {
    if (panels(part) > 1) {
      share_out_panels(job, {&part, 0, part.count, element}, panels(part), owned);
      element += part.count;
      continue;
    }
    const std::size_t blocks = (part.count + block - 1) / block;
    const bool is_pinned = part.planned_blocks > 0;
    const Partition shares{is_pinned ? part.planned_blocks : total, ranks};
    if (is_pinned) first = part.blocks_before;
    for (int r = 0; r < ranks; ++r) {
      const std::size_t begin = std::max(first, shares.offset(r)),
                        end = std::min(first + blocks, shares.offset(r + 1));
      if (begin >= end) continue;
      const std::size_t from = permitted_cut(job, part, (begin - first) * block),
                        to = permitted_cut(job, part, std::min(part.count, (end - first) * block));
      if (from < to)
        owned[static_cast<std::size_t>(r)].push_back({&part, from, to - from, element + from});
    }
    first += blocks;
    element += part.count;
  }
  return owned;
}

std::vector<Pieces> share_out(const SliceJob& job, int ranks) {
  if (job.share_unit != 0) return share_out_each_part(job, ranks);
  const std::size_t block = std::max<std::size_t>(1, job.compressor->traits().block_count);
  std::vector<Pieces> owned = share_out(job, job.is_relayed ? ranks - 1 : ranks, block, true);
  if (job.is_relayed) owned.emplace(owned.begin() + job.owner);
  return owned;
}

std::vector<Pieces> share_out(const SliceJob& job, int ranks, std::size_t block) {
  return share_out(job, ranks, block, false);
}

bool has_panels(const SliceJob& job, int ranks) {
  return !swaps_payloads(job, ranks) && std::ranges::any_of(job.parts, [&](const SlicePart& part) {
    return panels_of(job, part, ranks) > 1;
  });
}

SliceJob packed_job(const SliceJob& job, DType dtype, std::span<const std::byte> elements,
                    std::span<std::byte> results) {
  SliceJob packed = job;
  packed.dtype = dtype;
  packed.device = nullptr;
  packed.on_host = false;
  std::size_t at = 0;
  for (SlicePart& part : packed.parts) {
    part.data = elements.data() + at;
    part.result = results.data() + at;
    at += part.count * element_bytes(dtype);
  }
  return packed;
}

Pieces whole_parts(const SliceJob& job) {
  Pieces pieces;
  std::size_t element = 0;
  for (const auto& part : job.parts) {
    pieces.push_back({&part, 0, part.count, element});
    element += part.count;
  }
  return pieces;
}

std::size_t bodies_of(const Compressor& compressor, std::span<const Piece> pieces) {
  std::size_t bytes = 0;
  for (const auto& piece : pieces)
    bytes += compressor.payload_room(piece.count, piece.columns()) - sizeof(PayloadHeader);
  return bytes;
}

std::size_t room_for(const Compressor& compressor, std::span<const Piece> pieces) {
  std::size_t bytes = 0;
  for (const auto& piece : pieces)
    bytes += payload_stride(compressor.payload_room(piece.count, piece.columns()));
  return bytes;
}

bool merges_payloads(const SliceJob& job, int ranks) {
  if (job.over_senders) return true;  // sums do not tell who has sent what
  return compressors::merges_payloads(bodies_of(*job.compressor, whole_parts(job)), job.count(),
                                      static_cast<std::size_t>(ranks));
}

bool swaps_payloads(const SliceJob& job, int ranks) {
  return compressors::lean::swaps_payloads(job.compressor->traits(), ranks);
}

float saturation_limit(const SliceJob& job, int ranks) {
  const bool is_in_range = job.op == ReduceOp::Average || ranks == 1;
  if (is_in_range && job.compressor->traits().wire_id == compressors::wire_id::kLean) {
    if (job.dtype == DType::Float16) return 65504;
    if (job.dtype == DType::BFloat16) return 0x1.fep127F;
  }
  return std::numeric_limits<float>::infinity();
}

std::string note_on_sums(const SliceJob& job, int ranks) {
  const CompressorTraits& traits = job.compressor->traits();
  if (traits.aggregation != Aggregation::SparseMerge || !traits.fixed_size || job.count() == 0 ||
      merges_payloads(job, ranks))
    return {};
  const auto payload = static_cast<double>(bodies_of(*job.compressor, whole_parts(job)));
  const double most = static_cast<double>(job.count() * sizeof(float)) / (ranks - 1);
  return fmt::format(
      "with {} the payloads of {} ranks would be more bytes than the gradient itself, so "
      "sums travel instead, which saves about half of a dense exchange at most; {:.2g} times "
      "as many elements, or fewer, save more (a smaller ratio)",
      job.compressor->spec(), ranks, most / payload);
}

std::size_t message_bytes(const SliceJob& job, int ranks, int rank) {
  const auto of_all = static_cast<std::size_t>(ranks);
  if (job.dense) {
    return message_stride(job.count() * element_bytes(job.input_dtype())) +
           message_stride(job.count() * element_bytes(job.dtype));
  }
  const auto parts = whole_parts(job);
  if (job.owner != SliceJob::kAll && !job.is_relayed)
    return message_stride(room_for(*job.compressor, parts) * (job.owner == rank ? of_all : 1));
  if (swaps_payloads(job, ranks)) return message_stride(of_all * room_for(*job.compressor, parts));
  switch (job.compressor->traits().aggregation) {
    case Aggregation::Linear:
      return 2 * message_stride(bodies_of(*job.compressor, parts));
    case Aggregation::SparseMerge:
      if (merges_payloads(job, ranks))
        return message_stride(of_all * room_for(*job.compressor, parts));
      return message_stride(room_for(*job.compressor, parts)) +
             message_stride(job.count() * sizeof(float));
    case Aggregation::Recompress:
    case Aggregation::Rounds:  // dense: see above
      break;
  }
  const auto owned = share_out(job, ranks);
  const auto& own = owned[static_cast<std::size_t>(rank)];
  std::size_t bytes = message_stride(of_all * room_for(*job.compressor, own));
  for (const auto& pieces : owned) {
    if (job.owner != rank) bytes += message_stride(room_for(*job.compressor, pieces));
    if (job.gives_result_to(rank) || &pieces == &own)
      bytes += message_stride(room_for(*job.reducer, pieces));
  }
  return bytes;
}

std::size_t MessagePlan::place(std::size_t message) {
  const std::size_t stride = message_stride(message);
  if (stride > bytes_ - used_)
    throw Error(Code::Internal, "slice " + std::to_string(slice_) + ": a message of " +
                                    std::to_string(message) + " bytes is not in its plan of " +
                                    std::to_string(bytes_));
  return std::exchange(used_, used_ + stride);
}

std::uint32_t encoder_of(const Operation& op, const SliceJob& job, int rank) {
  return static_cast<std::uint32_t>(job.of_hosts ? rank : op.world(rank));
}

SliceContext context_of(const Piece& piece, std::uint32_t encoder) {
  SliceContext context = piece.part->context;
  context.rank = encoder;
  if (!piece.is_panel()) {
    context.offset += piece.begin;
    return context;
  }
  // A panel draws its random numbers as a matrix of its own would.
  context.key = mix(context.key, piece.begin);
  context.offset = context.offset / context.columns * piece.panel_width;
  context.columns = piece.panel_width;
  return context;
}

std::span<const std::byte> payload_at(std::span<const std::byte> bytes, std::size_t offset,
                                      int rank) {
  const auto bad = [&](const std::string& what) {
    return Error(
        Status(Code::Protocol, "payload of rank " + std::to_string(rank) + ": " + what, {}, rank));
  };
  if (offset > bytes.size() || bytes.size() - offset < sizeof(PayloadHeader))
    throw bad("header is cut off");
  PayloadHeader header;
  std::memcpy(&header, bytes.data() + offset, sizeof(header));
  if (header.body_bytes > bytes.size() - offset - sizeof(header))
    throw bad("body is longer than the message");
  return bytes.subspan(offset, sizeof(header) + header.body_bytes);
}

}  // namespace tersum::runtime
