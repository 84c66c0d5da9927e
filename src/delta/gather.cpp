#include "src/delta/gather.hpp"

#include <algorithm>
#include <cstring>
#include <utility>
#include <vector>

#include "src/collectives/collectives.hpp"
#include "src/delta/coder.hpp"

namespace tersum::delta {
namespace {

using runtime::Operation;
using runtime::Task;
using runtime::Transfer;

enum class Hop : std::uint8_t { Piece, Answer, Again };

/// The state of one call on one rank. Messages arrive in the output, also codes.
class Gathering {
 public:
  Gathering(Operation& op, DeltaMemory& memory, const Call& call, DeltaCopies* copies)
      : op_(op),
        memory_(memory),
        call_(call),
        copies_(copies),
        pieces_((call.bytes + kPieceBytes - 1) / kPieceBytes),
        is_filled_(copies != nullptr && std::exchange(copies->is_filled, false)),
        sends_changes_(is_filled_ && copies->is_shared),
        coder_(op.scratch(is_filled_ ? Coder::room_for(std::min(call.bytes, kPieceBytes)) : 0)) {}

  Task<> run() {
    post_receives();
    Task<> sending = send_own_part();
    co_await sending;
    for (std::size_t piece = 0; piece < pieces_; ++piece) {
      for (Held& held : held_) {
        Task<> taking = take(held, piece);
        co_await taking;
      }
    }
    for (Held& held : held_) answer(held);
    Task<> hearing = hear_answers();
    co_await hearing;
    for (Held& held : held_) {
      Task<> mending = mend(held);
      co_await mending;
    }
    for (Awaited& passed : passed_) {
      const std::size_t bytes = co_await passed.transfer;
      require_whole(passed, bytes);
    }
    for (Transfer& transfer : sends_) co_await transfer;
    if (copies_ != nullptr) copies_->is_filled = true;
  }

 private:
  struct Awaited {
    int from;
    std::size_t piece;
    Transfer transfer;
  };
  /// A part of which this rank is the deputy.
  struct Held {
    int owner;
    std::byte* copy;  ///< null if it is not kept
    std::vector<Transfer> arriving{};
    std::vector<Awaited> again{};
  };
  struct Deputy {
    int rank;
    std::span<std::byte> answer;
    Transfer answering;
  };

  std::uint64_t hop(Hop kind, int owner, std::size_t piece = 0) const {
    const auto place =
        piece * static_cast<std::size_t>(op_.size()) + static_cast<std::size_t>(owner);
    return 3 * place + static_cast<std::uint64_t>(kind);
  }
  std::size_t length_of(std::size_t piece) const {
    return std::min(kPieceBytes, call_.bytes - piece * kPieceBytes);
  }
  std::span<const std::byte> input(std::size_t piece) const {
    return {call_.input + piece * kPieceBytes, length_of(piece)};
  }
  std::span<std::byte> output(int owner, std::size_t piece) const {
    return {call_.output + static_cast<std::size_t>(owner) * call_.bytes + piece * kPieceBytes,
            length_of(piece)};
  }
  void send(int to, std::uint64_t number, std::span<const std::byte> bytes) {
    sends_.push_back(op_.send(to, number, runtime::read_view(bytes.data(), 0, bytes.size())));
  }
  Transfer receive(int from, std::uint64_t number, std::span<std::byte> room) {
    return op_.receive(from, number, runtime::write_view(room.data(), 0, room.size()));
  }
  bool is_near(int rank) const { return memory_.hosts().together(op_.rank(), rank); }

  [[noreturn]] void refuse(int sender, const std::string& what) const {
    const int rank = op_.world(sender);
    const std::string whose = "'" + call_.key + "' of rank " + std::to_string(rank);
    throw Error(Status(Code::Protocol, whose + ": " + what, {}, rank));
  }
  void require_whole(const Awaited& awaited, std::size_t bytes) const {
    if (bytes != length_of(awaited.piece)) refuse(awaited.from, "a piece is cut off");
  }

  void post_receives() {
    for (std::size_t i = 1; i < memory_.held().size(); ++i) {
      std::byte* const copy = copies_ != nullptr ? &copies_->parts[i * call_.bytes] : nullptr;
      Held& held = held_.emplace_back(Held{memory_.held()[i], copy});
      for (std::size_t piece = 0; piece < pieces_; ++piece)
        held.arriving.push_back(
            receive(held.owner, hop(Hop::Piece, held.owner, piece), output(held.owner, piece)));
    }
    for (std::size_t piece = 0; piece < pieces_; ++piece) {
      for (int owner = 0; owner < op_.size(); ++owner) {
        const int from = memory_.route(owner).result_from;
        if (owner == op_.rank() || !is_near(from)) continue;
        passed_.push_back(
            {from, piece, receive(from, hop(Hop::Piece, owner, piece), output(owner, piece))});
      }
    }
    for (const int to : memory_.route(op_.rank()).result_to) {
      if (is_near(to)) continue;
      const auto room = op_.scratch(1 + pieces_);
      deputies_.push_back({to, room, receive(to, hop(Hop::Answer, op_.rank()), room)});
    }
  }

