// One call of a DeltaGather on a GPU. Kernels pass over the weights in the GPU's memory, and copy
// engines move them across PCIe. The CPU only learns which tiles have changed, how long a code is,
// and whether it was right. Each kernel reads its tasks from the round's slot, so neither the
// launches nor their parameters grow with the ranks.
//
// The other hosts' parts of a pinned share are copied into the output, get their changes there, and
// are copied back from there. So they need no room of their own on the GPU.
#include <algorithm>
#include <array>
#include <cstring>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "cuda/core/kernel_copy.hpp"
#include "cuda/delta/changes.hpp"
#include "src/device/streams/stream_event.hpp"
#include "src/device/weights/device_site.hpp"
#include "src/device/weights/engine_copies.hpp"

namespace tersum::delta {

static_assert(sizeof(gpu::WeightPiece) == SlotLayout::kTaskBytes);
static_assert(sizeof(gpu::PieceTally) == Geometry::kTallyBytes);
static_assert(sizeof(gpu::CopyEnds) == SlotLayout::kFetchBytes);

class DeviceWorkspace final : public Workspace {
 public:
  DeviceWorkspace(DeviceSite& site, const Context& context)
      : site_(site),
        context_(context),
        call_(context.call),
        held_(context.memory.held()),
        layout_(site.geometry_.layout_for(call_.bytes)),
        is_pinned_(context.copies != nullptr && site.place_ == DeltaPlace::Pinned),
        is_outbox_on_gpu_(site.outbox_ && site.outbox_->has_peer_access()) {}

  void pack(const Round& round) override;
  runtime::Task<> resume_packing(const Round& round) override;
  runtime::Task<> packed(const Round& round) override;
  std::span<const std::byte> message(const Round& round, std::size_t piece) const override {
    const std::size_t code = slots_[round.slot].own[piece - round.first].code_bytes;
    return {staged_piece(round, 0, piece), code > 0 ? code : call_.length_of(piece)};
  }

  std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) override {
    return {staged_piece(round, held, piece), call_.length_of(piece)};
  }
  void unpack(const Round& round, std::span<Received> pieces) override;
  runtime::Task<> resume_unpacking(const Round& round) override;
  runtime::Task<> unpacked(const Round& round) override;

  runtime::Task<std::uint64_t> offer(const Round& round) override {
    runtime::Task<> offering = await(slots_[round.slot].offered);
    co_await offering;
    co_return room_of(round, 0);
  }
  std::span<std::byte> near(const Round& round, int owner, std::size_t piece) override {
    const std::size_t room = room_of(round, held_.size() + static_cast<std::size_t>(owner));
    return {staged<std::byte>(room + skew_of(owner) + (piece - round.first) * kPieceBytes),
            call_.length_of(piece)};
  }
  void fetch(const Round& round, const Neighbour& from, std::uint64_t offer) override;
  runtime::Task<> fetched(const Round& round) override {
    for (const Mark& awaited : {slots_[round.slot].fetched, slots_[round.slot].kept}) {
      runtime::Task<> waiting = await(awaited);
      co_await waiting;
    }
  }

  void finish() override {}
  runtime::Task<> drain() override {
    for (const gpu::Stream* stream : site_.streams()) {
      runtime::Task<> waiting = await(mark(*stream));
      co_await waiting;
    }
  }

 private:
  using Search = gpu::WeightPiece::Search;
  using Mark = std::optional<runtime::StreamMark>;
  static constexpr std::size_t kPieceBytes = compressors::changes::kPieceBytes;

  struct OwnPiece {
    std::size_t code_bytes = 0;  ///< 0 if it travels whole
    gpu::TileSet to_keep{};      ///< the tiles that copy engines must bring into a pinned share
  };

  struct Slot {
    std::vector<OwnPiece> own;
    std::vector<std::size_t> packing;  ///< indices of `own`, in the order of the kernel's tasks
    std::span<Received> unpacking;     ///< in the order of the kernel's tasks
    bool must_resume_packing = false, must_resume_unpacking = false;
    std::size_t neighbours = 0, fetches = 0;  ///< that fetch() has collected
    Mark packed, brought, unpacked, offered, kept, fetched;
  };

