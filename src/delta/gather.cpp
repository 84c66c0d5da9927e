#include "src/delta/gather.hpp"

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <exception>
#include <utility>
#include <vector>

#include "src/collectives/collectives.hpp"
#include "src/delta/coder.hpp"
#include "src/engine/external_event.hpp"

namespace tersum::delta {
namespace {

using runtime::Engine;
using runtime::Operation;
using runtime::Task;
using runtime::Transfer;

enum class Hop : std::uint8_t { Piece, Answer, Again, Offer, Read, End, Count };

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

/// The messages of one call on one rank.
class Gathering {
 public:
  Gathering(Engine& engine, const Context& context, Workspace& workspace, bool is_filled)
      : engine_(engine),
        context_(context),
        op_(context.op),
        memory_(context.memory),
        call_(context.call),
        workspace_(workspace),
        is_filled_(is_filled),
        has_outboxes_(memory_.site().has_outboxes()),
        pieces_(compressors::changes::pieces_of(call_.bytes)),
        pieces_in_round_(std::min(pieces_, memory_.site().pieces_in_round())) {}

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
    const std::size_t rounds = (pieces_ + pieces_in_round_ - 1) / pieces_in_round_;
    for (std::size_t turn = 0; turn < rounds + Round::kSlots; ++turn) {
      for (const auto& [step, lag] : kSteps) {
        if (turn < lag || turn - lag >= rounds) continue;
        const std::size_t first = (turn - lag) * pieces_in_round_;
        const Round round{first, std::min(pieces_, first + pieces_in_round_),
                          (turn - lag) % Round::kSlots};
        Task<> task = (this->*step)(round);
        co_await task;
      }
    }
    Task<> ending = end_with_neighbours();
    co_await ending;
    if (context_.copies == nullptr) co_return;
    context_.copies->is_filled = true;
    context_.copies->is_shared = is_shared_;
  }

 private:
  /// A piece that is on its way to this rank.
  struct Awaited {
    int from;
    std::size_t held, piece;
    Transfer transfer;
  };

  /// What one round has in flight. Its buffers live as long as the operation.
  struct Slot {
    std::vector<Awaited> arriving, again, passed;
    std::vector<Transfer> answers, offers;  ///< by deputy, and by neighbour
    std::vector<Transfer> rest;             ///< sends, and the neighbours' confirmations
    std::span<std::byte> codes;
    std::span<std::byte> said;    ///< the deputies' answers, and then this rank's
    std::span<std::byte> places;  ///< the neighbours' offers, and then this rank's
  };

  std::uint64_t hop(Hop kind, int owner, std::size_t piece) const {
    const auto place =
        piece * static_cast<std::size_t>(op_.size()) + static_cast<std::size_t>(owner);
    return static_cast<std::uint64_t>(Hop::Count) * place + static_cast<std::uint64_t>(kind);
  }
  Transfer send(int to, std::uint64_t number, std::span<const std::byte> bytes) {
    return op_.send(to, number, runtime::read_view(bytes.data(), 0, bytes.size()));
  }
  Transfer receive(int from, std::uint64_t number, std::span<std::byte> room) {
    return op_.receive(from, number, runtime::write_view(room.data(), 0, room.size()));
  }
  Awaited await_piece(Hop kind, const Round& round, std::size_t held, std::size_t piece) {
    const int owner = memory_.held()[held];
    const auto inbox = workspace_.inbox(round, held, piece);
    return {owner, held, piece, receive(owner, hop(kind, owner, piece), inbox)};
  }
  std::span<std::byte> answer_at(const Round& round, std::size_t index) const {
    return slots_[round.slot].said.subspan(index * (1 + pieces_in_round_), 1 + round.size());
  }
  std::span<std::byte> offer_at(const Round& round, std::size_t index) const {
    return slots_[round.slot].places.subspan(index * sizeof(std::uint64_t), sizeof(std::uint64_t));
  }

  [[noreturn]] void refuse(int sender, const std::string& what) const {
    const int rank = op_.world(sender);
    const std::string whose = "'" + call_.key + "' of rank " + std::to_string(rank);
    throw Error(Status(Code::Protocol, whose + ": " + what, {}, rank));
  }
  void require_whole(const Awaited& awaited, std::size_t bytes) const {
    if (bytes != call_.length_of(awaited.piece)) refuse(awaited.from, "a piece is cut off");
  }