  Task<> send_own_part() {
    const int rank = op_.rank();
    const auto codes = op_.scratch(sends_changes_ ? call_.bytes : 0);
    for (std::size_t piece = 0, used = 0; piece < pieces_; ++piece) {
      const auto whole = input(piece);
      std::size_t coded = 0;
      auto encoding = op_.compute(whole.size(), [&] {
        std::byte* const copy = copies_ != nullptr ? &copies_->parts[piece * kPieceBytes] : nullptr;
        if (sends_changes_)
          coded = coder_.encode(whole, copy, &codes[used]);
        else if (copy != nullptr)
          std::memcpy(copy, whole.data(), whole.size());
        if (std::byte* const own = output(rank, piece).data(); own != whole.data())
          std::memcpy(own, whole.data(), whole.size());
      });
      co_await encoding;
      const std::span<const std::byte> code = codes.subspan(used, coded);
      for (const int to : memory_.route(rank).result_to)
        send(to, hop(Hop::Piece, rank, piece), code.empty() || is_near(to) ? whole : code);
      used += coded;
    }
  }

  void pass_on(int owner, std::size_t piece) {
    for (const int to : memory_.route(owner).result_to)
      send(to, hop(Hop::Piece, owner, piece), output(owner, piece));
  }

  /// Of a piece of which so many bytes have arrived. False if it must come again. Any thread.
  bool make(const Held& held, std::size_t piece, std::size_t bytes) try {
    const auto place = output(held.owner, piece);
    std::byte* const copy = held.copy != nullptr ? held.copy + piece * kPieceBytes : nullptr;
    if (bytes < place.size()) return is_filled_ && coder_.decode(place.first(bytes), copy, place);
    if (copy != nullptr) std::memcpy(copy, place.data(), bytes);
    return true;
  } catch (const Error& error) {
    if (error.code() != Code::Protocol) throw;
    refuse(held.owner, error.status().message());
  }

  Task<> take(Held& held, std::size_t piece) {
    Transfer arriving = std::move(held.arriving[piece]);
    const std::size_t bytes = co_await arriving;
    bool is_right = false;
    auto making = op_.compute(held.copy != nullptr ? length_of(piece) : 0,
                              [&] { is_right = make(held, piece, bytes); });
    co_await making;
    if (is_right) {
      pass_on(held.owner, piece);
      co_return;
    }
    const auto place = output(held.owner, piece);
    held.again.push_back(
        {held.owner, piece, receive(held.owner, hop(Hop::Again, held.owner, piece), place)});
  }

  void answer(const Held& held) {
    const auto bytes = op_.scratch(held.again.empty() ? 1 : 1 + pieces_);
    std::ranges::fill(bytes, std::byte{0});
    bytes[0] = std::byte{held.copy != nullptr};
    for (const Awaited& again : held.again) bytes[1 + again.piece] = std::byte{1};
    send(held.owner, hop(Hop::Answer, held.owner), bytes);
    if (is_filled_ && !held.again.empty())
      memory_.note_mended(call_.key, held.owner, held.again.size());
  }

  Task<> hear_answers() {
    bool is_shared = true;
    for (Deputy& deputy : deputies_) {
      const std::size_t bytes = co_await deputy.answering;
      const auto said = deputy.answer.first(bytes);
      if ((bytes != 1 && bytes != 1 + pieces_) || std::ranges::max(said) > std::byte{1})
        refuse(deputy.rank, "its answer names no pieces");
      is_shared = is_shared && said[0] == std::byte{1};
      for (std::size_t piece = 0; piece + 1 < bytes; ++piece)
        if (said[1 + piece] == std::byte{1})
          send(deputy.rank, hop(Hop::Again, op_.rank(), piece), input(piece));
    }
    if (copies_ != nullptr) copies_->is_shared = is_shared;
  }

  Task<> mend(Held& held) {
    for (Awaited& again : held.again) {
      const std::size_t bytes = co_await again.transfer;
      require_whole(again, bytes);
      auto keeping = op_.compute(bytes, [&] { make(held, again.piece, bytes); });
      co_await keeping;
      pass_on(held.owner, again.piece);
    }
  }

  Operation& op_;
  DeltaMemory& memory_;
  const Call& call_;
  DeltaCopies* const copies_;  ///< null if the key is not remembered
  const std::size_t pieces_;   ///< of each part
  const bool is_filled_, sends_changes_;
  Coder coder_;
  std::vector<Held> held_;
  std::vector<Deputy> deputies_;
  std::vector<Awaited> passed_;  ///< by the ranks of this host
  std::vector<Transfer> sends_;
};

/// Calls with the same key work on the same copies: each waits for the end of the one before.
Task<> await_turn(Operation& op, DeltaCopies& copies) {
  const auto end = std::make_shared<runtime::ExternalEvent>();
  const auto before = std::exchange(copies.last_call, end);
  op.on_end = [end](const Status& /*outcome*/) { end->happen(); };
  if (!before) co_return;
  auto ending = before->in(op);
  if (ending.await_ready()) co_return;
  co_await ending;
  auto pause = op.pause();  // not inside the end of that call
  co_await pause;
}

}  // namespace

Task<> gather_changes(Operation& op, DeltaMemory& memory, const Call& call) {
  const std::shared_ptr<DeltaCopies> copies = memory.copies_of(call.key, call.bytes);
  if (memory.hosts().count() == 1 || call.bytes == 0) {
    const std::vector<std::size_t> counts(static_cast<std::size_t>(op.size()), call.bytes);
    Task<> plain = runtime::all_gather(op, call.input, call.output, counts, DType::UInt8, true);
    co_await plain;
    co_return;
  }
  if (copies) {
    Task<> turn = await_turn(op, *copies);
    co_await turn;
  }
  Gathering gathering(op, memory, call, copies.get());
  Task<> running = gathering.run();
  co_await running;
}

}  // namespace tersum::delta
