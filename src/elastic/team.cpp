#include "src/elastic/team.hpp"

#include <algorithm>
#include <utility>

#include "src/base/process.hpp"
#include "src/elastic/crew.hpp"

namespace tersum::elastic {
namespace {

constexpr std::size_t kTextBytes = 128;

Status loss_of_team(const Status& cause) {
  return {Code::PeerLost,
          "this member leaves the elastic job whole, as one of its ranks has failed: " +
              cause.message()};
}

template <class Function>
auto or_lose_team(const Function& function) try {
  return function();
} catch (const Error& error) {
  throw ProgramFailure{std::make_exception_ptr(Error(loss_of_team(error.status())))};
}

}  // namespace

Team::Team(Communicator ranks, const Config& config) {
  if (!ranks.valid() || ranks.size() == 1) return;
  Config own = config;
  own.rank = ranks.rank();
  own.size = ranks.size();
  own.local_rank = own.local_size = -1;
  // Its ranks wait for each other as long as one of them may wait for the other members.
  own.timeout = 4 * config.timeout + config.join_timeout;
  own.stall_warning = {};
  own.status_port = 0;
  for (std::string* text :
       {&own.root, &own.trace, &own.metrics, &own.emulate, &own.ticket, &own.advertise_address})
    text->clear();
  std::string ticket = own.rank == 0 ? make_ticket(own) : std::string();
  ticket.resize(kTextBytes);
  ranks.broadcast(ticket.data(), kTextBytes, DType::UInt8, 0).wait();
  own.ticket = ticket.substr(0, ticket.find('\0'));
  communicator_ = Communicator(Communicator::connect(own).state());
  rank_ = static_cast<std::size_t>(own.rank);
  size_ = static_cast<std::size_t>(own.size);
  ballots_.resize(size_);
}

// ---- votes ----

void Team::open_vote() {
  is_voting_ = true;
  if (size_ == 1) return;
  works_.assign(size_, {});
  or_lose_team([this] {
    for (std::size_t r = 0; r < size_; ++r) {
      if (r != rank_)
        works_[r] = communicator_.receive(&ballots_[r], 1, DType::UInt8, static_cast<int>(r));
    }
  });
}

bool Team::objects() const {
  if (size_ == 1) return false;
  for (std::size_t r = 0; r < size_ && is_voting_; ++r) {
    if (r != rank_ && works_[r].done() && ballots_[r] != Ballot::Yes) return true;
  }
  return !communicator_.status().is_ok();
}

void Team::cast(Ballot ballot) {
  ballots_[rank_] = ballot;
  std::vector<Message> messages;
  for (std::size_t r = 0; r < size_; ++r) {
    if (r != rank_)
      messages.push_back({&ballots_[rank_], 1, DType::UInt8, static_cast<int>(r), true});
  }
  works_[rank_] = communicator_.send_receive(messages);
}

void Team::await_ballots() {
  for (const Work& work : works_) work.wait();
  works_.clear();
}

bool Team::vote(bool yes) {
  is_voting_ = false;
  if (size_ == 1) return yes;
  return or_lose_team([&] {
    cast(yes ? Ballot::Yes : Ballot::No);
    await_ballots();
    if (std::ranges::count(ballots_, Ballot::Leaves) > 0)
      throw Error(Code::Mismatch, "it has left alone. All ranks of a member must leave together");
    return std::ranges::count(ballots_, Ballot::No) == 0;
  });
}

void Team::agree() {
  if (!vote(true)) throw Error(Code::Aborted, "another rank of this member has given the epoch up");
  open_vote();
}

bool Team::all(bool yes) {
  open_vote();
  return vote(yes);
}

bool Team::meet_to_leave(std::chrono::milliseconds patience) try {
  if (size_ == 1) return true;
  open_vote();
  is_voting_ = false;
  cast(Ballot::Leaves);
  if (!std::ranges::all_of(works_, [&](const Work& work) { return work.wait(patience); }))
    return false;
  works_.clear();
  return std::ranges::count(ballots_, Ballot::Leaves) == std::ssize(ballots_);
} catch (const Error&) {
  return false;
} catch (const ProgramFailure&) {
  return false;
}

// ---- texts ----

std::string Team::broadcast(std::string text) {
  if (size_ == 1) return text;
  or_lose_team([&] {
    std::uint64_t length = text.size();
    communicator_.broadcast(&length, 1, DType::UInt64, 0).wait();
    text.resize(length);
    communicator_.broadcast(text.data(), length, DType::UInt8, 0).wait();
  });
  return text;
}

std::vector<std::string> Team::gather(std::string text) {
  if (size_ == 1) return {text};
  text.resize(kTextBytes);
  std::vector<char> all(size_ * kTextBytes);
  or_lose_team(
      [&] { communicator_.all_gather(text.data(), all.data(), kTextBytes, DType::UInt8).wait(); });
  std::vector<std::string> texts(size_);
  for (std::size_t r = 0; r < size_; ++r) texts[r] = &all[r * kTextBytes];
  return texts;
}

// ---- ends ----

void Team::watch(std::function<void(const Status&)> on_loss) {
  if (size_ == 1) return;
  watcher_ = std::jthread([this, on_loss = std::move(on_loss)](const std::stop_token& stop) {
    try {
      while (!stop.stop_requested()) {
        process::hold_if_it_exits();
        if (const Status status = communicator_.status(); !status.is_ok())
          return on_loss(loss_of_team(status));
        std::this_thread::sleep_for(2 * kLookInterval);
      }
    } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the process exits
    }
  });
}

void Team::abort(const std::string& reason) noexcept try {
  if (size_ > 1) communicator_.abort(reason);
} catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the process exits
}

void Team::close() noexcept {
  watcher_ = {};
  is_voting_ = false;
  std::erase_if(works_, [](const Work& work) { return !work.valid(); });
  if (works_.empty()) return;
  abort("it has left the elastic job");
  outwait(std::exchange(works_, {}));
}

}  // namespace tersum::elastic
