#include "src/delta/answers.hpp"

#include <algorithm>
#include <array>
#include <utility>
#include <vector>

namespace tersum::delta {

using runtime::Task;
using runtime::Transfer;

Task<std::optional<std::size_t>> Answers::end_of(Transfer transfer) const {
  try {
    co_return co_await transfer;
  } catch (const Error& error) {
    if (error.code() != Code::PeerLost || !context_.op.failure().is_ok()) throw;
  }
  co_return std::nullopt;
}

Task<> Answers::hear() {
  const std::vector<int>& deputies = context_.memory.deputies();
  if (deputies.empty()) co_return;
  const Rounds rounds = context_.rounds;
  const std::size_t longest = 1 + rounds.pieces_in_round;
  const std::span<std::byte> room = context_.op.scratch(deputies.size() * longest);
  for (std::size_t number = 0; number < rounds.count(); ++number) {
    const Round round = rounds[number];
    std::vector<Transfer> answers;
    answers.reserve(deputies.size());
    for (std::size_t i = 0; i < deputies.size(); ++i)
      answers.push_back(receive(deputies[i], hop(Hop::Answer, context_.op.rank(), round.first),
                                room.subspan(i * longest, longest)));
    for (std::size_t i = 0; i < deputies.size(); ++i) {
      Task<std::optional<std::size_t>> hearing = end_of(std::move(answers[i]));
      const std::optional<std::size_t> bytes = co_await hearing;
      if (!bytes) {
        all_keep_copies_ = false;
        continue;
      }
      const auto said = room.subspan(i * longest, *bytes);
      const bool asks = said.size() == 1 + round.size() && context_.sends_changes;
      if ((said.size() != 1 && !asks) || std::ranges::max(said) > std::byte{1})
        refuse(deputies[i], "its answer names no pieces");
      all_keep_copies_ = all_keep_copies_ && said[0] == std::byte{1};
      if (!asks) continue;
      Task<> sending = send_again(deputies[i], round, said.subspan(1));
      co_await sending;
    }
  }
}

/// The deputy has posted its receives before it has asked, so this waits for nothing but the link.
Task<> Answers::send_again(int deputy, const Round& round, std::span<const std::byte> is_wrong) {
  runtime::Operation& op = context_.op;
  context_.copies->is_suspect = true;
  std::vector<std::pair<std::span<std::byte>, Transfer>> sends;
  for (std::size_t piece = round.first; piece < round.end; ++piece) {
    if (is_wrong[piece - round.first] == std::byte{0}) continue;
    const std::span<std::byte> whole = op.scratch(context_.call.length_of(piece));
    const std::byte* const kept =
        context_.copies->part(0) + piece * compressors::changes::kPieceBytes;
    Task<> reading = context_.memory.site().read_copy(op, kept, whole);
    co_await reading;
    sends.emplace_back(whole, send(deputy, hop(Hop::Again, op.rank(), piece), whole));
    sends.back().second.leave_uncounted();  // the deputy counts it, whose Work waits for it
  }
  for (auto& sent : sends) {
    Task<std::optional<std::size_t>> leaving = end_of(std::move(sent.second));
    co_await leaving;
    op.give_back(sent.first);
  }
}

Task<> Answers::confirm(int owner, const Round& round) {
  static constexpr std::array kKeepsCopy{std::byte{0}, std::byte{1}};
  const auto said = std::span(kKeepsCopy).subspan(context_.copies != nullptr ? 1 : 0, 1);
  confirmations_.push_back(send(owner, hop(Hop::Answer, owner, round.first), said));
  confirmations_.back().leave_uncounted();
  context_.op.count_sent(owner, said.size());
  while (!confirmations_.empty() && confirmations_.front().await_ready()) {
    Task<> ending = end_oldest_confirmation();
    co_await ending;
  }
}

Task<> Answers::flush() {
  while (!confirmations_.empty()) {
    Task<> ending = end_oldest_confirmation();
    co_await ending;
  }
}

Task<> Answers::end_oldest_confirmation() {
  Task<std::optional<std::size_t>> leaving = end_of(std::move(confirmations_.front()));
  confirmations_.pop_front();
  co_await leaving;
}

}  // namespace tersum::delta