  template <class T>
  T* staged(std::size_t offset) const {
    return reinterpret_cast<T*>(site_.staging_->bytes().data() + offset);
  }
  template <class T>
  T* for_kernels(T* in_staging) const {
    return reinterpret_cast<T*>(site_.staging_->for_kernels(in_staging));
  }
  std::size_t slot_of(const Round& round) const { return context_.turn.room(round.number).begin; }
  /// Returns the offset of a part's room, both in the staging memory and in the outbox.
  std::size_t room_of(const Round& round, std::size_t part) const {
    return slot_of(round) + layout_.rooms + part * layout_.part_room;
  }
  std::byte* staged_piece(const Round& round, std::size_t held, std::size_t piece) const {
    return staged<std::byte>(room_of(round, held) + (piece - round.first) * kPieceBytes);
  }
  /// Returns the room for the tasks of the parts from `held` on.
  gpu::WeightPiece* table_of(const Round& round, std::size_t held) const {
    return staged<gpu::WeightPiece>(slot_of(round)) + held * layout_.pieces;
  }
  /// Returns an empty batch in table_of(round, held).
  gpu::WeightBatch batch_of(const Round& round, std::size_t held) const {
    return {.pieces = for_kernels(table_of(round, held)),
            .tallies = site_.tallies_.as<gpu::PieceTally>() + held * site_.pieces_in_round(),
            .longest = call_.length_of(round.first)};
  }

  /// Returns a piece's room in one part of Geometry::work_bytes(). All rounds and calls use the
  /// same, so only one stream may touch each part.
  std::byte* in_work(const Round& round, std::size_t part, std::size_t piece) const {
    return site_.work_.data() +
           (part * site_.pieces_in_round() + piece - round.first) * kPieceBytes;
  }
  std::byte* own_code_on_gpu(const Round& round, std::size_t piece) const {
    return in_work(round, 0, piece);
  }
  std::byte* old_weights_on_gpu(const Round& round, std::size_t piece) const {
    return in_work(round, 1, piece);
  }
  /// The other hosts' codes lie one after the other, in the rest of it.
  std::byte* received_codes_on_gpu(const Round& round) const {
    return in_work(round, 2, round.first);
  }
  std::byte* in_output(std::size_t held, std::size_t piece) const {
    return call_.place_of(held_[held], piece);
  }
  std::byte* in_share(std::size_t held, std::size_t piece) const {
    return context_.copies ? context_.copies->part(held) + piece * kPieceBytes : nullptr;
  }

  /// Neighbours get a part at the alignment that it has in the output, so they copy whole vectors.
  std::size_t skew_of(int owner) const {
    return static_cast<std::size_t>(owner) * call_.bytes % 16;
  }
  std::byte* in_outbox(int rank, std::uint64_t offer, std::size_t held, int owner) const {
    const std::size_t at = held * layout_.part_room;
    return site_.outbox_->at(context_.op.world(rank), offer, at + layout_.part_room) + at +
           skew_of(owner);
  }
  /// Returns where this rank's neighbours get a held piece, or null if it has none.
  std::byte* for_neighbours(const Round& round, std::size_t held, std::size_t piece) {
    if (context_.memory.neighbours().empty()) return nullptr;
    if (!site_.outbox_) return near(round, held_[held], piece).data();
    return in_outbox(context_.op.rank(), room_of(round, 0), held, held_[held]) +
           (piece - round.first) * kPieceBytes;
  }

  /// Returns the task of a piece, with all places on the GPU that get its weights.
  gpu::WeightPiece task_of(const Round& round, std::size_t held, std::size_t piece) {
    return {.share = is_pinned_ ? nullptr : in_share(held, piece),
            .output = in_output(held, piece),
            .outbox = is_outbox_on_gpu_ ? for_neighbours(round, held, piece) : nullptr,
            .message = for_kernels(staged_piece(round, held, piece)),
            .bytes = static_cast<std::uint32_t>(call_.length_of(piece))};
  }

  EngineCopies join_codes(const Round& round);

