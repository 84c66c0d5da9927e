#include "src/parameters/server.hpp"

#include <algorithm>
#include <utility>

#include <boost/asio/post.hpp>

#include "src/base/config.hpp"
#include "src/session/lasting_secret.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/launch.hpp"
#include "transport/control/text.hpp"

namespace tersum::parameters {

using transport::control::Door;
using transport::control::FrameType;
using transport::control::while_alive;

Server::Server(const ServerOptions& options, const Config& config)
    : config_(config),
      sockets_(socket_options(config)),
      log_(config.log),
      tick_timer_(context_),
      port_(make_port(transport::parse_emulation(config.emulate, config.rank).link)),
      journal_(options.state) {
  require_secret(config, "a parameter server", "the servers and all workers");
  const std::string& address = options.address;
  const bool has_port = address.rfind(':') != std::string::npos && !address.ends_with(']');
  const auto [host, port] = transport::parse_endpoint(has_port ? address : address + ":1");
  request_.root_host = host;
  request_.root_ports = {has_port ? port : sockets_.settings.ports.last};
  for (int i = 1; !has_port && i < sockets_.settings.ports.count(); ++i)
    request_.root_ports.push_back(static_cast<std::uint16_t>(sockets_.settings.ports.last - i));
  request_.root_name = "the parameter server";
  request_.root_setting = "its address";
  request_.interface = config.interface;
  request_.job = config.job;
  request_.secret = config.secret;
  transport::check_options({.secret = config.secret, .encrypt = sockets_.encrypt});
  restore();
  door_ = std::make_shared<Door>(
      context_, request_,
      Door::Owner{[this](const Door::GuestPtr& guest, const transport::control::Hello& hello) {
                    on_hello(guest, hello);
                  },
                  [](const Door::GuestPtr&, const Status&) {}});
  door_->open();
  address_ = transport::control::endpoint_text(host, door_->port());
  thread_ = std::thread([this] { run(); });
}

Server::~Server() {
  boost::asio::post(context_, [this] { context_.stop(); });
  thread_.join();
  std::vector<std::shared_ptr<transport::control::Link>> links;
  for (const SessionPtr& session : sessions_) links.push_back(session->channel->link());
  transport::control::Link::finish(links);
  door_->close();
}

void Server::run() {
  try {
    tick();
    context_.run();
  } catch (const Error& error) {
    failure_ = error.status();
  } catch (const std::exception& error) {
    failure_ = {Code::Internal, error.what()};
  }
  if (failure_.is_ok()) return;
  log_.error("the parameter server ends: " + failure_.to_string());
  door_->close();
  for (const SessionPtr& session : sessions_) session->channel->close();
  const std::lock_guard lock(mutex_);
  over_ = true;
  changed_.notify_all();
}

bool Server::wait(std::chrono::milliseconds timeout) {
  std::unique_lock lock(mutex_);
  if (!changed_.wait_for(lock, timeout, [&] { return over_; })) return false;
  if (!failure_.is_ok()) throw Error(failure_);
  return true;
}

/// Looks at what only time tells.
void Server::tick() {
  const auto now = Clock::now();
  std::erase_if(openings_,
                [&](const auto& entry) { return now - entry.second.since > config_.join_timeout; });
  bool is_over = any_came_;
  for (std::size_t i = 0; i < workers_.size(); ++i) {
    if (workers_[i].session || now < workers_[i].until) {
      is_over = false;
    } else if (store().is_here(i)) {
      log_.warn("worker " + std::to_string(i) + " is missing: the others continue without it");
      note(Say::Go, i);
    }
  }
  std::erase_if(questions_, [&](const Question& question) {
    if (now < question.until) return false;
    std::string late;
    for (const int worker : store().late(question.session->worker, question.part))
      late += (late.empty() ? "worker " : ", worker ") + std::to_string(worker);
    refuse(*question.session, question.request,
           {Code::Timeout, "no push of " + store().agreement().parts[question.part].key + " from " +
                               (late.empty() ? "others" : late) + " for " +
                               transport::control::duration_text(question.patience)});
    return true;
  });
  {
    const std::lock_guard lock(mutex_);
    over_ = is_over;
    if (is_over) changed_.notify_all();
  }
  tick_timer_.expires_after(
      std::min<Clock::duration>(config_.heartbeat_timeout / 5, std::chrono::milliseconds(100)));
  tick_timer_.async_wait([this](const boost::system::error_code& error) {
    if (!error) tick();
  });
}

Store& Server::store() {
  if (!store_) throw Error(Code::Protocol, "a letter before the parameter server has been opened");
  return *store_;
}

// ---- what the journal has ----

void Server::restore() {
  const bool found = journal_.read(
      [&](std::istream& in) { store_.emplace(Store::load(in)); },
      [&](std::string_view what, std::span<const std::byte> data) { happen(what, data); });
  if (!found) return journal_.set_end({});  // the user has deleted the state of a finished job
  if (const auto note = journal_.read_end()) finished_ = FinishedJob::parse(*note);
  save();
  workers_.resize(store_->agreement().workers);
  // Those that were here have lost this server, and come back soon or never.
  for (Worker& worker : workers_) worker.until = Clock::now() + config_.heartbeat_timeout;
}

void Server::save() {
  journal_.save([&](std::ostream& out) { store().save(out); });
}

/// An entry of the journal, written or read.
void Server::happen(std::string_view what, std::span<const std::byte> data) {
  LetterReader letter(what);
  const Say kind = static_cast<Say>(letter.number());
  const std::size_t worker = letter.below(store().agreement().workers);
  if (kind == Say::Come) return store().come(worker, letter.number());
  if (kind == Say::Go) return store().go(worker);
  const std::uint64_t number = letter.number();
  const std::size_t part = letter.number();
  if (kind == Say::First) return store().initialise(worker, number, part, data);
  if (kind == Say::Skip) return store().push({worker, number, part}, {});
  const std::uint64_t step = letter.number();
  const Push push{worker, number, part, step, letter.real()};
  store().push(push, store().decode(push, data));
}

/// A worker comes or goes.
void Server::note(Say what, std::size_t worker, std::uint64_t process) {
  LetterWriter letter;
  letter.number(static_cast<std::uint64_t>(what));
  letter.number(worker);
  letter.number(process);
  const std::string text = letter.take();
  journal_.append(text);
  happen(text, {});
  answer_all();
}

// ---- workers ----

void Server::on_hello(const Door::GuestPtr& guest, const transport::control::Hello& hello) {
  const auto refuse = [&](Code code, const std::string& why) {
    door_->turn_away(guest, {code, why, {}, hello.rank});
  };
  if (hello.size < 1 || hello.rank < 0 || hello.rank >= hello.size)
    return refuse(Code::InvalidArgument, "there is no worker " + std::to_string(hello.rank) +
                                             " of " + std::to_string(hello.size));
  if (const std::string difference = difference_to(hello); !difference.empty())
    return refuse(Code::Mismatch, difference);
  const std::string& purpose = hello.member.host_id;
  const std::string name(reinterpret_cast<const char*>(hello.member.address.data()),
                         hello.member.address.size());
  Bulk::Sockets& sockets = openings_[name].sockets;
  if (purpose.empty() && !(sockets.up && sockets.down))  // it has met a server that has died since
    return refuse(Code::PeerLost, "the parameter server has lost this worker's other connections");
  guest->rank = hello.rank;
  guest->link->send(FrameType::Accepted, transport::control::encode_count(0));
  guest->link->send(FrameType::Table, transport::control::encode(std::vector<transport::Member>(
                                          static_cast<std::size_t>(hello.size))));
  guest->link->pause();
  if (purpose.empty()) {
    sockets.name = hello.member.address;
    return begin_session(guest, std::move(openings_.extract(name).mapped().sockets));
  }
  (purpose == kBulkUp ? sockets.up : sockets.down) = guest->link->release();
  door_->hand_over(guest);
}

/// Between the worker's settings and this server's; empty if they agree.
std::string Server::difference_to(const transport::control::Hello& hello) const {
  const std::string own = encryption_setting(config_);
  const std::size_t at = std::min(hello.settings.rfind("TERSUM_ENCRYPT="), hello.settings.size());
  const auto between = [&](const std::string& mine, const std::string& theirs) {
    return transport::control::settings_difference(mine, theirs, hello.rank,
                                                   "the parameter server");
  };
  if (hello.settings.substr(at) != own) return between(own, hello.settings.substr(at));
  if (!store_) return {};
  const std::string difference =
      between(text_of(store_->agreement()), hello.settings.substr(0, at));
  if (difference.empty()) return {};
  return difference + " (for another training give the server another state file)";
}

void Server::begin_session(const Door::GuestPtr& guest, Bulk::Sockets sockets) {
  const auto session = std::make_shared<Session>();
  session->worker = static_cast<std::size_t>(guest->rank);
  const bool is_own = guest->rank == config_.rank;  // they share a host
  transport::SocketOptions options = sockets_;
  if (is_own) options.settings.rate_limit = nullptr;
  session->channel = std::make_shared<Channel>(
      context_, guest->link, std::make_shared<Bulk>(context_, options, std::move(sockets), true),
      config_.heartbeat_timeout, is_own ? nullptr : port_);
  door_->hand_over(guest);
  sessions_.push_back(session);
  const std::weak_ptr weak = session;
  session->channel->start({[this, weak](std::string_view letter, std::span<const std::byte> load) {
                             if (const SessionPtr from = weak.lock()) on_letter(from, letter, load);
                           },
                           [this, weak](const Status& why) {
                             if (const SessionPtr from = weak.lock()) on_end(from, why);
                           }});
}

void Server::on_letter(const SessionPtr& session, std::string_view letter,
                       std::span<const std::byte> load) {
  try {
    handle(session, letter, load);
  } catch (const Error& error) {
    // The worker would only come again with the same.
    if (error.code() != Code::System) return refuse(*session, 0, error.status());
    failure_ = error.status();  // the journal cannot be written
    context_.stop();
  }
}

void Server::handle(const SessionPtr& session, std::string_view letter,
                    std::span<const std::byte> load) {
  LetterReader reader(letter);
  const Say what = static_cast<Say>(reader.number());
  if (what == Say::Open) return open(session, reader);
  if (session->worker >= workers_.size() || workers_[session->worker].session != session)
    throw Error(Code::Protocol, "a letter of a worker that has not opened the parameter server");
  if (what == Say::First || what == Say::Push || what == Say::Skip)
    return receive(session, what, reader, load);
  if (what == Say::Pull) return pull(session, reader);
  if (what == Say::Leave) return leave(session);
  LetterReader::refuse();
}

void Server::open(const SessionPtr& session, LetterReader& letter) {
  const std::uint64_t process = letter.number(), known = letter.number();
  const bool has_seen_values = letter.below(2) != 0;
  const Sample weights = read_sample(letter);
  Agreement agreement = read_agreement(letter);
  if (agreement.workers <= session->worker) LetterReader::refuse();
  if (!store_) {
    try {
      store_.emplace(std::move(agreement));
    } catch (const Error& error) {
      return refuse(*session, 0, error.status());
    }
    save();
    workers_.resize(store_->agreement().workers);
    for (Worker& worker : workers_) worker.until = Clock::now() + config_.join_timeout;
  } else if (text_of(agreement) != text_of(store_->agreement())) {
    return refuse(*session, 0,
                  {Code::Mismatch, "another worker has opened the parameter server at " + address_ +
                                       " with other parameters or options"});
  }
  session->process = process;
  if (!may_enter(session, weights) || !take_place(session)) return;
  if (store_->last(session->worker) < known || (has_seen_values && !store_->has_values()))
    return refuse(*session, 0,
                  {Code::InvalidState, "the parameter server at " + address_ +
                                           " has come back without what it had: start it with a "
                                           "state file, and always the same one"});
  session->awaits_values = true;
  if (store_->has_values() || session->worker == 0) welcome(*session);
  for (const SessionPtr& other : std::vector(sessions_))
    if (std::exchange(other->is_held, false) && take_place(other)) welcome(*other);
}

/// False if a newer process has the place of this one.
bool Server::take_place(const SessionPtr& session) {
  const std::uint64_t process = session->process;
  Worker& worker = workers_[session->worker];
  if (std::ranges::find(worker.former, process) != worker.former.end()) {
    refuse(*session, 0,
           {Code::Aborted, "another process has taken the place of worker " +
                               std::to_string(session->worker) +
                               ": two processes have the same rank, or this one did hang"});
    return false;
  }
  const std::uint64_t before = store_->process(session->worker);
  if (before != 0 && before != process) worker.former.push_back(before);
  const SessionPtr old = std::exchange(worker.session, session);
  if (old && old != session) {
    std::erase_if(questions_, [&](const Question& question) { return question.session == old; });
    old->channel->close();
    std::erase(sessions_, old);
  }
  any_came_ = true;
  if (finished_) set_finished({});
  store_->forget(session->worker);
  if (before != process || !store_->is_here(session->worker))
    note(Say::Come, session->worker, process);
  return true;
}

void Server::welcome(Session& session) {
  session.awaits_values = false;
  LetterWriter letter;
  letter.number(static_cast<std::uint64_t>(Say::Welcome));
  letter.number(store_->last(session.worker));
  const Holds some = store_->has_stepped() ? Holds::TrainedValues : Holds::FirstValues;
  letter.number(static_cast<std::uint64_t>(store_->has_values() ? some : Holds::Nothing));
  session.channel->send(std::move(letter));
}

/// A push, a skip or first values: into the journal, then into the store, and only then it is received.
void Server::receive(const SessionPtr& session, Say what, LetterReader& letter,
                     std::span<const std::byte> load) {
  const std::string_view rest = letter.rest();
  LetterReader fields(rest);
  const std::uint64_t number = fields.number();
  if (number > store_->last(session->worker)) {  // else it has been sent twice
    const std::size_t part = fields.below(store_->agreement().parts.size());
    Push push{session->worker, number, part};
    std::vector<float> gradient;
    if (what == Say::Push) {
      push.step = fields.number();
      push.rate = fields.real();
      gradient = store_->decode(push, load);
    } else if (!load.empty() && load.size() != store_->agreement().parts[part].count * 4) {
      LetterReader::refuse();
    }
    LetterWriter entry;
    entry.number(static_cast<std::uint64_t>(what));
    entry.number(session->worker);
    journal_.append(entry.take() + std::string(rest), load);
    if (what != Say::First) {
      store_->push(push, std::move(gradient));
    } else {
      store_->initialise(session->worker, number, part, load);
      for (const SessionPtr& other : sessions_)
        if (store_->has_values() && other->awaits_values) welcome(*other);
    }
    if (journal_.is_long()) save();
    answer_all(part);
  }
  LetterWriter received;
  received.number(static_cast<std::uint64_t>(Say::Received));
  received.number(number);
  session->channel->send(std::move(received));
}

void Server::leave(const SessionPtr& session) {
  const std::size_t worker = session->worker;
  workers_[worker].session = nullptr;
  workers_[worker].until = {};
  note(Say::Go, worker);
  if (store_->is_deserted() && store_->has_values())
    set_finished(FinishedJob{.pulled = store_->pulled_sample()});
  on_end(session, {});
}

void Server::on_end(const SessionPtr& session, const Status& why) {
  session->channel->close();
  std::erase(sessions_, session);
  std::erase_if(questions_, [&](const Question& question) { return question.session == session; });
  if (session->worker >= workers_.size() || workers_[session->worker].session != session) return;
  workers_[session->worker].session = nullptr;
  workers_[session->worker].until = Clock::now() + config_.join_timeout;
  log_.warn("worker " + std::to_string(session->worker) + " is lost (" + why.message() +
            "): the others continue without it");
  note(Say::Go, session->worker);
}

// ---- pulls ----

void Server::pull(const SessionPtr& session, LetterReader& letter) {
  Question question;
  question.session = session;
  question.request = letter.number();
  question.part = letter.below(store_->agreement().parts.size());
  question.patience = std::chrono::milliseconds(letter.below(std::uint64_t{1} << 40));
  question.until = Clock::now() + question.patience;
  if (!answer(question)) questions_.push_back(std::move(question));
}

bool Server::answer(const Question& question) {
  const auto found = store_->pull(question.session->worker, question.part);
  if (!found) return false;
  LetterWriter letter;
  letter.number(static_cast<std::uint64_t>(Say::Values));
  letter.number(question.request);
  letter.number(found->version);
  letter.number(found->lead);
  letter.number(found->is_whole);
  question.session->channel->send(std::move(letter), found->payload);
  return true;
}

/// Answers what can be answered by now.
void Server::answer_all(std::optional<std::size_t> part) {
  std::erase_if(questions_, [&](const Question& question) {
    return (!part || question.part == *part) && answer(question);
  });
}

void Server::refuse(Session& session, std::uint64_t request, const Status& why) {
  LetterWriter letter;
  letter.number(static_cast<std::uint64_t>(Say::Failed));
  letter.number(request);
  letter.number(static_cast<std::uint64_t>(why.code()));
  letter.text(why.message());
  session.channel->send(std::move(letter));
  if (request == 0) session.channel->close_after_flush();
}

}  // namespace tersum::parameters
