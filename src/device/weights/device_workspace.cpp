// One call of a DeltaGather on a GPU. Kernels pass over the weights. The CPU sees the summaries and
// the records of changed tiles, and whole pieces only if those have to cross the link.
#include <algorithm>
#include <array>
#include <bit>
#include <memory>
#include <optional>
#include <vector>

#include "cuda/core/kernel_copy.hpp"
#include "cuda/delta/changes.hpp"
#include "src/delta/coder.hpp"
#include "src/device/streams/stream_event.hpp"
#include "src/device/weights/device_site.hpp"

namespace tersum::delta {

class DeviceWorkspace final : public Workspace {
 public:
  DeviceWorkspace(DeviceSite& site, const Context& context)
      : site_(site),
        context_(context),
        call_(context.call),
        held_(context.memory.held()),
        layout_(site.layout_for(call_.bytes)) {}

  void find(const Round& round) override {
    Slot& slot = slots_[round.slot] = {};
    slot.pieces.resize(held_.size() * layout_.pieces);
    const auto all = static_cast<std::uint32_t>((std::uint64_t{1} << round.size()) - 1);
    const bool compares = context_.sends_changes;
    gpu::WeightRun run = run_of(round, 0, compares ? 0 : all, compares ? all : 0);
    const std::byte* const input = call_.input + round.first * kPieceBytes;
    if (run.output == input) run.output = nullptr;
    if (context_.memory.deputies().empty()) run.records = nullptr;
    slot.staged = run.whole;
    const std::span summaries(&summary_of(round, 0, round.first), compares ? round.size() : 0);
    std::ranges::fill(summaries, Summary{});
    launch(summaries, run.summaries, [&] { gpu::find_changes(site_.changes_, input, run); });
    slot.found = slot.applied = mark(site_.changes_);
  }

  runtime::Task<std::size_t> found(const Round& round) override {
    runtime::Task<> waiting = await(slots_[round.slot].found);
    co_await waiting;
    if (!context_.sends_changes) co_return 0;
    std::size_t tiles = 0;
    for (const std::size_t piece : round.pieces())
      for (const std::uint32_t bits : summary_of(round, 0, piece).tiles)
        tiles += static_cast<std::size_t>(std::popcount(bits));
    co_return compressors::changes::kTileBytes* tiles;
  }

  std::size_t encode(const Round& round, std::size_t piece, std::byte* code) override {
    if (!context_.sends_changes) return 0;
    Coder& coder = Coder::of_this_thread();
    const auto room = inbox(round, 0, piece);
    const std::size_t bytes =
        coder.encode_records(summary_of(round, 0, piece), room.data(), room.size(), code);
    context_.memory.count_cpu(coder.unpacked_bytes());
    return bytes;
  }

  runtime::Task<std::span<const std::byte>> whole(const Round& round, std::size_t piece) override {
    const auto room = inbox(round, 0, piece);
    context_.memory.count_cpu(room.size());
    const std::uint32_t bit = 1u << (piece - round.first);
    if ((slots_[round.slot].staged & bit) != 0) co_return room;
    slots_[round.slot].staged |= bit;
    {
      const gpu::DeviceGuard guard(site_.device_);
      gpu::copy_by_kernel(site_.changes_, for_kernels(room), call_.input + piece * kPieceBytes,
                          room.size());
    }
    runtime::Task<> waiting = await(mark(site_.changes_));
    co_await waiting;
    co_return room;
  }

  std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) override {
    std::byte* const room = site_.staging_->bytes().data() + room_of(round, held);
    return {room + (piece - round.first) * gpu::WeightRun::kPieceRoom, call_.length_of(piece)};
  }

  std::size_t cost_of_taking(std::size_t piece, std::size_t bytes) const override {
    const bool has_frames = bytes > sizeof(Hash) && bytes < call_.length_of(piece);
    return has_frames ? call_.length_of(piece) : 0;
  }

  void take(const Round& round, std::size_t held, std::size_t piece, std::size_t bytes) override {
    const auto room = inbox(round, held, piece);
    Piece& state = slots_[round.slot].pieces[index_of(round, held, piece)];
    if (bytes == room.size()) {
      state = {Form::Whole};
      return context_.memory.count_cpu(bytes);
    }
    Coder& coder = Coder::of_this_thread();
    Summary& summary = summary_of(round, held, piece);
    summary = coder.decode_records(room.first(bytes), room.size(), room.data());
    state = {Form::Changes, std::exchange(summary.hash, {})};
    context_.memory.count_cpu(coder.unpacked_bytes());
  }

