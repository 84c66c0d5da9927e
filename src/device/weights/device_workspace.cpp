// One call of a DeltaGather on a GPU. Kernels pass over the weights. The CPU sees the summaries and
// the records of changed tiles, and whole pieces only if those have to cross the link.
// A round launches one kernel to find, one to apply and one to fetch. Each reads its tasks from the
// round's slot, so neither the launches nor their parameters grow with the ranks.
#include <algorithm>
#include <array>
#include <bit>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "cuda/core/kernel_copy.hpp"
#include "cuda/delta/changes.hpp"
#include "src/delta/coder.hpp"
#include "src/device/streams/stream_event.hpp"
#include "src/device/weights/device_site.hpp"

namespace tersum::delta {

static_assert(sizeof(gpu::WeightPiece) == SlotLayout::kTaskBytes);
static_assert(sizeof(gpu::CopyEnds) == SlotLayout::kFetchBytes);

class DeviceWorkspace final : public Workspace {
 public:
  DeviceWorkspace(DeviceSite& site, const Context& context)
      : site_(site),
        context_(context),
        call_(context.call),
        held_(context.memory.held()),
        layout_(site.geometry_.layout_for(call_.bytes)) {}

  void find(const Round& round) override {
    Slot& slot = slots_[round.slot] = {};
    slot.pieces.resize(held_.size() * layout_.pieces);
    gpu::WeightBatch batch = batch_of(round, 0);
    for (const std::size_t piece : round.pieces()) {
      gpu::WeightPiece::Task task = task_of(round, 0, piece, !context_.sends_changes);
      task.input = call_.input + piece * kPieceBytes;
      if (task.output == task.input) task.output = nullptr;
      if (context_.memory.deputies().empty()) task.records = nullptr;
      state_of(round, 0, piece).form = task.is_whole ? Form::Whole : Form::Changes;
      add(batch, round, 0, task);
    }
    const gpu::DeviceGuard guard(site_.device_);
    gpu::find_changes(site_.changes_, batch);
    slot.found = slot.applied = mark(site_.changes_);
  }

  runtime::Task<std::size_t> found(const Round& round) override {
    runtime::Task<> waiting = await(slots_[round.slot].found);
    co_await waiting;
    if (!context_.sends_changes) co_return 0;
    std::size_t tiles = 0;
    for (const std::size_t piece : round.pieces()) {
      Summary& summary = state_of(round, 0, piece).summary;
      summary = table_of(round, 0)[piece - round.first].summary();
      for (const std::uint32_t bits : summary.tiles)
        tiles += static_cast<std::size_t>(std::popcount(bits));
    }
    co_return compressors::changes::kTileBytes* tiles;
  }

  std::size_t encode(const Round& round, std::size_t piece, std::byte* code) override {
    if (!context_.sends_changes) return 0;
    Coder& coder = Coder::of_this_thread();
    const auto room = inbox(round, 0, piece);
    Piece& state = state_of(round, 0, piece);
    const std::size_t bytes = coder.encode_records(state.summary, room.data(), room.size(), code);
    if (bytes == 0) state.form = Form::Missing;
    context_.memory.count_cpu(coder.unpacked_bytes());
    return bytes;
  }

  runtime::Task<std::span<const std::byte>> whole(const Round& round, std::size_t piece) override {
    const auto room = inbox(round, 0, piece);
    context_.memory.count_cpu(room.size());
    if (state_of(round, 0, piece).form == Form::Whole) co_return room;
    state_of(round, 0, piece).form = Form::Missing;
    stage_missing(round);
    runtime::Task<> waiting = await(mark(site_.changes_));
    co_await waiting;
    co_return room;
  }

  std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) override {
    std::byte* const room = site_.staging_->bytes().data() + room_of(round, held);
    return {room + (piece - round.first) * gpu::WeightPiece::kRoom, call_.length_of(piece)};
  }

  std::size_t cost_of_taking(std::size_t piece, std::size_t bytes) const override {
    const bool has_frames = bytes > sizeof(Hash) && bytes < call_.length_of(piece);
    return has_frames ? call_.length_of(piece) : 0;
  }

  void take(const Round& round, std::size_t held, std::size_t piece, std::size_t bytes) override {
    const auto room = inbox(round, held, piece);
    Piece& state = state_of(round, held, piece);
    if (bytes == room.size()) {
      state = {Form::Whole};
      return context_.memory.count_cpu(bytes);
    }
    Coder& coder = Coder::of_this_thread();
    state = {Form::Changes, coder.decode_records(room.first(bytes), room.size(), room.data())};
    context_.memory.count_cpu(coder.unpacked_bytes());
  }

