#include "src/delta/gather.hpp"

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <exception>
#include <utility>
#include <vector>

#include "src/collectives/collectives.hpp"
#include "src/delta/answers.hpp"
#include "src/delta/coder.hpp"
#include "src/delta/messages.hpp"
#include "src/engine/external_event.hpp"

namespace tersum::delta {
namespace {

using runtime::Engine;
using runtime::Operation;
using runtime::Task;
using runtime::Transfer;

/// Work on fewer bytes is shorter than a trip to the pool and back.
constexpr std::size_t kInlineBytes = std::size_t{64} << 10;

/// Calls function(i) for all i < count, on all threads of the pool if that touches many `bytes`.
Task<> for_each_on_pool(Engine& engine, Operation& op, std::size_t count, std::size_t bytes,
                        const std::function<void(std::size_t)>& function) {
  runtime::WorkerPool& pool = engine.pool(kPieceBytes);
  if (count == 0 || bytes < kInlineBytes || !pool.available()) {
    for (std::size_t i = 0; i < count; ++i) function(i);
    co_return;
  }
  std::vector<std::exception_ptr> errors(count);
  std::atomic<std::size_t> left = count;
  runtime::ExternalEvent done;
  for (std::size_t i = 0; i < count; ++i) {
    pool.run([&, i] {
      try {
        function(i);
      } catch (...) {
        errors[i] = std::current_exception();
      }
      if (--left == 0) engine.submit(runtime::make_command([&done] { done.happen(); }));
    });
  }
  auto ending = done.in(op);
  co_await ending;
  for (const std::exception_ptr& error : errors)
    if (error) std::rethrow_exception(error);
}

/// All that one call does on one rank until its output is right.
class Gathering : private Messages {
 public:
  Gathering(Engine& engine, const Context& context, Workspace& workspace, Answers& answers,
            bool is_filled)
      : Messages(context),
        engine_(engine),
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
    using Step = Task<> (Gathering::*)(const Round&);
    static constexpr std::array<std::pair<Step, std::size_t>, 6> kSteps{{
        {&Gathering::release, Round::kSlots},
        {&Gathering::begin, 0},
        {&Gathering::answer, 5},  // before the next pieces, which it would have to queue behind
        {&Gathering::send_own, 1},
        {&Gathering::spread, 7},
        {&Gathering::take, 4},
    }};
    const std::size_t rounds = rounds_.count();
    for (std::size_t turn = 0; turn < rounds + Round::kSlots; ++turn) {
      for (const auto& [step, lag] : kSteps) {
        if (turn < lag || turn - lag >= rounds) continue;
        const Round round = rounds_[turn - lag];
        Task<> task = (this->*step)(round);
        co_await task;
      }
    }
    Task<> ending = end_with_neighbours();
    co_await ending;
    for (const Slot& slot : slots_) op_.give_back(slot.codes);
  }

 private:
  /// A piece that is on its way to this rank.
  struct Awaited {
    int from;
    std::size_t held, piece;
    Transfer transfer;
    compressors::changes::Hash hash{};  ///< that it must have, once its changes have come
  };

  /// What one round has in flight. Its buffers are scratch memory of the operation.
  struct Slot {
    std::vector<Awaited> arriving, again, passed;
    std::vector<Transfer> offers;  ///< by neighbour
    std::vector<Transfer> rest;    ///< sends, and the neighbours' confirmations
    std::span<std::byte> codes;
    std::span<std::byte> said;    ///< this rank's answers, by held part
    std::span<std::byte> places;  ///< the neighbours' offers, and then this rank's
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

  Task<> begin(const Round& round);
  Task<> send_own(const Round& round);
  Task<> take(const Round& round);
  Task<> answer(const Round& round);
  Task<> mend(const Round& round);
  void offer(const Round& round);
  Task<> spread(const Round& round);
  Task<> release(const Round& round);
  Task<> end_with_neighbours();