  void apply(const Round& round) override {
    Slot& slot = slots_[round.slot];
    std::vector<gpu::WeightRun> runs;
    bool has_changes = false;
    for (std::size_t held = 1; held < held_.size(); ++held) {
      std::uint32_t whole = 0, changed = 0;
      for (const std::size_t piece : round.pieces()) {
        Piece& state = slot.pieces[index_of(round, held, piece)];
        if (state.form == Form::Missing || std::exchange(state.is_applied, true)) continue;
        (state.form == Form::Whole ? whole : changed) |= 1u << (piece - round.first);
      }
      if ((whole | changed) != 0) runs.push_back(run_of(round, held, whole, changed));
      has_changes = has_changes || changed != 0;
    }
    if (runs.empty()) return;
    const std::span summaries(&summary_of(round, 1, round.first),
                              has_changes ? (held_.size() - 1) * layout_.pieces : 0);
    launch(summaries, site_.summaries_.as<Summary>() + layout_.pieces, [&] {
      for (const gpu::WeightRun& run : runs) gpu::apply_changes(site_.changes_, run);
    });
    slot.applied = mark(site_.changes_);
  }

  runtime::Task<> applied(const Round& round) override { return await(slots_[round.slot].applied); }

  bool is_right(const Round& round, std::size_t held, std::size_t piece) const override {
    const Piece& state = slots_[round.slot].pieces[index_of(round, held, piece)];
    return state.form == Form::Whole ||
           (state.form == Form::Changes && state.hash == summary_of(round, held, piece).hash);
  }

  std::uint64_t offer(const Round& round) const override { return room_of(round, 0); }

  std::span<std::byte> near(const Round& round, int owner, std::size_t piece) override {
    const std::size_t room = room_of(round, held_.size() + static_cast<std::size_t>(owner));
    return {site_.staging_->bytes().data() + room + skew_of(owner) +
                (piece - round.first) * kPieceBytes,
            call_.length_of(piece)};
  }

  void fetch(const Round& round, const Neighbour& from, std::uint64_t offer) override {
    const gpu::DeviceGuard guard(site_.device_);
    const std::size_t bytes = call_.bytes_of(round.first, round.end);
    for (std::size_t held = 0; held < from.owners.size(); ++held) {
      const int owner = from.owners[held];
      const std::byte* const source = site_.outbox_ ? in_outbox(from.rank, offer, held, owner)
                                                    : for_kernels(near(round, owner, round.first));
      gpu::copy_by_kernel(site_.fetches_, call_.place_of(owner, round.first), source, bytes);
    }
    if (&from == &context_.memory.neighbours().back())
      slots_[round.slot].fetched = mark(site_.fetches_);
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

  enum class Form : std::uint8_t { Missing, Whole, Changes };

  /// A piece that comes from another host.
  struct Piece {
    Form form = Form::Missing;
    Hash hash{};  ///< that it must have
    bool is_applied = false;
  };

  struct Slot {
    std::vector<Piece> pieces;
    std::uint32_t staged = 0;  ///< a bit for each own piece that lies whole in pinned memory
    Mark found, applied, fetched;
  };

  std::size_t index_of(const Round& round, std::size_t held, std::size_t piece) const {
    return held * layout_.pieces + piece - round.first;
  }
  std::byte* for_kernels(std::span<const std::byte> staged) const {
    return site_.staging_->for_kernels(staged.data());
  }
  std::size_t slot_of(const Round& round) const {
    return context_.room.begin + round.slot * layout_.end;
  }
  /// Returns the offset of a part's room, both in the staging memory and in the outbox.
  std::size_t room_of(const Round& round, std::size_t part) const {
    return slot_of(round) + layout_.rooms + part * layout_.part_room;
  }
  Summary& summary_of(const Round& round, std::size_t held, std::size_t piece) const {
    auto* const all = reinterpret_cast<Summary*>(site_.staging_->bytes().data() + slot_of(round));
    return all[index_of(round, held, piece)];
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

  gpu::WeightRun run_of(const Round& round, std::size_t held, std::uint32_t whole,
                        std::uint32_t changed) {
    const int owner = held_[held];
    gpu::WeightRun run{.bytes = call_.bytes_of(round.first, round.end),
                       .output = call_.place_of(owner, round.first),
                       .records = for_kernels(inbox(round, held, round.first)),
                       .summaries = site_.summaries_.as<Summary>() + held * layout_.pieces,
                       .whole = whole,
                       .changed = changed,
                       .is_slow = whole != 0 || site_.place_ == DeltaPlace::Pinned};
    if (context_.copies != nullptr)
      run.share = context_.copies->part(held) + round.first * kPieceBytes;
    if (context_.memory.neighbours().empty()) return run;
    run.outbox = site_.outbox_ ? in_outbox(context_.op.rank(), offer(round), held, owner)
                               : for_kernels(near(round, owner, round.first));
    run.is_slow = run.is_slow || !site_.outbox_ || !site_.outbox_->has_peer_access();
    return run;
  }

  /// Launches `kernels` between a copy of the summaries to the GPU and a copy back.
  template <class Kernels>
  void launch(std::span<Summary> summaries, Summary* on_device, const Kernels& kernels) {
    std::byte* const staged = for_kernels(std::as_bytes(summaries));
    const gpu::DeviceGuard guard(site_.device_);
    gpu::copy_by_kernel(site_.changes_, on_device, staged, summaries.size_bytes());
    kernels();
    gpu::copy_by_kernel(site_.changes_, staged, on_device, summaries.size_bytes());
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