  /// Collects the copies that bring a finished piece from the output into pinned memory.
  void hand_to_host(const Round& round, std::size_t held, std::size_t piece,
                    const gpu::TileSet& to_keep) {
    const std::byte* const from = in_output(held, piece);
    const std::size_t bytes = call_.length_of(piece);
    std::byte* const offered = is_outbox_on_gpu_ ? nullptr : for_neighbours(round, held, piece);
    if (offered != nullptr) offers_.add(offered, from, bytes);
    if (is_pinned_) keeps_.add(in_share(held, piece), from, bytes, to_keep);
  }
  /// Starts these copies. Neighbours wait for theirs, so those come first.
  void start_handing_to_host(Slot& slot) {
    if (const Mark offered = start(offers_, site_.downloads_)) slot.offered = offered;
    if (const Mark kept = start(keeps_, site_.downloads_)) slot.kept = kept;
  }

  Mark mark(const gpu::Stream& stream) const { return runtime::StreamMark(site_.device_, stream); }
  Mark start(EngineCopies& copies, const gpu::Stream& stream) const {
    const gpu::DeviceGuard guard(site_.device_);
    return copies.start(stream) ? mark(stream) : std::nullopt;
  }
  /// Launches a kernel behind the copies that it reads.
  Mark launch(void (*kernel)(gpu::StreamView, const gpu::WeightBatch&),
              const gpu::WeightBatch& batch, const gpu::Stream& stream,
              EngineCopies copies = {}) const {
    if (batch.count == 0) return std::nullopt;
    const gpu::DeviceGuard guard(site_.device_);
    copies.start(stream);
    kernel(stream, batch);
    return mark(stream);
  }

  runtime::Task<> await(Mark awaited) {
    if (!awaited) co_return;
    if (const std::optional<Status> status = awaited->look(); status && status->is_ok()) co_return;
    runtime::StreamEvent reached(site_.engine_, *awaited);
    auto reaching = reached.in(context_.op);
    co_await reaching;
  }

  DeviceSite& site_;
  const Context& context_;
  const Call& call_;
  const std::vector<int>& held_;
  const SlotLayout layout_;
  const bool is_pinned_;  ///< The call has a share, and that lies in pinned memory.
  const bool is_outbox_on_gpu_;
  std::array<Slot, Round::kSlots> slots_;
  EngineCopies offers_, keeps_;
};

/// Only this kernel reads the input. All later steps take the own pieces from the output.
void DeviceWorkspace::pack(const Round& round) {
  Slot& slot = slots_[round.slot] = {};
  slot.own.assign(round.size(), {.to_keep = gpu::TileSet::all()});
  slot.must_resume_packing = is_pinned_ && context_.sends_changes;
  gpu::WeightBatch batch = batch_of(round, 0);
  for (const std::size_t piece : round.pieces()) {
    gpu::WeightPiece task = task_of(round, 0, piece);
    task.input = call_.input + piece * kPieceBytes;
    if (task.output == task.input) task.output = nullptr;
    if (is_pinned_) {
      task.hashes = context_.copies->hashes + gpu::WeightPiece::tiles_of(piece * kPieceBytes);
      if (context_.sends_changes && context_.trusts_own_copy) task.search = Search::Hashes;
    } else if (context_.sends_changes) {
      task.search = Search::Compare;
      task.before = task.share;
      task.code = own_code_on_gpu(round, piece);
      slot.packing.push_back(batch.count);
    }
    table_of(round, 0)[batch.count++] = task;
  }
  slot.packed = launch(gpu::pack_changes, batch, site_.packs_);
}

