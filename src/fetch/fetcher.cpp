#include "src/fetch/fetcher.hpp"

#include <pthread.h>

#include <algorithm>
#include <thread>
#include <utility>
#include <vector>

#include "src/exchange/momentum/arrays.hpp"

namespace tersum::fetch {
namespace {

using namespace std::chrono_literals;
using Kind = Mailbox::Kind;

constexpr auto kRepeat = 200ms;         // of Ask and Leaving
constexpr auto kLongLinger = 10'000ms;  // a shorter one follows a signal, and is never extended
constexpr int kSlowdown = 8;            // a piece may take so many times as long as the one before
constexpr std::size_t kPiecesInFlight = 4;

struct OpenFetchers {
  std::mutex mutex;
  std::vector<std::weak_ptr<Fetcher>> all;
};

/// Never destroyed: a handler at exit may still ask.
OpenFetchers& open_fetchers() {
  static auto* const instance = new OpenFetchers;
  return *instance;
}

Mailbox::Answer answer_of(const Fetcher::Reader& reader, std::string_view question,
                          const std::function<bool()>& is_wanted) {
  try {
    return {.kind = Kind::Ready, .bytes = reader(question, is_wanted)};
  } catch (const Error& error) {
    return {.kind = Kind::Refused, .reason = error.status().message()};
  } catch (const std::exception& error) {
    return {.kind = Kind::Refused, .reason = error.what()};
  }
}

[[noreturn]] void give_up(Code code, int rank, const std::string& what) {
  throw Error(code, "rank " + std::to_string(rank) + " " + what);
}

}  // namespace

Fetcher::Fetcher(std::shared_ptr<CommunicatorState> communicator, std::shared_ptr<Mailbox> mailbox)
    : mailbox_(std::move(mailbox)), communicator_(std::move(communicator)) {}

std::shared_ptr<Fetcher> Fetcher::open(const Communicator& communicator, Reader reader) {
  const auto& session = communicator.state()->session;
  const auto& parent = communicator.state()->group;
  session->require_usable();
  runtime::Engine::require_may_block("a new fetcher");
  const auto group = runtime::split_group(*session, parent, 0, 0);
  auto mailbox = std::make_shared<Mailbox>(session->engine(), *group);
  mailbox->inherit_timeout(parent);
  auto members = std::make_shared<CommunicatorState>(session, mailbox);
  Communicator(communicator).barrier().wait();  // an engine drops messages of unknown groups
  const std::shared_ptr<Fetcher> fetcher(new Fetcher(std::move(members), std::move(mailbox)));
  if (fetcher->rank() != 0) std::thread(&Fetcher::serve, fetcher, std::move(reader)).detach();
  OpenFetchers& known = open_fetchers();
  const std::lock_guard lock(known.mutex);
  std::erase_if(known.all, [](const auto& one) { return one.expired(); });
  known.all.push_back(fetcher);
  return fetcher;
}

/// False in a forked child, where a thread that does not exist may hold the lock.
bool Fetcher::is_usable() const noexcept {
  return generation_ == process::generation() && !process::exits();
}

void Fetcher::post(int member, LetterWriter letter) {
  if (communicator_ && mailbox_->gone[static_cast<std::size_t>(member)].empty())
    mailbox_->post(member, std::move(letter));
}

// ---- rank 0 ----

void Fetcher::ask(std::string question, const Deadlines& deadlines) {
  if (rank() != 0) throw Error(Code::InvalidState, "only rank 0 fetches");
  if (!is_usable()) throw Error(Code::InvalidState, "this process is no rank of the job any more");
  const Lock lock(mailbox_->mutex);
  if (!communicator_) throw Error(Code::InvalidState, "the fetcher is closed");
  question_ = std::move(question);
  deadlines_ = deadlines;
  limit_ = deadlines.total > 0ms ? Clock::now() + deadlines.total : Clock::time_point::max();
  ++mailbox_->request;
  mailbox_->is_wanted = true;
  std::ranges::fill(mailbox_->answers, Mailbox::Answer());
  for (int member = 1; member < size(); ++member) post_question(member);
}

void Fetcher::post_question(int member) {
  LetterWriter letter = Mailbox::message(Kind::Ask, mailbox_->request);
  letter.raw(question_);
  post(member, std::move(letter));
}

Bytes Fetcher::receive(int rank) {
  if (!is_usable()) throw Error(Code::InvalidState, "this process is no rank of the job any more");
  Lock lock(mailbox_->mutex);
  const auto from = static_cast<std::size_t>(rank);
  if (this->rank() != 0 || !communicator_ || !mailbox_->is_wanted || rank < 1 || rank >= size() ||
      mailbox_->answers[from].kind == Kind::Done)
    throw Error(Code::InvalidState, "no answer of rank " + std::to_string(rank) + " is due");
  const LetterWriter done = Mailbox::message(Kind::Done, mailbox_->request);
  try {
    await_answer(lock, rank);
    pull(lock, rank);
  } catch (...) {
    mailbox_->is_wanted = false;
    mailbox_->answers[from] = {};
    for (int member = 1; member < size(); ++member) post(member, done);
    throw;
  }
  post(rank, done);
  return std::exchange(mailbox_->answers[from], {.kind = Kind::Done}).bytes;
}

/// Waits for news, but not long. Throws if `rank` is gone, or if `deadline` has passed.
void Fetcher::wait_for(Lock& lock, int rank, Clock::time_point deadline) {
  const auto now = Clock::now();
  if (const std::string& gone = mailbox_->gone[static_cast<std::size_t>(rank)]; !gone.empty())
    give_up(Code::PeerLost, rank, "cannot answer: " + gone);
  if (now >= limit_) give_up(Code::Timeout, rank, "has not answered in time");
  if (now >= deadline) give_up(Code::Timeout, rank, "does not answer");
  mailbox_->changed.wait_until(lock, std::min({limit_, deadline, now + kRepeat}));
}

void Fetcher::await_answer(Lock& lock, int rank) {
  const auto from = static_cast<std::size_t>(rank);
  const auto begin = Clock::now();
  // The other ranks may wait for this one in a call, which a stuck reader must not outlast.
  const auto end = begin + communicator_->session->timeout_of(*mailbox_) / 2;
  const Mailbox::Answer& answer = mailbox_->answers[from];
  for (auto asked = begin; answer.kind == Kind::Busy;) {
    if (Clock::now() - asked >= kRepeat) {  // its engine replies while its reader works
      asked = Clock::now();
      post_question(rank);
    }
    wait_for(lock, rank,
             std::min(end, std::max(begin, mailbox_->heard[from]) + deadlines_.silence));
  }
  if (answer.kind == Kind::Refused)
    give_up(Code::InvalidState, rank, "cannot answer: " + answer.reason);
}

/// The pieces grow. So the first arrive soon over any link, and the later ones fill it.
void Fetcher::pull(Lock& lock, int rank) {
  Mailbox::Answer& answer = mailbox_->answers[static_cast<std::size_t>(rank)];
  answer.bytes.reserve(answer.size);
  Clock::duration last{0};
  for (std::size_t asked = 0; answer.bytes.size() < answer.size;) {
    const std::size_t arrived = answer.bytes.size();
    const std::size_t piece = std::clamp(arrived / kPiecesInFlight, kSmallestPiece, kLargestPiece);
    while (asked < answer.size &&
           asked - arrived < std::min(arrived + 1, kPiecesInFlight * piece)) {
      const std::size_t bytes = std::min(piece, answer.size - asked);
      LetterWriter letter = Mailbox::message(Kind::Pull, mailbox_->request);
      letter.number(std::exchange(asked, asked + bytes));
      letter.number(bytes);
      post(rank, std::move(letter));
    }
    const auto begin = Clock::now();
    while (answer.bytes.size() == arrived)
      wait_for(lock, rank, begin + deadlines_.silence + kSlowdown * last);
    last = std::max(last, Clock::now() - begin);
  }
}

// ---- the other ranks ----

void Fetcher::serve(Reader reader) noexcept {
  Mailbox& box = *mailbox_;
  ::pthread_setname_np(::pthread_self(), "tersum-fetch");
  runtime::report_device_reads_to(&box.read_began);
  const auto is_over = [&] { return stops_ || !box.gone[0].empty(); };
  Lock lock(box.mutex);
  while (true) {
    box.changed.wait(lock, [&] { return is_over() || box.question; });
    if (is_over()) break;
    const std::string question = *std::exchange(box.question, std::nullopt);
    const auto is_current = [&, request = box.request] {
      return !is_over() && box.is_wanted && box.request == request;
    };
    lock.unlock();
    Mailbox::Answer answer = answer_of(reader, question, [&] {
      const Lock again(box.mutex);
      return is_current();
    });
    lock.lock();
    if (!is_current()) continue;
    box.answers[static_cast<std::size_t>(rank())] = std::move(answer);
    post(0, box.report());
  }
  post(0, Mailbox::message(Kind::Closed, 0));
  auto communicator = std::exchange(communicator_, nullptr);
  lock.unlock();
  if (process::exits()) {  // what the reader holds may need libraries that have ended
    process::keep(std::make_shared<Reader>(std::move(reader)));
    process::keep(std::move(communicator));
  }
  reader = nullptr;
  communicator.reset();
  lock.lock();
  has_ended_ = true;
  box.changed.notify_all();
}

// ---- the end ----

bool Fetcher::has_ended() const {
  if (rank() == 0 || !is_usable()) return true;
  const Lock lock(mailbox_->mutex);
  return has_ended_;
}

void Fetcher::retire() noexcept {
  if (rank() != 0 || !is_usable()) return;
  std::shared_ptr<CommunicatorState> communicator;  // it goes after the lock
  const Lock lock(mailbox_->mutex);
  for (int member = 1; member < size(); ++member) post(member, Mailbox::message(Kind::Closed, 0));
  communicator.swap(communicator_);
}

void Fetcher::close(std::chrono::milliseconds linger) noexcept {
  retire();
  close_from(Clock::now(), linger);
}

void Fetcher::close_from(Clock::time_point begin, std::chrono::milliseconds linger) noexcept {
  if (rank() == 0 || !is_usable()) return;
  Lock lock(mailbox_->mutex);
  const auto deadline = [&] {
    return (linger >= kLongLinger ? std::max(begin, mailbox_->heard[0]) : begin) + linger;
  };
  const auto has_ended = [&] { return has_ended_; };
  while (!has_ended_ && Clock::now() < deadline()) {
    post(0, Mailbox::message(Kind::Leaving, 0));
    mailbox_->changed.wait_until(lock, std::min(deadline(), Clock::now() + kRepeat), has_ended);
  }
  stops_ = true;
  mailbox_->changed.notify_all();
  mailbox_->changed.wait(lock, has_ended);
}

void Fetcher::close_all(std::chrono::milliseconds linger) noexcept {
  OpenFetchers& known = open_fetchers();
  Lock lock(known.mutex);
  const auto all = std::exchange(known.all, {});
  lock.unlock();
  // This rank may be rank 0 for some, and the others wait for that.
  for (const auto& one : all)
    if (const auto fetcher = one.lock()) fetcher->retire();
  const auto begin = Clock::now();
  for (const auto& one : all)
    if (const auto fetcher = one.lock()) fetcher->close_from(begin, linger);
}

}  // namespace tersum::fetch