  Task<> begin(const Round& round);
  Task<> send_own(const Round& round);
  Task<> take(const Round& round);
  Task<> answer(const Round& round);
  Task<> hear_answers(const Round& round);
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
  const bool is_filled_, has_outboxes_;
  const std::size_t pieces_, pieces_in_round_;  ///< of each part
  std::array<Slot, Round::kSlots> slots_;
  bool is_shared_ = true;
};

/// Posts all receives of the round, and starts the work on the own pieces.
Task<> Gathering::begin(const Round& round) {
  Slot& slot = slots_[round.slot];
  const auto &deputies = memory_.deputies(), &held = memory_.held();
  const auto& neighbours = memory_.neighbours();
  if (slot.said.empty()) {
    slot.said = op_.scratch((deputies.size() + held.size()) * (1 + pieces_in_round_));
    slot.places = op_.scratch((neighbours.size() + 1) * sizeof(std::uint64_t));
    if (context_.sends_changes) slot.codes = op_.scratch(call_.bytes_of(0, pieces_in_round_));
  }
  for (const std::size_t piece : round.pieces())
    for (std::size_t i = 1; i < held.size(); ++i)
      slot.arriving.push_back(await_piece(Hop::Piece, round, i, piece));
  for (std::size_t i = 0; i < deputies.size(); ++i)
    slot.answers.push_back(
        receive(deputies[i], hop(Hop::Answer, op_.rank(), round.first), answer_at(round, i)));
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
    const Awaited& arrived = slot.arriving[i];
    // Changes are of no use without a copy, so that piece has to come again.
    if (lengths[i] < call_.length_of(arrived.piece) && !is_filled_) return;
    try {
      workspace_.take(round, arrived.held, arrived.piece, lengths[i]);
    } catch (const Error& error) {
      if (error.code() != Code::Protocol) throw;
      refuse(arrived.from, error.status().message());
    }
  };
  Task<> taking = for_each_on_pool(engine_, op_, lengths.size(), cost, take_one);
  co_await taking;
  slot.arriving.clear();
  workspace_.apply(round);
}

Task<> Gathering::answer(const Round& round) {
  Slot& slot = slots_[round.slot];
  Task<> applying = workspace_.applied(round);
  co_await applying;
  for (std::size_t held = 1; held < memory_.held().size(); ++held) {
    const int owner = memory_.held()[held];
    const auto said = answer_at(round, memory_.deputies().size() + held);
    said[0] = std::byte{context_.copies != nullptr};
    std::size_t wrong = 0;
    for (const std::size_t piece : round.pieces()) {
      const bool is_wrong = !workspace_.is_right(round, held, piece);
      said[1 + piece - round.first] = std::byte{is_wrong};
      if (!is_wrong) continue;
      slot.again.push_back(await_piece(Hop::Again, round, held, piece));
      ++wrong;
    }
    slot.rest.push_back(
        send(owner, hop(Hop::Answer, owner, round.first), wrong > 0 ? said : said.first(1)));
    if (is_filled_ && wrong > 0) memory_.note_mended(call_.key, owner, wrong);
  }
}

Task<> Gathering::hear_answers(const Round& round) {
  Slot& slot = slots_[round.slot];
  for (std::size_t i = 0; i < slot.answers.size(); ++i) {
    const int deputy = memory_.deputies()[i];
    Transfer answering = std::move(slot.answers[i]);
    const std::size_t bytes = co_await answering;
    const auto said = answer_at(round, i).first(bytes);
    if ((bytes != 1 && bytes != 1 + round.size()) || std::ranges::max(said) > std::byte{1})
      refuse(deputy, "its answer names no pieces");
    is_shared_ = is_shared_ && said[0] == std::byte{1};
    for (std::size_t at = 1; at < bytes; ++at) {
      if (said[at] == std::byte{0}) continue;
      const std::size_t piece = round.first + at - 1;
      Task<std::span<const std::byte>> copying = workspace_.whole(round, piece);
      const std::span<const std::byte> whole = co_await copying;
      slot.rest.push_back(send(deputy, hop(Hop::Again, op_.rank(), piece), whole));
    }
  }
  slot.answers.clear();
}

Task<> Gathering::mend(const Round& round) {
  Slot& slot = slots_[round.slot];
  if (slot.again.empty()) co_return;
  for (Awaited& again : slot.again) {
    const std::size_t bytes = co_await again.transfer;
    require_whole(again, bytes);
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
  Task<> hearing = hear_answers(round);
  co_await hearing;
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
  const Context context{op, memory, call, copies, is_filled && copies->is_shared, room};
  const std::unique_ptr<Workspace> workspace = memory.site().workspace(context);
  std::exception_ptr failure;
  try {
    Gathering gathering(engine, context, *workspace, is_filled);
    Task<> running = gathering.run();
    co_await running;
  } catch (...) {
    failure = std::current_exception();
  }
  if (!failure) co_return;
  op.keep(request);  // the transport may still use the staging memory
  Task<> draining = workspace->drain();
  co_await draining;
  std::rethrow_exception(failure);
}

}  // namespace tersum::delta