runtime::Task<> DeviceWorkspace::resume_packing(const Round& round) {
  Slot& slot = slots_[round.slot];
  if (!std::exchange(slot.must_resume_packing, false)) co_return;
  runtime::Task<> searching = await(slot.packed);
  co_await searching;
  gpu::WeightBatch batch = batch_of(round, 0);
  EngineCopies old_weights;
  for (const std::size_t piece : round.pieces()) {
    const std::size_t i = piece - round.first;
    const gpu::WeightPiece found = table_of(round, 0)[i];
    slot.own[i] = {found.message_bytes, found.tiles};
    const std::size_t runs = runs_in(found.tiles, found.bytes);
    if (runs == 0) continue;
    gpu::WeightPiece task{.input = in_output(0, piece),
                          .before = old_weights_on_gpu(round, piece),
                          .message = found.message,
                          .code = own_code_on_gpu(round, piece),
                          .bytes = found.bytes,
                          .search = Search::Compare,
                          .tiles = found.tiles};
    if (runs <= kMostRunsInPiece) {
      old_weights.add(old_weights_on_gpu(round, piece), in_share(0, piece), task.bytes, task.tiles);
    } else {
      task.before = task.share = in_share(0, piece);
      slot.own[i].to_keep = {};
    }
    slot.packing.push_back(i);
    table_of(round, 0)[batch.count++] = task;
  }
  slot.packed = launch(gpu::pack_changes, batch, site_.packs_, std::move(old_weights));
}

runtime::Task<> DeviceWorkspace::packed(const Round& round) {
  Slot& slot = slots_[round.slot];
  runtime::Task<> resuming = resume_packing(round);
  co_await resuming;
  runtime::Task<> packing = await(slot.packed);
  co_await packing;
  for (const gpu::WeightPiece* result = table_of(round, 0); const std::size_t i : slot.packing)
    slot.own[i].code_bytes = result++->message_bytes;
  EngineCopies whole_pieces;
  for (const std::size_t piece : round.pieces()) {
    const OwnPiece& own = slot.own[piece - round.first];
    if (own.code_bytes == 0 && !context_.memory.deputies().empty())
      whole_pieces.add(staged_piece(round, 0, piece), in_output(0, piece), call_.length_of(piece));
    hand_to_host(round, 0, piece, own.to_keep);
  }
  runtime::Task<> staging = await(start(whole_pieces, site_.downloads_));
  start_handing_to_host(slot);
  co_await staging;
}

/// Copies into the output each piece that has come whole, and the old weights of a pinned share.
void DeviceWorkspace::unpack(const Round& round, std::span<Received> pieces) {
  Slot& slot = slots_[round.slot];
  // This is the order of their inboxes, which join_codes() needs.
  std::ranges::sort(pieces, {},
                    [](const Received& piece) { return std::pair(piece.held, piece.piece); });
  EngineCopies weights;
  for (const Received& one : pieces) {
    std::byte* const place = in_output(one.held, one.piece);
    const std::size_t bytes = call_.length_of(one.piece);
    if (one.bytes == bytes)
      weights.add(place, staged_piece(round, one.held, one.piece), bytes);
    else if (is_pinned_)
      weights.add(place, in_share(one.held, one.piece), bytes);
  }
  slot.unpacking = pieces;
  slot.must_resume_unpacking = true;
  slot.brought = start(weights, site_.uploads_);
}

/// The `tiles` of each task get those that copy engines must bring back into a pinned share.
runtime::Task<> DeviceWorkspace::resume_unpacking(const Round& round) {
  Slot& slot = slots_[round.slot];
  if (!std::exchange(slot.must_resume_unpacking, false)) co_return;
  runtime::Task<> bringing = await(slot.brought);
  co_await bringing;
  gpu::WeightBatch batch = batch_of(round, 1);
  bool needs_kernel = false, has_changes_for_pinned = false;
  for (const Received& one : slot.unpacking) {
    gpu::WeightPiece task = task_of(round, one.held, one.piece);
    task.message_bytes = static_cast<std::uint32_t>(one.bytes);
    const bool is_whole = one.bytes == task.bytes;
    task.before = is_whole || is_pinned_ ? task.output : task.share;
    if (is_whole) {
      task.output = nullptr;
    } else if (is_pinned_) {
      const std::byte* const code = staged_piece(round, one.held, one.piece);
      task.tiles = gpu::tiles_changed_by({code, one.bytes}, task.bytes);
      const std::size_t runs = runs_in(task.tiles, task.bytes);
      has_changes_for_pinned = has_changes_for_pinned || runs > 0;
      if (runs <= kMostRunsInPiece) {
        task.share = std::exchange(task.output, nullptr);  // Only its changed tiles are written.
      } else {
        task.share = in_share(one.held, one.piece);
        task.tiles = {};
      }
    }
    needs_kernel = needs_kernel || task.share != nullptr || task.outbox != nullptr;
    table_of(round, 1)[batch.count++] = task;
  }
  if (!needs_kernel) co_return;
  EngineCopies codes = has_changes_for_pinned ? join_codes(round) : EngineCopies{};
  slot.unpacked = launch(gpu::unpack_changes, batch, site_.unpacks_, std::move(codes));
}

