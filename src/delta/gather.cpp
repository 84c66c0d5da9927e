#include "src/delta/gather.hpp"

#include <algorithm>
#include <array>
#include <chrono>
#include <cstring>
#include <exception>
#include <string_view>
#include <utility>
#include <vector>

#include "src/collectives/collectives.hpp"
#include "src/delta/answers.hpp"
#include "src/delta/coder.hpp"
#include "src/delta/messages.hpp"

namespace tersum::delta {
namespace {

using runtime::Engine;
using runtime::Operation;
using runtime::Task;
using runtime::Transfer;

/// All that one call does on one rank until its output is right.
class Gathering : private Messages {
 public:
  Gathering(const Context& context, Workspace& workspace, Answers& answers, bool is_filled)
      : Messages(context),
        context_(context),
        op_(context.op),
        memory_(context.memory),
        call_(context.call),
        workspace_(workspace),
        answers_(answers),
        is_filled_(is_filled),
        has_outboxes_(memory_.site().has_outboxes()),
        rounds_(context.rounds) {}

  /// A pipeline. In each turn every step takes its next round, and the steps lag behind each other
  /// so that the GPU, the CPU and the link all have work. All ranks go through it in one order.
  Task<> run() {
    // With a pinned share, packing and unpacking each take two turns.
    const std::size_t late = memory_.place() == DeltaPlace::Pinned ? 1 : 0;
    const std::array<Step, 10> steps{{
        {&Gathering::release, Round::kSlots, "passing on inside the host"},
        // It comes before the next round's kernel, behind which its copies would have to queue.
        {&Gathering::resume_packing, 1, "finding and packing"},
        {&Gathering::claim, 0, "waiting for an earlier all-gather"},
        {&Gathering::begin, 0, "finding and packing"},
        // It comes before the next pieces, which it would have to queue behind.
        {&Gathering::answer, 5 + late, "unpacking and applying"},
        {&Gathering::send_own, 1 + late, "finding and packing"},
        {&Gathering::spread, 7, "passing on inside the host"},
        {&Gathering::hear, 4, "waiting for the link"},
        {&Gathering::take, 4, "unpacking and applying"},
        {&Gathering::resume_unpacking, 4 + late, "unpacking and applying"},
    }};
    const std::size_t rounds = rounds_.count();
    for (std::size_t turn = 0; turn < rounds + Round::kSlots; ++turn) {
      for (const Step& step : steps) {
        if (turn < step.lag || turn - step.lag >= rounds) continue;
        const Round round = rounds_[turn - step.lag];
        const auto begin = now_if_tracing();
        Task<> task = (this->*step.function)(round);
        co_await task;
        trace(step.name, begin);
      }
    }
    Task<> ending = end_with_neighbours();
    co_await ending;
    workspace_.finish();
  }

  /// Cancels all messages in flight. What the workspace is unpacking stays until this is destroyed.
  void cancel() {
    for (Slot& slot : slots_) {
      for (auto* pieces : {&slot.arriving, &slot.again, &slot.passed}) pieces->clear();
      slot.offers.clear();
      slot.rest.clear();
    }
  }

 private:
  struct Step {
    Task<> (Gathering::*function)(const Round&);
    std::size_t lag;        ///< in turns, behind the round's first step
    std::string_view name;  ///< in timelines
  };

  /// A piece that is on its way to this rank.
  struct Awaited {
    int from;
    std::size_t held, piece;
    Transfer transfer;
    std::size_t bytes = 0;  ///< that have come
    bool is_right = false;
    compressors::changes::Hash hash{};  ///< that it must have, once its changes have come
  };

  /// What one round has in flight. Its buffers are scratch memory of the operation.
  struct Slot {
    std::vector<Awaited> arriving, again, passed;
    std::vector<Received> unpacking;
    std::vector<Transfer> offers;  ///< by neighbour
    std::vector<Transfer> rest;    ///< sends, and the neighbours' confirmations
    std::span<std::byte> said;     ///< this rank's answers, by held part
    std::span<std::byte> places;   ///< the neighbours' offers, and then this rank's
  };

  Awaited await_piece(Hop kind, const Round& round, std::size_t held, std::size_t piece) {
    const int owner = memory_.held()[held];
    const auto inbox = workspace_.inbox(round, held, piece);
    return {owner, held, piece, receive(owner, hop(kind, owner, piece), inbox)};
  }
  std::span<std::byte> answer_at(const Round& round, std::size_t held) const {
    return slots_[round.slot].said.subspan(held * (1 + rounds_.pieces_in_round), 1 + round.size());
  }
  std::span<std::byte> offer_at(const Round& round, std::size_t index) const {
    return slots_[round.slot].places.subspan(index * sizeof(std::uint64_t), sizeof(std::uint64_t));
  }

