#include "src/parameters/connection.hpp"

#include <utility>

#include <boost/asio/post.hpp>

#include "transport/control/join.hpp"
#include "transport/control/text.hpp"

namespace tersum::parameters {
namespace {

/// Thrown in the connection's thread to end it.
struct Stop {};

LetterWriter letter_of(Say what) {
  LetterWriter letter;
  letter.number(static_cast<std::uint64_t>(what));
  return letter;
}

}  // namespace

Connection::Connection(transport::JoinRequest request, transport::SocketOptions sockets,
                       std::string opening, std::uint64_t process, std::shared_ptr<Outbox> outbox,
                       std::shared_ptr<EmulatedPort> port, Logger log)
    : request_(std::move(request)),
      sockets_(std::move(sockets)),
      opening_(std::move(opening)),
      process_(process),
      outbox_(std::move(outbox)),
      port_(std::move(port)),
      log_(std::move(log)),
      thread_([this] { run(); }) {}

Connection::~Connection() {
  boost::asio::post(context_, [] { throw Stop(); });
  thread_.join();
}

// ---- the connection's thread ----

void Connection::run() {
  try {
    while (true) {
      connect();
      serve();
    }
  } catch (const Stop&) {
    if (channel_ && !lost_) {
      const bool says_good_bye = welcome_ && !outbox_->is_abandoned;
      if (says_good_bye) channel_->send(letter_of(Say::Leave));
      const auto link = channel_->link();
      transport::control::Link::finish({link});
      channel_->close();
    }
    fail({Code::Aborted, "this worker has left the parameter servers"});
  } catch (const Error& error) {
    fail(error.status());
  } catch (const std::exception& error) {
    fail({Code::Internal, error.what()});
  }
}

void Connection::connect() {
  const auto until = std::chrono::steady_clock::now() + request_.join_timeout;
  while (true) {
    try {
      return open_channel(until);
    } catch (const Error& error) {
      // A server that dies while one joins is as one that is not there yet.
      if (error.code() == Code::PeerLost && std::chrono::steady_clock::now() < until) continue;
      if (error.code() != Code::Timeout) throw;
      throw Error(Code::PeerLost, error.status().message());
    }
  }
}

/// The control connection comes last: the server begins to speak when it has all three.
void Connection::open_channel(std::chrono::steady_clock::time_point until) {
  const transport::control::Nonce name = transport::control::random_nonce();
  transport::JoinRequest request = request_;
  request.address.assign(name.begin(), name.end());
  request.warn = [this](const std::string& text) { log_.warn(text); };
  const auto enrol = [&](const char* purpose) {
    request.host_id = purpose;
    request.join_timeout = std::max(
        std::chrono::milliseconds(1),
        std::chrono::ceil<std::chrono::milliseconds>(until - std::chrono::steady_clock::now()));
    return transport::control::enrol(context_, request).link;
  };
  Bulk::Sockets sockets{enrol(kBulkUp)->release(), enrol(kBulkDown)->release(), request.address};
  auto bulk = std::make_shared<Bulk>(context_, sockets_, std::move(sockets), false);
  channel_ = std::make_shared<Channel>(context_, enrol(""), std::move(bulk),
                                       request_.heartbeat_timeout, port_);
}

/// Until the server is lost.
void Connection::serve() {
  lost_.reset();
  welcome_ = false;
  channel_->start({[this](std::string_view letter, std::span<const std::byte> load) {
                     on_letter(letter, load);
                   },
                   [this](const Status& why) { lost_ = why; }});
  LetterWriter letter = letter_of(Say::Open);
  letter.number(process_);
  {
    const std::lock_guard lock(mutex_);
    letter.number(confirmed_);
  }
  letter.number(was_welcome_ &&
                request_.rank != 0);  // worker 0 may have been told that there are none
  letter.raw(opening_);
  channel_->send(std::move(letter));
  while (!lost_) {
    if (context_.stopped()) context_.restart();
    context_.run_one();
  }
  if (lost_->code() != Code::PeerLost) throw Error(*lost_);
  if (!was_welcome_) return;
  log_.warn(request_.root_name + " at " + transport::control::root_text(request_) + " is lost (" +
            lost_->message() + "); waiting until it is back");
  const std::lock_guard lock(outbox_->mutex);
  ++outbox_->reconnections;
}

/// Says what has not gone through this channel yet.
void Connection::say() {
  if (!welcome_) return;
  const std::lock_guard lock(mutex_);
  for (; said_ < sent_.size(); ++said_) {
    LetterWriter letter;
    letter.raw(sent_[said_].letter);
    channel_->send(std::move(letter), sent_[said_].load);
  }
  for (auto next = pulls_.upper_bound(asked_); next != pulls_.end(); ++next) {
    LetterWriter letter = letter_of(Say::Pull);
    letter.number(next->first);
    letter.number(next->second.part);
    letter.number(static_cast<std::uint64_t>(next->second.patience.count()));
    channel_->send(std::move(letter));
    asked_ = next->first;
  }
}

void Connection::on_letter(std::string_view text, std::span<const std::byte> load) {
  LetterReader letter(text);
  const Say what = static_cast<Say>(letter.number());
  if (what == Say::Welcome) return on_welcome(letter);
  if (what == Say::Received) return confirm(letter.number());
  if (what == Say::Values) {
    const std::uint64_t request = letter.number();
    PulledValues values;
    values.version = letter.number();
    values.lead = letter.number();
    values.is_whole = letter.below(2) != 0;
    values.payload = load;
    return answer(request, &values, {});
  }
  if (what != Say::Failed) LetterReader::refuse();
  const std::uint64_t request = letter.number();
  const Code code = static_cast<Code>(letter.below(static_cast<std::uint64_t>(Code::Internal) + 1));
  const Status why(code, std::string(letter.text()));
  if (request != 0) return answer(request, nullptr, why);
  channel_->close();
  lost_ = why.code() == Code::PeerLost ? Status(Code::Internal, why.message()) : why;
}

void Connection::on_welcome(LetterReader& letter) {
  confirm(letter.number());
  welcome_ = true;
  {
    const std::lock_guard lock(mutex_);
    holds_ = static_cast<Holds>(letter.below(3));
    said_ = 0;
    asked_ = 0;
  }
  if (!std::exchange(was_welcome_, true)) {
    const std::lock_guard lock(outbox_->mutex);
    ++outbox_->welcomes;
    outbox_->changed.notify_all();
  }
  say();
}

void Connection::confirm(std::uint64_t number) {
  std::size_t bytes = 0, letters = 0;
  {
    const std::lock_guard lock(mutex_);
    confirmed_ = std::max(confirmed_, number);
    for (; !sent_.empty() && sent_.front().number <= number; sent_.pop_front()) {
      bytes += sent_.front().load->size();
      ++letters;
      if (said_ > 0) --said_;
    }
  }
  if (letters == 0) return;
  const std::lock_guard lock(outbox_->mutex);
  outbox_->bytes -= bytes;
  outbox_->letters -= letters;
  outbox_->changed.notify_all();
}

void Connection::answer(std::uint64_t request, const PulledValues* values, const Status& why) {
  std::unique_lock lock(mutex_);
  const auto found = pulls_.extract(request);
  lock.unlock();
  if (!found.empty()) found.mapped().then(values, why);
}

/// Nothing will come any more.
void Connection::fail(const Status& why) {
  std::map<std::uint64_t, Pull> pulls;
  {
    const std::lock_guard lock(mutex_);
    failure_ = why;
    pulls.swap(pulls_);
  }
  for (const auto& [request, pull] : pulls) pull.then(nullptr, why);
  const std::lock_guard lock(outbox_->mutex);
  if (outbox_->failure.is_ok()) outbox_->failure = why;
  outbox_->changed.notify_all();
}

// ---- any thread ----

void Connection::send(Say what, LetterWriter fields, Bytes load) {
  {
    const std::lock_guard lock(outbox_->mutex);
    outbox_->bytes += load.size();
    ++outbox_->letters;
  }
  const std::lock_guard lock(mutex_);
  LetterWriter letter = letter_of(what);
  letter.number(++last_number_);
  letter.raw(fields.take());
  sent_.push_back({last_number_, letter.take(), std::make_shared<const Bytes>(std::move(load))});
  boost::asio::post(context_, [this] { say(); });
}

void Connection::pull(std::size_t part, std::chrono::milliseconds patience, OnValues then) {
  std::unique_lock lock(mutex_);
  if (failure_) {
    const Status why = *failure_;
    lock.unlock();
    return then(nullptr, why);
  }
  pulls_.emplace(++last_request_, Pull{part, patience, std::move(then)});
  boost::asio::post(context_, [this] { say(); });
}

Holds Connection::holds() {
  const std::lock_guard lock(mutex_);
  return holds_;
}

}  // namespace tersum::parameters
