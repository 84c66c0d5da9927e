#include "src/fetch/mailbox.hpp"

#include <algorithm>
#include <span>

namespace tersum::fetch {

Mailbox::Mailbox(runtime::Engine& engine, const Group& group)
    : Group(group.id(), group.rank(), group.members()),
      answers(members().size()),
      heard(members().size()),
      gone(members().size()),
      engine_(engine) {}

LetterWriter Mailbox::message(Kind kind, std::uint64_t number) {
  LetterWriter letter;
  letter.number(static_cast<std::uint64_t>(kind));
  letter.number(number);
  return letter;
}

void Mailbox::post(int member, LetterWriter letter) {
  engine_.submit(
      runtime::make_command([self = shared_from_this(), member, text = letter.take()]() mutable {
        if (self->failure().is_ok()) self->engine_.send_letter(*self, member, std::move(text));
      }));
}

LetterWriter Mailbox::report() const {
  const Answer& own = answers[static_cast<std::size_t>(rank())];
  LetterWriter letter = message(own.kind, request);
  if (own.kind == Kind::Ready) letter.number(own.bytes.size());
  if (own.kind == Kind::Refused) letter.raw(own.reason);
  return letter;
}

void Mailbox::on_letter(int member, std::string text) {
  const auto sender = static_cast<std::size_t>(member);
  const std::lock_guard lock(mutex);
  heard[sender] = Clock::now();
  try {
    LetterReader letter(text);
    const auto kind = static_cast<Kind>(letter.below(static_cast<int>(Kind::Closed) + 1));
    const std::uint64_t number = letter.number();
    if (kind == Kind::Closed) {
      gone[sender] = "it has ended";
    } else if (member == 0) {
      read_request(kind, number, letter);
    } else if (kind == Kind::Leaving) {
      // A call of this rank waits for one that will never make it: so the program cannot save.
      if (engine_.activity().late.contains(world(member))) post(member, message(Kind::Closed, 0));
    } else if (number == request && is_wanted) {
      read_answer(member, kind, letter);
    }
  } catch (const std::exception& error) {
    gone[sender] = error.what();
  }
  changed.notify_all();
}

void Mailbox::read_request(Kind kind, std::uint64_t number, LetterReader& letter) {
  Answer& own = answers[static_cast<std::size_t>(rank())];
  if (kind == Kind::Ask && number > request) {
    request = number;
    is_wanted = true;
    question = letter.rest();
    own = {};
  }
  if (number != request) return;
  if (kind == Kind::Ask) {
    // A stream that waits for rank 0 can hold up the hardware queue in which the read lies.
    constexpr std::chrono::seconds kLongestRead{5};
    if (own.kind == Kind::Busy && read_began.load() < Clock::now() - kLongestRead) {
      own = {.kind = Kind::Refused, .reason = "its GPU runs no copy while it waits for rank 0"};
      is_wanted = false;
    }
    post(0, report());
  } else if (kind == Kind::Pull) {
    const std::size_t offset = letter.below(own.bytes.size());
    const std::size_t bytes = letter.below(std::min(own.bytes.size() - offset, kLargestPiece) + 1);
    LetterWriter piece = message(Kind::Piece, request);
    piece.number(offset);
    piece.raw({reinterpret_cast<const char*>(&own.bytes[offset]), bytes});
    post(0, std::move(piece));
  } else if (kind == Kind::Done) {
    is_wanted = false;
    question.reset();
    own = {};
  }
}

void Mailbox::read_answer(int member, Kind kind, LetterReader& letter) {
  Answer& answer = answers[static_cast<std::size_t>(member)];
  if (kind == Kind::Piece) {
    const bool is_next = letter.number() == answer.bytes.size();
    const auto piece = std::as_bytes(std::span(letter.rest()));
    if (!is_next || piece.size() > answer.size - answer.bytes.size()) LetterReader::refuse();
    answer.bytes.insert(answer.bytes.end(), piece.begin(), piece.end());
  } else if (answer.kind == Kind::Busy && kind == Kind::Ready) {
    answer = {.kind = kind, .size = letter.number()};
  } else if (answer.kind == Kind::Busy && kind == Kind::Refused) {
    answer = {.kind = kind, .reason = std::string(letter.rest())};
  }
}

void Mailbox::on_member_left(int member) {
  const std::lock_guard lock(mutex);
  gone[static_cast<std::size_t>(member)] = "it has left the job";
  changed.notify_all();
}

void Mailbox::on_operation_failed(const transport::Key& /*key*/, const Status& status) {
  const std::lock_guard lock(mutex);
  for (std::string& reason : gone)
    if (reason.empty()) reason = status.to_string();
  changed.notify_all();
}

}  // namespace tersum::fetch