  void require_whole(const Awaited& awaited, std::size_t bytes) const {
    if (bytes != call_.length_of(awaited.piece)) refuse(awaited.from, "a piece is cut off");
  }

  runtime::Clock::time_point now_if_tracing() const {
    return context_.engine.tracing() ? runtime::Clock::now() : runtime::Clock::time_point{};
  }
  /// A span is the time for which a step has held up its call. Most steps only start something, and
  /// their spans would push all else out of the timeline.
  void trace(std::string_view name, runtime::Clock::time_point begin) const {
    constexpr std::chrono::microseconds kShortestSpan{50};
    if (const auto end = now_if_tracing(); end - begin >= kShortestSpan)
      context_.engine.trace().span("steps of weights", name, "weights", begin, end, {call_.key});
  }

  Task<> claim(const Round& round) { return context_.turn.await_room(round.number); }
  Task<> begin(const Round& round);
  Task<> resume_packing(const Round& round) { return workspace_.resume_packing(round); }
  Task<> send_own(const Round& round);
  Task<> hear(const Round& round);
  Task<> take(const Round& round);
  Task<> resume_unpacking(const Round& round) { return workspace_.resume_unpacking(round); }
  Task<> answer(const Round& round);
  Task<> mend(const Round& round);
  Task<> offer(const Round& round);
  Task<> spread(const Round& round);
  Task<> release(const Round& round);
  Task<> end_with_neighbours();

