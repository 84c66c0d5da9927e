#include "transport/control/join.hpp"

#include <algorithm>
#include <map>
#include <optional>
#include <thread>
#include <utility>

#include <boost/asio/steady_timer.hpp>

#include "transport/base/network_interfaces.hpp"
#include "transport/control/door.hpp"
#include "transport/control/text.hpp"

namespace tersum::transport::control {
namespace {

using boost::system::error_code;
using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

constexpr auto kSweepInterval = 50ms;
constexpr auto kPortInterval = 50ms;  // between tries for a port that another job has
constexpr auto kTellLatecomers = 2s;  // how long a failed join waits to tell those not yet in
constexpr auto kFlush = 1s;           // of what ends a join

class Admission : public std::enable_shared_from_this<Admission> {
 public:
  Admission(boost::asio::io_context& context, const JoinRequest& request)
      : context_(context),
        request_(request),
        started_(Clock::now()),
        deadline_(started_ + request.join_timeout),
        sweep_timer_(context),
        links_(static_cast<std::size_t>(request.size)),
        members_(links_.size()) {
    members_[0] = {request.host_id, request.address};
  }

  Admitted run();

 private:
  using GuestPtr = Door::GuestPtr;

  /// A handler for as long as the join goes on.
  template <class Action>
  auto while_running(Action action) {
    return while_alive(shared_from_this(), [action](Admission& self, auto&&... news) {
      if (!self.finished_) action(self, std::forward<decltype(news)>(news)...);
    });
  }
  void open_door();
  void on_hello(const GuestPtr& guest, Hello hello);
  void on_end(const GuestPtr& guest, const Status& why);
  void on_refusal(int rank, Refusal refusal);
  void admit(const GuestPtr& guest, Hello hello);
  void complete();
  void fail(const Status& cause);
  void sweep();
  void expire();
  int missing_count() const;
  std::vector<int> missing() const;
  std::string absent(const std::string& when) const;
  Status timeout() const;
  void hand_out_table();