/// Moves the received codes together, over the inboxes, and returns the one copy that brings them to
/// the GPU. Their tasks then read them there. Whole pieces must have left their inboxes.
EngineCopies DeviceWorkspace::join_codes(const Round& round) {
  constexpr std::size_t kAlignment = 16;
  std::byte* const joined = staged_piece(round, 1, round.first);
  std::size_t bytes = 0;
  gpu::WeightPiece* tasks = table_of(round, 1);
  for (const Received& code : slots_[round.slot].unpacking) {
    gpu::WeightPiece& task = *tasks++;
    if (code.bytes == task.bytes) continue;
    std::memmove(joined + bytes, staged_piece(round, code.held, code.piece), code.bytes);
    task.message = received_codes_on_gpu(round) + bytes;
    bytes += (code.bytes + kAlignment - 1) / kAlignment * kAlignment;
  }
  EngineCopies copy;
  copy.add(received_codes_on_gpu(round), joined, bytes);
  return copy;
}

runtime::Task<> DeviceWorkspace::unpacked(const Round& round) {
  using Verdict = gpu::WeightPiece::Verdict;
  Slot& slot = slots_[round.slot];
  runtime::Task<> resuming = resume_unpacking(round);
  co_await resuming;
  runtime::Task<> unpacking = await(slot.unpacked);
  co_await unpacking;
  const gpu::WeightPiece* results = table_of(round, 1);
  for (Received& one : std::exchange(slot.unpacking, {})) {
    const gpu::WeightPiece& result = *results++;
    if (result.verdict == Verdict::Malformed) one.outcome = Received::Outcome::Malformed;
    if (result.verdict != Verdict::Right && one.bytes != call_.length_of(one.piece)) continue;
    one.outcome = Received::Outcome::Right;
    hand_to_host(round, one.held, one.piece, result.tiles);
  }
  start_handing_to_host(slot);
}

/// Copy engines read pinned memory. A kernel reads the GPUs of all neighbours at once.
void DeviceWorkspace::fetch(const Round& round, const Neighbour& from, std::uint64_t offer) {
  Slot& slot = slots_[round.slot];
  const std::size_t bytes = call_.bytes_of(round.first, round.end);
  auto* const from_gpus = staged<gpu::CopyEnds>(slot_of(round) + layout_.fetches);
  EngineCopies from_host;
  for (std::size_t held = 0; held < from.owners.size(); ++held) {
    const int owner = from.owners[held];
    const std::byte* const source = site_.outbox_ ? in_outbox(from.rank, offer, held, owner)
                                                  : near(round, owner, round.first).data();
    if (is_outbox_on_gpu_)
      from_gpus[slot.fetches++] = {call_.place_of(owner, round.first), source};
    else
      from_host.add(call_.place_of(owner, round.first), source, bytes);
  }
  const gpu::DeviceGuard guard(site_.device_);
  from_host.start(site_.fetches_);
  if (++slot.neighbours < context_.memory.neighbours().size()) return;
  if (is_outbox_on_gpu_)
    gpu::copy_all_by_kernel(site_.fetches_, for_kernels(from_gpus), slot.fetches, bytes,
                            site_.outbox_->copy_blocks());
  slot.fetched = mark(site_.fetches_);
}

std::unique_ptr<Workspace> DeviceSite::workspace(const Context& context) {
  return std::make_unique<DeviceWorkspace>(*this, context);
}

}  // namespace tersum::delta