  Engine& engine_;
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
    if (context_.sends_changes)
      slot.codes = op_.scratch(call_.bytes_of(0, rounds_.pieces_in_round));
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
  workspace_.find(round);
  co_return;
}

Task<> Gathering::send_own(const Round& round) {
  Slot& slot = slots_[round.slot];
  Task<std::size_t> finding = workspace_.found(round);
  const std::size_t cost = co_await finding;
  if (memory_.deputies().empty()) co_return;
  std::vector<std::size_t> lengths(round.size());
  const auto code_at = [&](std::size_t i) {
    return slot.codes.empty() ? nullptr : &slot.codes[i * kPieceBytes];
  };
  const std::function<void(std::size_t)> encode = [&](std::size_t i) {
    lengths[i] = workspace_.encode(round, round.first + i, code_at(i));
  };
  Task<> encoding = for_each_on_pool(engine_, op_, round.size(), cost, encode);
  co_await encoding;
  for (std::size_t i = 0; i < round.size(); ++i) {
    std::span<const std::byte> message(code_at(i), lengths[i]);
    if (message.empty()) {
      Task<std::span<const std::byte>> copying = workspace_.whole(round, round.first + i);
      message = co_await copying;
    }
    for (const int to : memory_.deputies())
      slot.rest.push_back(send(to, hop(Hop::Piece, op_.rank(), round.first + i), message));
  }
}

Task<> Gathering::take(const Round& round) {
  Slot& slot = slots_[round.slot];
  std::vector<std::size_t> lengths;
  std::size_t cost = 0;
  for (Awaited& arriving : slot.arriving) {
    const std::size_t bytes = co_await arriving.transfer;
    lengths.push_back(bytes);
    cost += workspace_.cost_of_taking(arriving.piece, bytes);
  }
  const std::function<void(std::size_t)> take_one = [&](std::size_t i) {
    Awaited& arrived = slot.arriving[i];
    const auto inbox = workspace_.inbox(round, arrived.held, arrived.piece);
    const bool is_code = lengths[i] < inbox.size();
    try {
      if (is_code) arrived.hash = hash_in(inbox.first(lengths[i]), inbox.size());
      // Changes are of no use without a copy, so that piece has to come again.
      if (!is_code || is_filled_) workspace_.take(round, arrived.held, arrived.piece, lengths[i]);
    } catch (const Error& error) {
      if (error.code() != Code::Protocol) throw;
      refuse(arrived.from, error.status().message());
    }
  };
  Task<> taking = for_each_on_pool(engine_, op_, lengths.size(), cost, take_one);
  co_await taking;
  workspace_.apply(round);
}

Task<> Gathering::answer(const Round& round) {
  Slot& slot = slots_[round.slot];
  Task<> applying = workspace_.applied(round);
  co_await applying;
  const std::size_t owners = memory_.held().size() - 1;
  for (std::size_t held = 1; held <= owners; ++held) {
    const int owner = memory_.held()[held];
    const auto said = answer_at(round, held);
    said[0] = std::byte{context_.copies != nullptr};
    std::size_t wrong = 0;
    for (const std::size_t piece : round.pieces()) {
      const bool is_wrong = !workspace_.is_right(round, held, piece);
      said[1 + piece - round.first] = std::byte{is_wrong};
      if (!is_wrong) continue;
      slot.again.push_back(await_piece(Hop::Again, round, held, piece));
      slot.again.back().hash = slot.arriving[(piece - round.first) * owners + held - 1].hash;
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
  for (Awaited& again : slot.again) {
    const std::size_t bytes = co_await again.transfer;
    require_whole(again, bytes);
    op_.count_sent(again.from, bytes);
    if (hash_of(workspace_.inbox(round, again.held, again.piece)) != again.hash)
      refuse(again.from,
             "a piece that came again from its copy fails its hash too: check the "
             "memory of that host");
    workspace_.take(round, again.held, again.piece, bytes);
  }
  slot.again.clear();
  workspace_.apply(round);
  Task<> applying = workspace_.applied(round);
  co_await applying;
}

/// Hands this rank's share of the round to its neighbours.
void Gathering::offer(const Round& round) {
  Slot& slot = slots_[round.slot];
  const auto place = offer_at(round, memory_.neighbours().size());
  const std::uint64_t offset = workspace_.offer(round);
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
  offer(round);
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

/// Returns when nothing uses the round's slot any more.
Task<> Gathering::release(const Round& round) {
  Slot& slot = slots_[round.slot];
  Task<> fetching = workspace_.fetched(round);
  co_await fetching;
  if (has_outboxes_)
    for (const Neighbour& to : memory_.neighbours())
      slot.rest.push_back(send(to.rank, hop(Hop::Read, op_.rank(), round.first), {}));
  for (Transfer& transfer : slot.rest) co_await transfer;
  slot.rest.clear();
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
  try {
    Gathering gathering(engine, context, *workspace, answers, is_filled);
    Task<> running = gathering.run();
    co_await running;
  } catch (...) {
    failure = std::current_exception();
  }
  if (failure) {
    Task<> draining = workspace->drain();
    co_await draining;
    std::rethrow_exception(failure);
  }
  if (engine.tracing())
    engine.trace().span("weights", "gathering changes", "weights", begin, runtime::Clock::now(),
                        {context.call.key});
  if (context.copies != nullptr) context.copies->is_filled = true;
  context.memory.turns().linger(context.op);
}

/// Logs a failure that the Work may have come too early for. The end of the group needs no line,
/// because the next call reports it.
void log_late_failure(const Engine& engine, const Call& call, const std::exception& error) {
  const auto* const known = dynamic_cast<const Error*>(&error);
  if (known && (known->code() == Code::Aborted || known->code() == Code::PeerLost)) return;
  engine.logger().warn("delta: the all_gather of '" + call.key +
                       "' has failed after this rank had its right result: " + error.what());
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
  const Room room = memory.site().room_for(call);
  Task<> turn = memory.turns().take(op, copies, room);
  co_await turn;
  if (request->readiness) {
    Task<> ready = request->readiness(op);
    co_await ready;
  }
  const bool is_filled = copies != nullptr && std::exchange(copies->is_filled, false);
  const bool is_shared = copies != nullptr && std::exchange(copies->is_shared, false);
  const std::size_t pieces = compressors::changes::pieces_of(call.bytes);
  const Rounds rounds{pieces, std::min(pieces, memory.site().pieces_in_round())};
  const Context context{op, memory, call, copies, is_filled && is_shared, room, rounds};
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