  /// It writes over the tasks of the round's last apply(), so applied() must have returned for that.
  void apply(const Round& round) override {
    Slot& slot = slots_[round.slot];
    gpu::WeightBatch batch = batch_of(round, 1);
    for (std::size_t held = 1; held < held_.size(); ++held) {
      for (const std::size_t piece : round.pieces()) {
        Piece& state = state_of(round, held, piece);
        if (state.form == Form::Missing || std::exchange(state.is_applied, true)) continue;
        const auto task = task_of(round, held, piece, state.form == Form::Whole);
        add(batch, round, 1, task).set_tiles(state.summary);
        slot.applying.push_back(&state);
      }
    }
    if (batch.count == 0) return;
    const gpu::DeviceGuard guard(site_.device_);
    gpu::apply_changes(site_.changes_, batch);
    slot.applied = mark(site_.changes_);
  }

  runtime::Task<> applied(const Round& round) override {
    Slot& slot = slots_[round.slot];
    runtime::Task<> waiting = await(slot.applied);
    co_await waiting;
    const gpu::WeightPiece* result = table_of(round, 1);
    for (Piece* const state : std::exchange(slot.applying, {})) {
      const Hash hash = result++->summary().hash;
      state->is_right = state->form == Form::Whole || state->summary.hash == hash;
    }
  }

  bool is_right(const Round& round, std::size_t held, std::size_t piece) const override {
    return slots_[round.slot].pieces[index_of(round, held, piece)].is_right;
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

  runtime::Task<> drain() override {
    for (const gpu::Stream* stream : {&site_.changes_, &site_.fetches_}) {
      runtime::Task<> waiting = await(mark(*stream));
      co_await waiting;
    }
  }

 private:
  using Hash = compressors::changes::Hash;
  using Mark = std::optional<runtime::StreamMark>;

  /// What a piece's room in pinned memory holds.
  enum class Form : std::uint8_t { Missing, Whole, Changes };

  struct Piece {
    Form form = Form::Missing;
    Summary summary{};  ///< as its owner has found it
    bool is_applied = false, is_right = false;
  };

  struct Slot {
    std::vector<Piece> pieces;
    std::vector<Piece*> applying;             ///< in the order of the running kernel's tasks
    std::size_t neighbours = 0, fetches = 0;  ///< that fetch() has collected
    Mark found, applied, fetched;
  };

  std::size_t index_of(const Round& round, std::size_t held, std::size_t piece) const {
    return held * layout_.pieces + piece - round.first;
  }
  Piece& state_of(const Round& round, std::size_t held, std::size_t piece) {
    return slots_[round.slot].pieces[index_of(round, held, piece)];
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

  gpu::WeightPiece::Task task_of(const Round& round, std::size_t held, std::size_t piece,
                                 bool is_whole) {
    const int owner = held_[held];
    gpu::WeightPiece::Task task{};
    task.bytes = static_cast<std::uint32_t>(call_.length_of(piece));
    task.is_whole = is_whole;
    task.output = call_.place_of(owner, piece);
    task.records = for_kernels(inbox(round, held, piece));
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
            .longest = call_.length_of(round.first),
            .is_slow = site_.place_ == DeltaPlace::Pinned || offers_over_pcie};
  }

  /// Adds a task to batch_of(round, held).
  gpu::WeightPiece& add(gpu::WeightBatch& batch, const Round& round, std::size_t held,
                        const gpu::WeightPiece::Task& task) const {
    batch.is_slow = batch.is_slow || task.is_whole;
    return table_of(round, held)[batch.count++] = {.task = task};
  }

  /// Starts to copy all own pieces of the round that have to travel whole into their rooms.
  void stage_missing(const Round& round) {
    gpu::WeightBatch batch = batch_of(round, 0);
    for (const std::size_t piece : round.pieces()) {
      Form& form = state_of(round, 0, piece).form;
      if (form != Form::Missing) continue;
      form = Form::Whole;
      gpu::WeightPiece::Task task = task_of(round, 0, piece, true);
      task.input = call_.input + piece * kPieceBytes;
      task.share = task.output = task.outbox = nullptr;
      add(batch, round, 0, task);
    }
    const gpu::DeviceGuard guard(site_.device_);
    gpu::find_changes(site_.changes_, batch);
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
  std::array<Slot, Round::kSlots> slots_;
};

std::unique_ptr<Workspace> DeviceSite::workspace(const Context& context) {
  return std::make_unique<DeviceWorkspace>(*this, context);
}

}  // namespace tersum::delta