  const Context& context_;
  Operation& op_;
  DeltaMemory& memory_;
  const Call& call_;
  Workspace& workspace_;
  Answers& answers_;
  const bool is_filled_, has_outboxes_;
  const Rounds rounds_;
  std::array<Slot, Round::kSlots> slots_;
};

/// Posts all receives of the round, and starts the work on the own pieces.
Task<> Gathering::begin(const Round& round) {
  Slot& slot = slots_[round.slot];
  const auto& held = memory_.held();
  const auto& neighbours = memory_.neighbours();
  if (slot.said.empty()) {
    slot.said = op_.scratch(held.size() * (1 + rounds_.pieces_in_round));
    slot.places = op_.scratch((neighbours.size() + 1) * sizeof(std::uint64_t));
  }
  for (const std::size_t piece : round.pieces())
    for (std::size_t i = 1; i < held.size(); ++i)
      slot.arriving.push_back(await_piece(Hop::Piece, round, i, piece));
  for (std::size_t i = 0; i < neighbours.size(); ++i) {
    const int from = neighbours[i].rank;
    if (has_outboxes_) {
      slot.offers.push_back(receive(from, hop(Hop::Offer, from, round.first), offer_at(round, i)));
      slot.rest.push_back(receive(from, hop(Hop::Read, from, round.first), {}));
      continue;
    }
    for (const int owner : neighbours[i].owners) {
      for (const std::size_t piece : round.pieces()) {
        const auto room = workspace_.near(round, owner, piece);
        slot.passed.push_back({from, 0, piece, receive(from, hop(Hop::Piece, owner, piece), room)});
      }
    }
  }
  workspace_.pack(round);
  co_return;
}

Task<> Gathering::send_own(const Round& round) {
  Task<> packing = workspace_.packed(round);
  co_await packing;
  for (const std::size_t piece : round.pieces())
    for (const int to : memory_.deputies())
      slots_[round.slot].rest.push_back(
          send(to, hop(Hop::Piece, op_.rank(), piece), workspace_.message(round, piece)));
}

Task<> Gathering::hear(const Round& round) {
  for (Awaited& arriving : slots_[round.slot].arriving) arriving.bytes = co_await arriving.transfer;
}

Task<> Gathering::take(const Round& round) {
  Slot& slot = slots_[round.slot];
  slot.unpacking.clear();
  for (Awaited& arrived : slot.arriving) {
    const auto inbox = workspace_.inbox(round, arrived.held, arrived.piece);
    const bool is_code = arrived.bytes < inbox.size();
    if (is_code && arrived.bytes < sizeof(arrived.hash))
      refuse(arrived.from, "the changes of a piece are cut off");
    if (is_code) arrived.hash = hash_in(inbox.first(arrived.bytes), inbox.size());
    // Changes are of no use without a copy, so that piece has to come again.
    if (!is_code || is_filled_)
      slot.unpacking.push_back({arrived.held, arrived.piece, arrived.bytes});
  }
  workspace_.unpack(round, slot.unpacking);
  co_return;
}

Task<> Gathering::answer(const Round& round) {
  Slot& slot = slots_[round.slot];
  Task<> unpacking = workspace_.unpacked(round);
  co_await unpacking;
  const std::size_t owners = memory_.held().size() - 1;
  const auto arrived = [&](std::size_t held, std::size_t piece) -> Awaited& {
    return slot.arriving[(piece - round.first) * owners + held - 1];
  };
  for (const Received& one : slot.unpacking) {
    if (one.outcome == Received::Outcome::Malformed)
      refuse(memory_.held()[one.held], "the changes of a piece are damaged or cut off");
    arrived(one.held, one.piece).is_right = one.outcome == Received::Outcome::Right;
  }
  for (std::size_t held = 1; held <= owners; ++held) {
    const int owner = memory_.held()[held];
    const auto said = answer_at(round, held);
    said[0] = std::byte{context_.copies != nullptr};
    std::size_t wrong = 0;
    for (const std::size_t piece : round.pieces()) {
      const bool is_wrong = !arrived(held, piece).is_right;
      said[1 + piece - round.first] = std::byte{is_wrong};
      if (!is_wrong) continue;
      slot.again.push_back(await_piece(Hop::Again, round, held, piece));
      slot.again.back().hash = arrived(held, piece).hash;
      ++wrong;
    }
    if (wrong == 0) {
      Task<> confirming = answers_.confirm(owner, round);
      co_await confirming;
      continue;
    }
    slot.rest.push_back(send(owner, hop(Hop::Answer, owner, round.first), said));
    if (is_filled_) memory_.note_mended(call_.key, owner, wrong);
  }
  slot.arriving.clear();
}

Task<> Gathering::mend(const Round& round) {
  Slot& slot = slots_[round.slot];
  if (slot.again.empty()) co_return;
  slot.unpacking.clear();
  for (Awaited& again : slot.again) {
    const std::size_t bytes = co_await again.transfer;
    require_whole(again, bytes);
    op_.count_sent(again.from, bytes);
    memory_.count_cpu(bytes);
    if (hash_of(workspace_.inbox(round, again.held, again.piece)) != again.hash)
      refuse(again.from,
             "a piece that came again from its copy fails its hash too: check the "
             "memory of that host");
    slot.unpacking.push_back({again.held, again.piece, bytes});
  }
  slot.again.clear();
  workspace_.unpack(round, slot.unpacking);
  Task<> unpacking = workspace_.unpacked(round);
  co_await unpacking;
}

/// Hands this rank's share of the round to its neighbours.
Task<> Gathering::offer(const Round& round) {
  Slot& slot = slots_[round.slot];
  const auto place = offer_at(round, memory_.neighbours().size());
  Task<std::uint64_t> offering = workspace_.offer(round);
  const std::uint64_t offset = co_await offering;
  std::memcpy(place.data(), &offset, sizeof(offset));
  const std::size_t bytes = memory_.held().size() * call_.bytes_of(round.first, round.end);
  for (const Neighbour& to : memory_.neighbours()) {
    if (has_outboxes_) {
      slot.rest.push_back(send(to.rank, hop(Hop::Offer, op_.rank(), round.first), place));
      op_.group().count_sent(bytes);
      continue;
    }
    memory_.count_cpu(bytes);
    for (const int owner : memory_.held())
      for (const std::size_t piece : round.pieces())
        slot.rest.push_back(
            send(to.rank, hop(Hop::Piece, owner, piece), workspace_.near(round, owner, piece)));
  }
}

Task<> Gathering::spread(const Round& round) {
  Slot& slot = slots_[round.slot];
  Task<> mending = mend(round);
  co_await mending;
  Task<> handing_out = offer(round);
  co_await handing_out;
  for (Awaited& passed : slot.passed) {
    const std::size_t bytes = co_await passed.transfer;
    require_whole(passed, bytes);
    memory_.count_cpu(bytes);
  }
  for (std::size_t i = 0; i < memory_.neighbours().size(); ++i) {
    const Neighbour& from = memory_.neighbours()[i];
    std::uint64_t offset = 0;
    if (has_outboxes_) {
      Transfer offering = std::move(slot.offers[i]);
      const std::size_t bytes = co_await offering;
      if (bytes != sizeof(offset)) refuse(from.rank, "its offer is cut off");
      std::memcpy(&offset, offer_at(round, i).data(), sizeof(offset));
    }
    workspace_.fetch(round, from, offset);
  }
  slot.passed.clear();
  slot.offers.clear();
}

/// Waits until nothing uses the round's slot any more, and hands its room on.
Task<> Gathering::release(const Round& round) {
  Slot& slot = slots_[round.slot];
  Task<> fetching = workspace_.fetched(round);
  co_await fetching;
  if (has_outboxes_)
    for (const Neighbour& to : memory_.neighbours())
      slot.rest.push_back(send(to.rank, hop(Hop::Read, op_.rank(), round.first), {}));
  for (Transfer& transfer : slot.rest) co_await transfer;
  slot.rest.clear();
  context_.turn.free_room(round.number);
}

/// A neighbour whose call fails uses its outbox again without waiting for its readers. So what was
/// read there counts only when that neighbour says that it has heard all confirmations.
Task<> Gathering::end_with_neighbours() {
  if (!has_outboxes_) co_return;
  std::vector<Transfer> transfers;
  for (const Neighbour& neighbour : memory_.neighbours()) {
    transfers.push_back(receive(neighbour.rank, hop(Hop::End, neighbour.rank, 0), {}));
    transfers.push_back(send(neighbour.rank, hop(Hop::End, op_.rank(), 0), {}));
  }
  for (Transfer& transfer : transfers) co_await transfer;
}

/// Fills the output, and ends the Work. Afterwards nothing uses the tensors or the room.
Task<> deliver(Engine& engine, const Context& context, Answers& answers, bool is_filled) {
  const std::unique_ptr<Workspace> workspace = context.memory.site().workspace(context);
  const auto begin = runtime::Clock::now();
  std::exception_ptr failure;
  Gathering gathering(context, *workspace, answers, is_filled);
  try {
    Task<> running = gathering.run();
    co_await running;
  } catch (...) {
    failure = std::current_exception();
  }
  if (failure) {
    gathering.cancel();
    Task<> draining = workspace->drain();
    co_await draining;
    std::rethrow_exception(failure);
  }
  if (engine.tracing())
    engine.trace().span("weights", "gathering changes", "weights", begin, runtime::Clock::now(),
                        {context.call.key});
  if (context.copies != nullptr) context.copies->is_filled = true;
  context.turn.linger();
}

/// Logs a failure that the Work may have come too early for. The end of the group needs no line,
/// because the next call reports it.
void log_late_failure(const Engine& engine, const Call& call, const std::exception& error) {
  const auto* const known = dynamic_cast<const Error*>(&error);
  if (known && (known->code() == Code::Aborted || known->code() == Code::PeerLost)) return;
  engine.logger().warn("delta: the all_gather of '" + call.key +
                       "' failed after this rank had the correct result: " + error.what());
}

}  // namespace

Task<> gather_changes(Engine& engine, Operation& op, std::shared_ptr<Request> request) {
  DeltaMemory& memory = *request->memory;
  const Call& call = request->call;
  if (call.bytes == 0 || (memory.hosts().count() == 1 && memory.place() == DeltaPlace::Host)) {
    const std::vector<std::size_t> counts(static_cast<std::size_t>(op.size()), call.bytes);
    Task<> plain = runtime::all_gather(op, call.input, call.output, counts, DType::UInt8, true);
    co_await plain;
    co_return;
  }
  DeltaCopies* const copies = request->copies.get();
  const std::size_t pieces = compressors::changes::pieces_of(call.bytes);
  const Rounds rounds{pieces, std::min(pieces, memory.site().pieces_in_round())};
  const auto turn = memory.turns().join(op, copies, memory.site().rooms_for(call, rounds));
  Task<> copies_free = turn->await_copies();
  co_await copies_free;
  Task<> first_room_free = turn->await_room(0);  // A timeline shows the call from then on.
  co_await first_room_free;
  if (request->readiness) {
    Task<> ready = request->readiness(op);
    co_await ready;
  }
  const bool is_filled = copies != nullptr && std::exchange(copies->is_filled, false);
  const bool is_shared = copies != nullptr && std::exchange(copies->is_shared, false);
  const bool is_suspect = copies != nullptr && std::exchange(copies->is_suspect, false);
  const Context context{engine,      op,    memory, call, copies, is_filled && is_shared,
                        !is_suspect, *turn, rounds};
  Answers answers(context);
  try {
    Task<> both = op.run_both(deliver(engine, context, answers, is_filled), answers.hear());
    co_await both;
    Task<> flushing = answers.flush();
    co_await flushing;
  } catch (const std::exception& error) {
    op.keep(request);  // the transport may still use the staging memory
    if (op.has_lingered()) log_late_failure(engine, call, error);
    throw;
  }
  if (copies != nullptr) copies->is_shared = answers.all_keep_copies();
}

}  // namespace tersum::delta
