#include "src/elastic/membership/mesh.hpp"

#include <sys/socket.h>

#include <algorithm>
#include <set>

#include <boost/asio/post.hpp>

#include "transport/control/launch.hpp"
#include "transport/control/text.hpp"

namespace tersum::elastic {
namespace {

namespace control = transport::control;
using boost::asio::ip::tcp;
using boost::system::error_code;
using control::FrameType;

constexpr std::chrono::milliseconds kShortestPause{5}, kLongestPause{250};
constexpr int kExpectedCallers = 256;  // the door keeps so many more strangers waiting

}  // namespace

/// One attempt to connect, and the connection that comes of it.
struct Mesh::Call {
  Call(boost::asio::io_context& context, std::string to)
      : address(std::move(to)), resolver(context), socket(context) {}

  const std::string address;
  tcp::resolver resolver;
  tcp::socket socket;
  int descriptor = -1;
  std::shared_ptr<Link> link;
  bool is_accepted = false;
  Clock::time_point since = Clock::now();
};

Mesh::Mesh(boost::asio::io_context& context, transport::JoinRequest request, Owner owner)
    : context_(context), request_(std::move(request)), owner_(std::move(owner)) {
  request_.size = kExpectedCallers;
}

Mesh::~Mesh() {
  close();
}

std::uint16_t Mesh::listen() {
  door_ = std::make_shared<control::Door>(
      context_, request_,
      control::Door::Owner{control::while_alive(shared_from_this(), std::mem_fn(&Mesh::on_hello)),
                           [](const auto&, const Status&) {}});
  door_->open();
  return door_->port();
}

void Mesh::close() noexcept {
  if (door_) {
    door_->close();
    for (const auto& guest : door_->guests()) guest->link->close();
  }
  for (auto& [address, line] : lines_)
    if (line.call && line.call->link) line.call->link->close();
  for (const CallerPtr& caller : callers_) caller->link->close();
  lines_.clear();
  callers_.clear();
}

// ---- connections that this process dials ----

/// A handler that does nothing once the call is over.
template <class Action>
auto Mesh::during(const std::shared_ptr<Call>& call, Action action) {
  return [self = weak_from_this(), of = std::weak_ptr(call), action](const auto&... news) {
    const auto mesh = self.lock();
    const auto present = of.lock();
    if (mesh && present) action(*mesh, present, news...);
  };
}

void Mesh::reach(const std::vector<std::string>& addresses) {
  const std::set<std::string> wanted(addresses.begin(), addresses.end());
  for (auto line = lines_.begin(); line != lines_.end();) {
    if (wanted.contains(line->first)) {
      ++line;
      continue;
    }
    hang_up(line->second, {});
    missing_.erase(line->first);
    line = lines_.erase(line);
  }
  for (const std::string& address : wanted)
    if (const auto [line, is_new] = lines_.try_emplace(address); is_new)
      dial(address, line->second);
}

void Mesh::dial(const std::string& address, Line& line) try {
  const auto call = line.call = std::make_shared<Call>(context_, address);
  const auto [host, port] = transport::parse_endpoint(address);
  error_code is_a_name;
  const auto number = boost::asio::ip::make_address(host, is_a_name);
  if (!is_a_name) return connect(call, {number, port});
  const auto on_names = [](Mesh& self, const auto& present, const error_code& error,
                           const tcp::resolver::results_type& found) {
    if (error || found.empty())
      return self.on_connect(present, error ? error : boost::asio::error::host_not_found);
    // Successive calls try the addresses in turn.
    const auto turn = static_cast<std::size_t>(present->since.time_since_epoch().count() / 1000);
    self.connect(present, *std::next(found.begin(), static_cast<long>(turn % found.size())));
  };
  call->resolver.async_resolve(host, std::to_string(port), during(call, on_names));
} catch (const Error& error) {
  hang_up(line, error.status().message());
}

void Mesh::connect(const std::shared_ptr<Call>& call, const tcp::endpoint& endpoint) {
  call->socket.async_connect(endpoint, during(call, std::mem_fn(&Mesh::on_connect)));
}

void Mesh::on_connect(const std::shared_ptr<Call>& call, const error_code& error) {
  Line& line = lines_.at(call->address);
  error_code ignored;
  call->descriptor = call->socket.is_open() ? call->socket.native_handle() : -1;
  // Where nobody listens, TCP may connect a socket with itself.
  if (error == boost::asio::error::connection_refused ||
      (!error && call->socket.local_endpoint(ignored) == call->socket.remote_endpoint(ignored))) {
    hang_up(line, "connection refused");
    line.has_answered = true;
    return confirm_death(call->address, 0);
  }
  if (error) return hang_up(line, error.message());
  call->link = std::make_shared<Link>(std::move(call->socket), control::kGreetingCap);
  call->link->read(
      during(call, [](Mesh& self, const auto& present, FrameType type,
                      control::ByteView body) { self.on_answer(*present, type, body); }),
      during(call, [](Mesh& self, const auto& present, const Status& why) {
        self.hang_up(self.lines_.at(present->address), why.message());
      }));
}

void Mesh::on_answer(Call& call, FrameType type, std::span<const std::byte> body) {
  const auto refused = [&](Code code, const std::string& why) {
    owner_.on_refusal({code, "the rank at " + call.address + " refuses this one: " + why});
    throw Error(code, why);
  };
  if (type == FrameType::Refused) refused(Code::Protocol, to_string(control::decode_refusal(body)));
  if (type == FrameType::Verdict) refused(Code::Mismatch, control::decode_status(body).message());
  if (type == FrameType::Accepted) {
    call.is_accepted = true;
    Line& line = lines_.at(call.address);
    line.pause = {};
    line.has_answered = true;
    knows_of_job_ |= control::decode_count(body) != 0;
    return write_report(line);
  }
  if (type != FrameType::Greeting) throw Error(Code::Protocol, "an unexpected message");
  const control::Greeting greeting = control::decode_greeting(body);
  if (greeting.run != request_.run) throw Error(Code::Protocol, "no elastic job answers");
  const control::Bytes key = control::join_key(request_.secret, request_.job);
  control::Hello hello;
  hello.job = request_.job;
  hello.nonce = control::random_nonce();
  hello.settings = request_.settings;
  call.link->set_cap(control::kMemberCap);
  call.link->seal(control::session_key(key, greeting.nonce, hello.nonce), false);
  call.link->send(FrameType::Hello, encode(hello, key, greeting.nonce));
}

void Mesh::hang_up(Line& line, std::string error) {
  if (const auto call = std::exchange(line.call, nullptr)) {
    const linger reset{1, 0};
    if (call->descriptor >= 0)
      (void)::setsockopt(call->descriptor, SOL_SOCKET, SO_LINGER, &reset, sizeof(reset));
    if (call->link) call->link->close();
  }
  line.error = std::move(error);
  line.has_answered = false;
  line.next = Clock::now() + line.pause;
  line.pause = std::clamp(line.pause * 2, kShortestPause, kLongestPause);
}

void Mesh::publish(const Report& report) {
  knows_of_job_ |= report.job != 0;
  report_ =
      std::make_shared<const control::Bytes>(control::joined({control::as_bytes(encode(report))}));
  for (auto& [address, line] : lines_)
    if (line.call && line.call->is_accepted) write_report(line);
}

void Mesh::write_report(Line& line) {
  if (!report_) return;
  line.call->link->send(FrameType::Letter, report_);
  // Else an older report would pass for the last one, if this process died now.
  if (!line.call->link->flushed()) hang_up(line, "it does not read");
}

bool Mesh::finds_no_job() const {
  return !knows_of_job_ &&
         std::ranges::all_of(lines_, [](const auto& entry) { return entry.second.has_answered; });
}

std::string Mesh::complaints() const {
  std::string text;
  for (const auto& [address, line] : lines_) {
    if ((line.call && line.call->is_accepted) || text.size() > 400) continue;
    text += (text.empty() ? "" : "; ") + address + ": " + line.error;
  }
  return text;
}

// ---- connections that others dial ----

void Mesh::on_hello(const control::Door::GuestPtr& guest, const control::Hello& hello) {
  if (hello.settings != request_.settings) {
    std::string text =
        control::settings_difference(request_.settings, hello.settings, 0, "the job");
    const std::string rank = ", rank 0 has ";
    if (const std::size_t at = text.rfind(rank); at != std::string::npos)
      text.replace(at, rank.size(), ", this rank has ");
    return door_->turn_away(guest, {Code::Mismatch, text});
  }
  const CallerPtr caller = callers_.emplace_back(std::make_shared<Caller>(Caller{guest->link, {}}));
  door_->hand_over(guest);
  caller->link->pause();
  caller->link->set_cap(kLargestReport);
  caller->link->send(FrameType::Accepted, control::encode_count(knows_of_job_ ? 1 : 0));
  const auto handler = [self = weak_from_this(), of = std::weak_ptr(caller)](const auto& action) {
    return [self, of, action](const auto&... news) {
      const auto mesh = self.lock();
      const auto present = of.lock();
      if (mesh && present) action(*mesh, present, news...);
    };
  };
  // Later, as the link is in the middle of a call to the door.
  boost::asio::post(context_, handler([handler](Mesh&, const CallerPtr& from) {
                      from->link->read(
                          handler([](Mesh& self, const CallerPtr& one, FrameType type,
                                     control::ByteView body) { self.on_frame(*one, type, body); }),
                          handler(std::mem_fn(&Mesh::on_end)));
                    }));
}

void Mesh::on_frame(Caller& caller, FrameType type, std::span<const std::byte> body) {
  if (type == FrameType::Letter) {
    caller.report = std::make_shared<const Report>(
        decode_report({reinterpret_cast<const char*>(body.data()), body.size()}));
    confirm_death(caller.report->address, caller.report->id);
  } else if (type != FrameType::Heartbeat) {
    throw Error(Code::Protocol, "an unexpected message");
  } else if (caller.is_heard || !caller.report) {
    return;
  }
  caller.is_heard = true;
  owner_.on_report(caller.report);
}

void Mesh::on_end(const CallerPtr& caller, const Status& why) {
  const bool is_orderly = why.code() == Code::PeerLost && why.message() == "connection closed";
  if (const ReportPtr& last = caller->report; last && is_orderly && !last->is_forwarded) {
    if (const auto line = lines_.find(last->address); line != lines_.end()) {
      missing_[last->address] = last;
      if (!line->second.call) line->second.next = {};
    }
  }
  stop_hearing(*caller);
  caller->link->close();
  callers_.remove(caller);
}

void Mesh::stop_hearing(Caller& caller) {
  if (!std::exchange(caller.is_heard, false)) return;
  const auto is_the_same = [&](const CallerPtr& other) {
    return other->is_heard && other->report->id == caller.report->id;
  };
  if (!std::ranges::any_of(callers_, is_the_same)) owner_.on_silence(caller.report->id);
}

/// `successor` listens at the address now; 0: nobody.
void Mesh::confirm_death(const std::string& address, Id successor) {
  const auto found = missing_.extract(address);
  if (!found.empty() && found.mapped()->id != successor) owner_.on_death(found.mapped());
}

void Mesh::replay() {
  for (const CallerPtr& caller : callers_)
    if (caller->is_heard) owner_.on_report(caller->report);
}

// ---- time ----

Mesh::Clock::time_point Mesh::tick() {
  const auto now = Clock::now();
  const auto timeout = request_.heartbeat_timeout;
  if (now >= next_beat_) {
    if (control::was_paused(now - next_beat_, timeout)) awake_since_ = now;
    next_beat_ = now + control::beat_interval(timeout);
    const auto is_old = [&](Clock::time_point since) {
      return now - std::max(since, awake_since_) > timeout;
    };
    std::set<std::string> heard;
    for (const CallerPtr& caller : std::list(callers_)) {
      if (is_old(caller->link->last_heard())) caller->link->read_now();
      if (is_old(caller->link->last_heard())) {
        on_end(caller, {Code::Timeout, "silence"});
      } else if (caller->is_heard) {
        heard.insert(caller->report->address);
      }
    }
    for (auto& [address, line] : lines_) {
      if (!line.call) continue;
      // A new connection finds a network that is whole again sooner than TCP's next repetition.
      if (is_old(line.call->since) && (!line.call->is_accepted || !heard.contains(address))) {
        hang_up(line, line.call->is_accepted ? "it does not call back" : "no answer");
      } else if (line.call->is_accepted && line.call->link->flushed()) {
        line.call->link->send(FrameType::Heartbeat);
      }
    }
  }
  auto due = next_beat_;
  for (auto& [address, line] : lines_) {
    if (!line.call && line.next <= now) dial(address, line);
    if (!line.call) due = std::min(due, line.next);
  }
  return due;
}

}  // namespace tersum::elastic
