#include "transport/control/join.hpp"

#include <functional>
#include <optional>
#include <utility>

#include <boost/asio/steady_timer.hpp>

#include "transport/control/text.hpp"

namespace tersum::transport::control {
namespace {

using boost::system::error_code;
using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

constexpr auto kVerdictGrace = 2s;  // after the deadline, for rank 0 to tell who is missing
constexpr auto kPauseAfterHangUp = 50ms;

/// From rank 0's greeting to the table.
class Enrolment : public std::enable_shared_from_this<Enrolment> {
 public:
  Enrolment(boost::asio::io_context& context, const JoinRequest& request, FoundRoot root,
            Clock::time_point deadline)
      : context_(context),
        request_(request),
        deadline_(deadline),
        root_(std::move(root)),
        timer_(context) {}

  /// Nothing if rank 0 has hung up before it accepted this rank.
  std::optional<Enrolled> run();

 private:
  std::string root() const { return request_.root_name + " at " + root_.where; }
  void say_hello();
  void on_frame(FrameType type, ByteView body);
  void on_accepted(std::chrono::nanoseconds root_clock);
  void on_end(const Status& why);
  void on_time(const error_code& error);
  void set_timer(Clock::time_point when);
  void fail(Status cause);

  boost::asio::io_context& context_;
  const JoinRequest& request_;
  const Clock::time_point deadline_;
  const FoundRoot root_;
  boost::asio::steady_timer timer_;
  Clock::time_point hello_sent_;
  std::optional<Status> failure_;
  Enrolled result_;
  bool accepted_ = false, hung_up_ = false, finished_ = false;
};

std::optional<Enrolled> Enrolment::run() {
  set_timer(deadline_ + kVerdictGrace);
  say_hello();
  while (!finished_) {
    if (context_.stopped()) context_.restart();
    context_.run_one();
  }
  timer_.cancel();
  if (failure_) {
    Link::finish({root_.link});
    throw Error(*failure_);
  }
  if (hung_up_) return std::nullopt;
  result_.link = root_.link;
  return std::move(result_);
}

void Enrolment::say_hello() {
  const Bytes key = join_key(request_.secret, request_.job);
  Hello hello;
  hello.job = request_.job;
  hello.rank = request_.rank;
  hello.size = request_.size;
  hello.nonce = random_nonce();
  hello.patience = std::chrono::ceil<std::chrono::milliseconds>(deadline_ - Clock::now());
  hello.settings = request_.settings;
  hello.member = {request_.host_id, request_.address};
  Link& link = *root_.link;
  link.set_cap(table_cap(request_.size));
  link.seal(session_key(key, root_.greeting.nonce, hello.nonce), false);
  link.read(while_alive(shared_from_this(), std::mem_fn(&Enrolment::on_frame)),
            while_alive(shared_from_this(), std::mem_fn(&Enrolment::on_end)));
  Bytes body = encode(hello, key, root_.greeting.nonce);
  hello_sent_ = Clock::now();
  link.send(FrameType::Hello, std::move(body));
}

void Enrolment::on_frame(FrameType type, ByteView body) {
  if (type == FrameType::Refused && !accepted_) {
    return fail({Code::Protocol, root() + " refused rank " + std::to_string(request_.rank) + ": " +
                                     refusal_text(decode_refusal(body), request_)});
  }
  if (type == FrameType::Verdict) return fail(decode_status(body));
  if (type == FrameType::Accepted && !accepted_) {
    return on_accepted(std::chrono::nanoseconds(decode_count(body)));
  }
  if (type == FrameType::Table && accepted_) {
    result_.members = decode_table(body, request_.size);
    root_.link->set_cap(kMemberCap);
    root_.link->pause();
    finished_ = true;
    return;
  }
  throw Error(Code::Protocol, "an unexpected control message during the join");
}

void Enrolment::on_accepted(std::chrono::nanoseconds root_clock) {
  // Rank 0 read its clock at about the middle of the round trip.
  const Clock::time_point middle = hello_sent_ + (Clock::now() - hello_sent_) / 2;
  result_.clock_offset = root_clock - std::chrono::nanoseconds(middle.time_since_epoch());
  accepted_ = true;
}

void Enrolment::on_end(const Status& why) {
  if (why.code() == Code::Protocol)
    return fail({Code::Protocol, root() + " sent " + why.message()});
  if (accepted_) {
    return fail({Code::PeerLost,
                 request_.root_name + " died (" + why.message() + ") while the job was joining",
                 {},
                 0});
  }
  hung_up_ = true;
  set_timer(Clock::now() + kPauseAfterHangUp);
}

void Enrolment::set_timer(Clock::time_point when) {
  timer_.expires_at(when);
  timer_.async_wait(while_alive(shared_from_this(), std::mem_fn(&Enrolment::on_time)));
}

void Enrolment::on_time(const error_code& error) {
  if (error || finished_) return;
  finished_ = true;
  if (hung_up_) return;
  failure_ = {Code::Timeout,
              root() + (accepted_ ? " accepted rank " : " greeted rank ") +
                  std::to_string(request_.rank) + " but has not completed the join within " +
                  duration_text(request_.join_timeout) + ": it hangs",
              {},
              0};
}

void Enrolment::fail(Status cause) {
  if (finished_) return;
  failure_ = std::move(cause);
  finished_ = true;
}

}  // namespace

Enrolled enrol(boost::asio::io_context& context, const JoinRequest& request) {
  const auto deadline = Clock::now() + request.join_timeout;
  while (true) {
    const auto enrolment = std::make_shared<Enrolment>(
        context, request, find_root(context, request, deadline), deadline);
    if (auto enrolled = enrolment->run()) return std::move(*enrolled);
  }
}

}  // namespace tersum::transport::control
