// One call of a DeltaGather on a GPU. Kernels pass over the weights, and write and read the link's
// bytes in pinned memory. The CPU only learns how long a code is, and whether it was right.
// A round launches one kernel to pack, one to unpack and one to fetch. Each reads its tasks from the
// round's slot, so neither the launches nor their parameters grow with the ranks.
#include <array>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "cuda/core/kernel_copy.hpp"
#include "cuda/delta/changes.hpp"
#include "src/device/streams/stream_event.hpp"
#include "src/device/weights/device_site.hpp"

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
        search_(search_for(context)) {}

  void pack(const Round& round) override {
    Slot& slot = slots_[round.slot] = {};
    gpu::WeightBatch batch = batch_of(round, 0);
    batch.is_slow = batch.is_slow || search_ == Search::None;
    compressors::changes::Hash* const hashes = context_.copies ? context_.copies->hashes : nullptr;
    for (const std::size_t piece : round.pieces()) {
      gpu::WeightPiece task = task_of(round, 0, piece);
      task.input = call_.input + piece * kPieceBytes;
      task.search = search_;
      if (hashes != nullptr) task.hashes = hashes + gpu::WeightPiece::tiles_of(piece * kPieceBytes);
      if (task.output == task.input) task.output = nullptr;
      if (context_.memory.deputies().empty()) task.message = nullptr;
      table_of(round, 0)[batch.count++] = task;
    }
    const gpu::DeviceGuard guard(site_.device_);
    gpu::pack_changes(site_.packs_, batch);
    slot.packed = mark(site_.packs_);
  }

  runtime::Task<> packed(const Round& round) override {
    Slot& slot = slots_[round.slot];
    runtime::Task<> packing = await(slot.packed);
    co_await packing;
    for (std::size_t i = 0; i < round.size(); ++i)
      slot.code_bytes.push_back(table_of(round, 0)[i].message_bytes);
    if (search_ == Search::None) co_return;
    runtime::Task<> staging = await(stage_whole_pieces(round));
    co_await staging;
  }

  std::span<const std::byte> message(const Round& round, std::size_t piece) const override {
    const std::size_t code = slots_[round.slot].code_bytes[piece - round.first];
    return {staged_piece(round, 0, piece), code > 0 ? code : call_.length_of(piece)};
  }

  std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) override {
    return {staged_piece(round, held, piece), call_.length_of(piece)};
  }

  void unpack(const Round& round, std::span<Received> pieces) override {
    Slot& slot = slots_[round.slot];
    if (pieces.empty()) return;
    gpu::WeightBatch batch = batch_of(round, 1);
    for (const Received& one : pieces) {
      gpu::WeightPiece task = task_of(round, one.held, one.piece);
      task.message_bytes = static_cast<std::uint32_t>(one.bytes);
      batch.is_slow = batch.is_slow || task.message_bytes == task.bytes;
      table_of(round, 1)[batch.count++] = task;
    }
    slot.unpacking = pieces;
    const gpu::DeviceGuard guard(site_.device_);
    gpu::unpack_changes(site_.unpacks_, batch);
    slot.unpacked = mark(site_.unpacks_);
  }

  runtime::Task<> unpacked(const Round& round) override {
    using Verdict = gpu::WeightPiece::Verdict;
    Slot& slot = slots_[round.slot];
    runtime::Task<> waiting = await(slot.unpacked);
    co_await waiting;
    const gpu::WeightPiece* result = table_of(round, 1);
    for (Received& one : std::exchange(slot.unpacking, {})) {
      const Verdict verdict = result++->verdict;
      if (verdict == Verdict::Right || one.bytes == call_.length_of(one.piece))
        one.outcome = Received::Outcome::Right;
      else if (verdict == Verdict::Malformed)
        one.outcome = Received::Outcome::Malformed;
    }
  }

  std::uint64_t offer(const Round& round) const override { return room_of(round, 0); }

  std::span<std::byte> near(const Round& round, int owner, std::size_t piece) override {
    const std::size_t room = room_of(round, held_.size() + static_cast<std::size_t>(owner));
    return {site_.staging_->bytes().data() + room + skew_of(owner) +
                (piece - round.first) * kPieceBytes,
            call_.length_of(piece)};
  }

  /// Collects the neighbours' parts, and launches with the last neighbour.
  void fetch(const Round& round, const Neighbour& from, std::uint64_t offer) override {
    Slot& slot = slots_[round.slot];
    auto* const copies = staged<gpu::CopyEnds>(slot_of(round) + layout_.fetches);
    for (std::size_t held = 0; held < from.owners.size(); ++held) {
      const int owner = from.owners[held];
      const std::byte* const source = site_.outbox_ ? in_outbox(from.rank, offer, held, owner)
                                                    : for_kernels(near(round, owner, round.first));
      copies[slot.fetches++] = {call_.place_of(owner, round.first), source};
    }
    if (++slot.neighbours < context_.memory.neighbours().size()) return;
    const gpu::DeviceGuard guard(site_.device_);
    gpu::copy_all_by_kernel(site_.fetches_, for_kernels(copies), slot.fetches,
                            call_.bytes_of(round.first, round.end));
    slot.fetched = mark(site_.fetches_);
  }

  runtime::Task<> fetched(const Round& round) override { return await(slots_[round.slot].fetched); }

  void finish() override {}
  runtime::Task<> drain() override {
    for (const gpu::Stream* stream : {&site_.packs_, &site_.unpacks_, &site_.fetches_}) {
      runtime::Task<> waiting = await(mark(*stream));
      co_await waiting;
    }
  }

 private:
  using Search = gpu::WeightPiece::Search;
  using Mark = std::optional<runtime::StreamMark>;
  static constexpr std::size_t kPieceBytes = compressors::changes::kPieceBytes;

  struct Slot {
    std::vector<std::size_t> code_bytes;      ///< of the own pieces; 0 for a whole one
    std::span<Received> unpacking;            ///< in the order of the running kernel's tasks
    std::size_t neighbours = 0, fetches = 0;  ///< that fetch() has collected
    Mark packed, unpacked, fetched;
  };

  static Search search_for(const Context& context) {
    if (!context.sends_changes) return Search::None;
    return context.copies->hashes != nullptr && context.trusts_own_copy ? Search::ByHashes
                                                                        : Search::Compare;
  }

  template <class T>
  T* staged(std::size_t offset) const {
    return reinterpret_cast<T*>(site_.staging_->bytes().data() + offset);
  }
  template <class T>
  T* for_kernels(T* in_staging) const {
    return reinterpret_cast<T*>(site_.staging_->for_kernels(in_staging));
  }
  std::byte* for_kernels(std::span<std::byte> room) const { return for_kernels(room.data()); }
  std::size_t slot_of(const Round& round) const {
    return context_.room.begin + round.slot * layout_.end;
  }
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
  /// Neighbours get a part at the alignment that it has in the output, so they copy whole vectors.
  std::size_t skew_of(int owner) const {
    return static_cast<std::size_t>(owner) * call_.bytes % 16;
  }
  std::byte* in_outbox(int rank, std::uint64_t offer, std::size_t held, int owner) const {
    const std::size_t at = held * layout_.part_room;
    return site_.outbox_->at(context_.op.world(rank), offer, at + layout_.part_room) + at +
           skew_of(owner);
  }

  gpu::WeightPiece task_of(const Round& round, std::size_t held, std::size_t piece) {
    const int owner = held_[held];
    gpu::WeightPiece task;
    task.bytes = static_cast<std::uint32_t>(call_.length_of(piece));
    task.output = call_.place_of(owner, piece);
    task.message = for_kernels(inbox(round, held, piece));
    if (context_.copies != nullptr) task.share = context_.copies->part(held) + piece * kPieceBytes;
    if (context_.memory.neighbours().empty()) return task;
    task.outbox = site_.outbox_ ? in_outbox(context_.op.rank(), offer(round), held, owner) +
                                      (piece - round.first) * kPieceBytes
                                : for_kernels(near(round, owner, piece));
    return task;
  }

  /// Returns an empty batch in table_of(round, held).
  gpu::WeightBatch batch_of(const Round& round, std::size_t held) const {
    const bool offers_over_pcie = !context_.memory.neighbours().empty() &&
                                  (!site_.outbox_ || !site_.outbox_->has_peer_access());
    return {.pieces = for_kernels(table_of(round, held)),
            .tallies = site_.tallies_.as<gpu::PieceTally>() + held * site_.pieces_in_round(),
            .longest = call_.length_of(round.first),
            .is_slow = site_.place_ == DeltaPlace::Pinned || offers_over_pcie};
  }

  /// Starts to copy the own pieces that have got no code into their rooms, if there are any.
  Mark stage_whole_pieces(const Round& round) {
    gpu::WeightBatch batch = batch_of(round, 0);
    batch.is_slow = true;
    for (const std::size_t piece : round.pieces()) {
      if (slots_[round.slot].code_bytes[piece - round.first] > 0) continue;
      table_of(round, 0)[batch.count++] = {
          .input = call_.input + piece * kPieceBytes,
          .message = for_kernels(inbox(round, 0, piece)),
          .bytes = static_cast<std::uint32_t>(call_.length_of(piece))};
    }
    if (batch.count == 0) return std::nullopt;
    const gpu::DeviceGuard guard(site_.device_);
    gpu::pack_changes(site_.packs_, batch);
    return mark(site_.packs_);
  }

  Mark mark(const gpu::Stream& stream) const { return runtime::StreamMark(site_.device_, stream); }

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
  const Search search_;
  std::array<Slot, Round::kSlots> slots_;
};

std::unique_ptr<Workspace> DeviceSite::workspace(const Context& context) {
  return std::make_unique<DeviceWorkspace>(*this, context);
}

}  // namespace tersum::delta