  boost::asio::io_context& context_;
  const JoinRequest& request_;
  Clock::time_point started_;
  Clock::time_point deadline_;  // the earliest of all ranks'
  std::shared_ptr<Door> door_;
  boost::asio::steady_timer sweep_timer_;
  std::vector<std::shared_ptr<Link>> links_;
  std::vector<Member> members_;
  std::optional<Status> failure_;
  Clock::time_point told_until_{};
  std::vector<bool> told_ = std::vector<bool>(links_.size());
  std::map<int, Refusal> refused_;  // by the rank that they have claimed
  std::string other_job_;           // that had the port before
  std::chrono::milliseconds warn_after_ = 10s;
  bool finished_ = false;
};

Admitted Admission::run() {
  door_ = std::make_shared<Door>(
      context_, request_,
      Door::Owner{while_running([](Admission& self, const GuestPtr& guest, Hello hello) {
                    self.on_hello(guest, std::move(hello));
                  }),
                  while_running([](Admission& self, const GuestPtr& guest, const Status& why) {
                    self.on_end(guest, why);
                  }),
                  while_running([](Admission& self, int rank, Refusal refusal) {
                    self.on_refusal(rank, refusal);
                  })});
  open_door();
  sweep();
  while (!finished_) {
    if (context_.stopped()) context_.restart();
    context_.run_one();
  }
  door_->close();
  sweep_timer_.cancel();
  for (const auto& guest : door_->guests()) {
    if (guest->rank < 0 && !failure_) guest->link->close();
  }
  if (failure_) {
    std::vector<std::shared_ptr<Link>> links;
    for (const auto& guest : door_->guests()) links.push_back(guest->link);
    Link::finish(links, kFlush);
    throw Error(*failure_);
  }
  hand_out_table();
  return {std::move(links_), std::move(members_)};
}

/// A job frees its port as soon as its ranks have joined, so two jobs can use it in turn.
void Admission::open_door() {
  for (bool may_be_a_job = true;; std::this_thread::sleep_for(kPortInterval)) {
    try {
      return door_->open();
    } catch (const Error&) {
      if (!door_->is_taken() || !may_be_a_job) throw;
    }
    // Without a greeting there is one more try, since the job may have left just now.
    const std::optional<Greeting> other = greeting_at_root(context_, request_);
    may_be_a_job = other && other->run != request_.run && !other->run_name.empty();
    if (!other || !may_be_a_job) continue;
    const bool is_news = std::exchange(other_job_, other_job_text(*other)).empty();
    const std::string taken = root_text(request_) + " is taken by " + other_job_;
    if (Clock::now() >= deadline_) {
      throw Error(Code::Timeout, taken + ", and has not become free within " +
                                     duration_text(request_.join_timeout) + ". " +
                                     shared_address_advice(request_));
    }
    if (is_news && request_.warn) request_.warn(taken + "; rank 0 waits until that job has joined");
  }
}

void Admission::on_hello(const GuestPtr& guest, Hello hello) {
  const std::chrono::nanoseconds clock = Clock::now().time_since_epoch();
  if (hello.size != request_.size) {  // then nobody can be right
    fail({Code::Mismatch,
          "TERSUM_SIZE differs: rank 0 has " + std::to_string(request_.size) + ", rank " +
              std::to_string(hello.rank) + " has " + std::to_string(hello.size),
          {},
          hello.rank});
    if (hello.rank > 0 && hello.rank < request_.size)
      told_[static_cast<std::size_t>(hello.rank)] = true;
    return door_->turn_away(guest, *failure_);
  }
  if (hello.rank < 1 || hello.rank >= request_.size) {
    return door_->turn_away(
        guest,
        {Code::Protocol, "rank " + std::to_string(hello.rank) + " is out of range (1 to " +
                             std::to_string(request_.size - 1) + " may join): check TERSUM_RANK"});
  }
  if (links_[static_cast<std::size_t>(hello.rank)]) {
    return door_->turn_away(guest,
                            {Code::Protocol, "rank " + std::to_string(hello.rank) +
                                                 " has joined already: two processes have the "
                                                 "same rank, check TERSUM_RANK"});
  }
  const std::string difference = settings_difference(request_.settings, hello.settings, hello.rank);
  if (!difference.empty()) fail({Code::Mismatch, difference, {}, hello.rank});
  if (failure_) {
    told_[static_cast<std::size_t>(hello.rank)] = true;
    door_->turn_away(guest, *failure_);
    return;
  }
  guest->link->send(FrameType::Accepted, encode_count(static_cast<std::uint64_t>(clock.count())));
  admit(guest, std::move(hello));
}

void Admission::admit(const GuestPtr& guest, Hello hello) {
  const auto rank = static_cast<std::size_t>(hello.rank);
  guest->rank = hello.rank;
  links_[rank] = guest->link;
  members_[rank] = std::move(hello.member);
  deadline_ = std::min(deadline_, Clock::now() + hello.patience);
  if (missing_count() == 0) complete();
}

void Admission::on_end(const GuestPtr& guest, const Status& why) {
  if (guest->rank >= 0 && !failure_) {
    fail({why.code(),
          "rank " + std::to_string(guest->rank) + " died (" + why.message() +
              ") while the job was joining",
          {},
          guest->rank});
  }
}

/// It may be a stranger, who must not end the join.
void Admission::on_refusal(int rank, Refusal refusal) {
  if (rank < 1 || rank >= request_.size || links_[static_cast<std::size_t>(rank)]) return;
  if (refused_.emplace(rank, refusal).second && request_.warn)
    request_.warn("rank " + std::to_string(rank) + " was refused: " +
                  refusal_text(refusal, request_));
}

void Admission::complete() {
  finished_ = true;
  for (const auto& link : links_) {
    if (link) link->pause();
  }
}

void Admission::fail(const Status& cause) {
  if (failure_ || finished_) return;
  failure_ = cause;
  told_until_ = Clock::now() + (cause.code() == Code::Timeout ? 0s : kTellLatecomers);
  for (const auto& guest : door_->guests()) {
    if (guest->rank < 0) continue;
    told_[static_cast<std::size_t>(guest->rank)] = true;
    door_->turn_away(guest, cause);
  }
}

void Admission::sweep() {
  expire();
  if (finished_) return;
  sweep_timer_.expires_after(kSweepInterval);
  sweep_timer_.async_wait(while_running([](Admission& self, const error_code&) { self.sweep(); }));
}

void Admission::expire() {
  if (!failure_ && request_.warn && Clock::now() - started_ >= warn_after_) {
    request_.warn(absent("after " + duration_text(warn_after_)) + "; rank 0 keeps waiting");
    warn_after_ *= 4;
  }
  if (!failure_ && Clock::now() >= deadline_) fail(timeout());
  const bool all_told = std::ranges::count(told_, true) == std::ssize(told_) - 1;
  // At once after a Timeout: who has been told may come again, and meets the next join then.
  if (failure_ && (all_told || Clock::now() >= told_until_)) finished_ = true;
}

int Admission::missing_count() const {
  return static_cast<int>(std::ranges::count(links_, nullptr)) - 1;  // rank 0 has no link
}

std::vector<int> Admission::missing() const {
  std::vector<int> ranks;
  for (int rank = 1; rank < request_.size; ++rank) {
    if (!links_[static_cast<std::size_t>(rank)]) ranks.push_back(rank);
  }
  return ranks;
}

std::string Admission::absent(const std::string& when) const {
  const std::vector<int> ranks = missing();
  std::string message = name_ranks(ranks, request_.size) + (ranks.size() == 1 ? " has" : " have") +
                        " not joined " + when + " at " +
                        endpoint_text(request_.root_host, door_->port());
  if (!door_->accept_error().empty()) {
    return message + " (accepting connections failed: " + door_->accept_error() +
           "; raise the limit of open files with ulimit -n)";
  }
  const auto refused = std::ranges::find_if(ranks, [&](int r) { return refused_.contains(r); });
  if (refused == ranks.end() && !other_job_.empty())
    return message + ", which " + other_job_ + " had first. " + shared_address_advice(request_);
  if (refused == ranks.end())
    return message + " (if a firewall blocks that port, open it, or set TERSUM_PORT_RANGE)";
  return message + " (rank " + std::to_string(*refused) +
         " was refused: " + refusal_text(refused_.at(*refused), request_) + ")";
}

Status Admission::timeout() const {
  auto waited = std::chrono::round<std::chrono::milliseconds>(deadline_ - started_);
  if (waited > 2s) waited = std::chrono::round<std::chrono::seconds>(waited);
  const std::vector<int> ranks = missing();
  return {Code::Timeout,
          absent("within " + duration_text(waited)),
          {},
          ranks.size() == 1 ? ranks.front() : -1};
}

void Admission::hand_out_table() {
  const auto table = std::make_shared<const Bytes>(encode(members_));
  for (const auto& link : links_) {
    if (link) link->send(FrameType::Table, table);
  }
  // A rank that does not take its table in time is left to the heartbeats.
  const auto flushed = [&] {
    return std::ranges::all_of(links_, [](const auto& link) { return !link || link->flushed(); });
  };
  while (!flushed() && Clock::now() < deadline_) {
    if (context_.stopped()) context_.restart();
    context_.run_one_for(10ms);
  }
}

}  // namespace

Admitted admit_all(boost::asio::io_context& context, const JoinRequest& request) {
  return std::make_shared<Admission>(context, request)->run();
}

}  // namespace tersum::transport::control
