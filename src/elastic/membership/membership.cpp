#include "src/elastic/membership/membership.hpp"

#include <algorithm>
#include <cstring>
#include <future>
#include <ranges>

#include <boost/asio/executor_work_guard.hpp>
#include <boost/asio/post.hpp>

#include "compressors/text.hpp"
#include "src/base/launcher_board.hpp"
#include "src/base/process.hpp"
#include "src/base/setting_kinds.hpp"
#include "src/session/lasting_secret.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/launch.hpp"
#include "transport/control/text.hpp"

namespace tersum::elastic {
namespace {

namespace control = transport::control;

constexpr std::uint64_t kElasticRun = 0x656c617374696332;  // "elastic2": the protocol's version
constexpr int kHandlersPerTurn = 1024;
/// In this time the members of an earlier job call their founder's address several times.
constexpr std::chrono::milliseconds kCallingPeriod{1000};

Id random_id() {
  Id id = 0;
  std::memcpy(&id, control::random_nonce().data(), sizeof(id));
  return id >> 1 | 1;
}

/// Where a process listens, and whom it dials first.
struct Places {
  std::string host;
  std::vector<std::uint16_t> ports;
  std::vector<std::string> seeds;
};

std::vector<std::string> split_addresses(const std::string& list) {
  std::vector<std::string> addresses;
  for (const auto part : std::views::split(list, ',')) {
    std::string address(part.begin(), part.end());
    std::erase(address, ' ');
    (void)transport::parse_endpoint(address);
    addresses.push_back(std::move(address));
  }
  return addresses;
}

std::string given_or_variable(const std::string& given, const char* variable) {
  if (!given.empty()) return given;
  const std::string typed = transport::process_environment()(variable).value_or("");
  return std::string(compressors::unquoted(typed));
}

bool is_allowed_to_found() {
  const std::string text = given_or_variable({}, board::kMayFoundVariable);
  if (const std::optional<bool> is_on = switch_of(text)) return *is_on;
  return !text.empty() && transport::parse_number(board::kMayFoundVariable, text, 0, 1) == 1;
}

transport::Launch launch_of(const Config& config) {
  return transport::detect_launch(
      {config.rank, config.size, config.local_rank, config.local_size, config.root},
      transport::process_environment());
}

/// A member that is given no address, and has all ranks of its launcher, expects nobody else. So it
/// needs no secret from the user, and keeps all others out with a random one.
std::string secret_of(const Config& config, bool has_address, std::size_t ranks) {
  if (config.secret.empty() && !has_address && config.root.empty() &&
      static_cast<std::size_t>(launch_of(config).size) == ranks)
    return make_secret();
  require_secret(config, "an elastic job", "all its ranks");
  return config.secret;
}

Places find_places(const std::string& listen, const std::string& join, const Config& config) {
  Places places;
  places.seeds = split_addresses(join);
  if (!listen.empty()) {
    const auto [host, port] = transport::parse_endpoint(listen);
    places.host = host;
    places.ports = {port};
  }
  if (!join.empty()) return places;
  const transport::Launch launch = launch_of(config);
  const bool is_launched = launch.source != "single";
  if (launch.rank == 0 && (is_launched || config.root.empty())) {  // it founds the job
    if (!listen.empty() || launch.root_ports.empty()) return places;
    return {launch.root_host, launch.root_ports, {}};
  }
  if (!listen.empty() && is_launched) return {{}, {}, {listen}};
  if (!config.root.empty()) places.seeds = {config.root};
  for (const std::uint16_t port : launch.root_ports)
    if (config.root.empty()) places.seeds.push_back(control::endpoint_text(launch.root_host, port));
  return places;
}

/// The address of this host at which the others can reach it.
std::string own_host(const Places& places, const Config& config) {
  const std::string near = !places.host.empty() || places.seeds.empty()
                               ? places.host
                               : transport::parse_endpoint(places.seeds.front()).first;
  if (control::is_loopback_host(near)) return near == "localhost" ? "127.0.0.1" : near;
  boost::system::error_code is_a_name;
  const auto given = boost::asio::ip::make_address(places.host, is_a_name);
  if (!is_a_name && !given.is_unspecified() && config.advertise_address.empty()) return places.host;
  auto on_the_way = near.empty() ? std::nullopt : control::address_on_the_way_to(near);
  if (on_the_way && on_the_way->is_loopback()) on_the_way.reset();
  return control::offered_addresses(config.interface, on_the_way).front().to_string();
}

std::vector<std::uint16_t> ports_in(const transport::PortRange& range) {
  std::vector<std::uint16_t> ports;
  for (int port = range.first; port <= range.last; ++port)
    ports.push_back(static_cast<std::uint16_t>(port));
  return ports;
}

}  // namespace

Membership::Membership(const std::string& listen, const std::string& join, const Config& config,
                       bool takes_part, std::size_t ranks)
    : config_(config), log_(config.log) {
  const std::string own = given_or_variable(listen, board::kListenVariable);
  const std::string others = given_or_variable(join, board::kJoinVariable);
  Places places = find_places(own, others, config);
  // A member may span hosts, so the address of its first rank only tells the way.
  if (!takes_part && !places.host.empty())
    places = {{}, {}, {control::endpoint_text(places.host, 1)}};
  seeds_ = places.seeds;
  const bool has_fixed_port = !places.ports.empty() && places.ports.front() != 0;
  has_founded_ = seeds_.empty() && !has_fixed_port;
  may_found_ = is_allowed_to_found() || seeds_.empty();
  transport::JoinRequest request;
  request.secret = secret_of(config, !own.empty() || !others.empty(), ranks);
  request.root_host = own_host(places, config);
  ticket_options_ = {.interface = config.interface,
                     .advertised = config.advertise_address,
                     .known_host = request.root_host,
                     .is_one_host = control::is_loopback_host(request.root_host),
                     .ports = transport::parse_port_range(config.port_range)};
  if (ticket_options_.is_one_host) ticket_options_.interface.clear();
  if (!takes_part) return;
  request.root_ports = places.ports.empty() ? ports_in(ticket_options_.ports) : places.ports;
  own_.is_forwarded = !config.advertise_address.empty() && !ticket_options_.is_one_host;
  const std::string host = own_.is_forwarded ? config.advertise_address : request.root_host;
  if (!places.host.empty() && places.host != request.root_host && !ticket_options_.is_one_host)
    request.root_host = "0.0.0.0";  // a name may stand for any of this host's addresses
  request.root_name = "this rank";
  request.root_setting = "the option listen";
  request.run = kElasticRun;
  request.job = config.job;
  request.heartbeat_timeout = config.heartbeat_timeout;

  const auto news = [this](auto action) {
    return [this, action](const auto& what) {
      std::invoke(action, *agreement_, what);
      has_news_ = true;
    };
  };
  const auto on_refusal = [this](const Status& why) {
    if (has_been_in_ || agreement_->latest()) return;  // another job has an old address now
    may_found_ = false;
    const std::lock_guard lock(mutex_);
    view_.failure = why;
    changed_.notify_all();
  };
  mesh_ = std::make_shared<Mesh>(context_, std::move(request),
                                 Mesh::Owner{news(&Agreement::receive), news(&Agreement::lose),
                                             news(&Agreement::bury), on_refusal});
  own_.address = control::endpoint_text(host, mesh_->listen());
  if (has_fixed_port) own_.origin = own_.address;
  own_.id = random_id();
  agreement_ = std::make_unique<Agreement>(own_, has_founded_);
}

Membership::~Membership() {
  quit();
}

// ---- the thread ----

void Membership::start(std::string terms) {
  mesh_->set_terms(std::move(terms));
  founds_at_ = Clock::now();
  if (!own_.origin.empty()) founds_at_ += std::min(kCallingPeriod, config_.join_timeout / 2);
  thread_ = std::thread([this] { run(); });
}

void Membership::run() noexcept {
  const auto stay = boost::asio::make_work_guard(context_);
  while (!is_over_) {
    try {
      digest();
      auto due = mesh_->tick();
      if (may_found_ && Clock::now() < founds_at_) due = std::min(due, founds_at_);
      if (may_found_) found_if_no_job();
      if (has_news_) continue;
      context_.run_one_until(due);
      process::hold_if_it_exits();
      for (int i = 0; i < kHandlersPerTurn && !is_over_ && context_.poll_one() > 0;) ++i;
    } catch (const std::exception& error) {
      const std::lock_guard lock(mutex_);
      view_.failure = {Code::System, std::string("the elastic job cannot go on: ") + error.what()};
      is_broken_ = true;
      changed_.notify_all();
    }
  }
}

/// Draws the conclusions from all news, and tells the others before the program.
void Membership::digest() {
  if (!std::exchange(has_news_, false)) return;
  const bool has_rival = !agreement_->report().rival.empty();
  if (has_rival) yield_to_rival();
  agreement_->advance(
      [this](const Epoch& epoch) {
        return epoch.seats.size() > 1 ? open_ticket() + more_tickets_ : std::string();
      },
      is_impatient_);
  const Report& report = agreement_->report();
  if (std::exchange(published_, report.serial) != report.serial) mesh_->publish(report);
  has_been_in_ |= report.formed != nullptr;
  std::vector<std::string> addresses = agreement_->addresses();
  // Its members may all have been replaced while it was away.
  if (!agreement_->latest() || (report.seeks() && report.hears.empty()))
    addresses.insert(addresses.end(), seeds_.begin(), seeds_.end());
  std::erase(addresses, own_.address);
  mesh_->reach(addresses);
  is_broken_ = has_rival || agreement_->is_broken();
  has_guests_ = agreement_->has_guests();
  const bool has_ended = agreement_->has_job_ended() && !(may_found_ && seeds_.empty());
  const std::lock_guard lock(mutex_);
  view_ = {.epoch = report.epoch(),
           .is_refused = agreement_->is_refused(),
           .has_job_ended = has_ended,
           .knows_job = !report.hears.empty() || report.formed,
           .will_found = may_found_ && seeds_.empty() && report.job == 0,
           .failure = view_.failure};
  calls_ = agreement_->calls();
  ++news_;
  changed_.notify_all();
}

/// A process without seeds may be a restart, which joins the members that call it. If their job
/// ends before that, it was the one before this process's own.
void Membership::found_if_no_job() {
  const Report& own = agreement_->report();
  may_found_ = !own.formed && own.attempts.empty() && own.stance != Stance::Gone &&
               (own.job == 0 || seeds_.empty());
  has_news_ |= !may_found_;
  if (!may_found_ || Clock::now() < founds_at_) return;
  const bool is_free =
      seeds_.empty() ? own.job == 0 || agreement_->has_job_ended() : mesh_->finds_no_job();
  if (!is_free) return;
  log_.info("no other rank knows of an elastic job: this one founds it");
  agreement_->found();
  may_found_ = false;
  has_founded_ = true;
  has_news_ = true;
}

/// Its last report makes the job's other members stop too.
void Membership::yield_to_rival() {
  const Report& own = agreement_->report();
  if (own.stance == Stance::Gone) return;
  agreement_->quit();
  const std::lock_guard lock(mutex_);
  view_.failure = {Code::InvalidState,
                   "an older elastic job was founded at " + own.origin +
                       " and still runs, with a " + "member at " + own.rival +
                       ". This second job stops: start its ranks again " +
                       "to join that job, and check the checkpoints that they have written"};
}

void Membership::execute(const std::function<void()>& function) {
  const auto task = std::make_shared<std::packaged_task<void()>>([&] {
    function();
    has_news_ = true;
    digest();
  });
  std::future<void> done = task->get_future();
  boost::asio::post(context_, [task] { (*task)(); });
  done.get();
}

// ---- the program's side ----

EpochPtr Membership::seek(Stance stance, Clock::time_point deadline,
                          const std::string& more_tickets) {
  execute([&] {
    is_impatient_ = false;
    more_tickets_ = more_tickets;
    if (agreement_->report().stance != Stance::Gone) agreement_->seek(stance);
  });
  const auto begin = Clock::now();
  auto last_contact = begin;
  auto warn_after = config_.stall_warning;
  for (bool is_impatient = false;;) {
    std::unique_lock lock(mutex_);
    changed_.wait_for(lock, control::beat_interval(config_.heartbeat_timeout), [this] {
      return view_.epoch || view_.is_refused || !view_.failure.is_ok() || is_interrupted_;
    });
    const View view = view_;
    lock.unlock();
    if (is_interrupted_) throw Error(Code::Aborted, "the elastic job was aborted on this rank");
    if (!view.failure.is_ok()) throw Error(view.failure);
    if (view.epoch) return view.epoch;
    if (view.is_refused) {
      rejoin();
      return nullptr;
    }
    if (view.has_job_ended)
      throw Error(Code::PeerLost, "the job has ended before this rank could join it");
    if (view.will_found) continue;  // It waits for no other rank, so no timeout applies.
    const auto now = Clock::now();
    if (view.knows_job) last_contact = now;
    const auto waited = std::chrono::duration_cast<std::chrono::milliseconds>(now - begin);
    const auto complaint = [&] {
      return "this rank has waited " + control::duration_text(waited) + ": " + obstacle();
    };
    if (now >= deadline || now - last_contact >= config_.join_timeout)
      throw Error(Code::Timeout, complaint());
    if (warn_after.count() > 0 && waited >= warn_after) {
      log_.warn(complaint());
      warn_after *= 4;
    }
    if (waited >= config_.timeout && !std::exchange(is_impatient, true))
      execute([this] { is_impatient_ = true; });
  }
}

void Membership::begin_anew() {
  agreement_->quit();
  mesh_->publish(agreement_->report());
  const std::vector<std::string> known = agreement_->addresses();
  seeds_.insert(seeds_.begin(), known.begin(), known.end());
  seeds_.resize(std::min<std::size_t>(seeds_.size(), known.size() + 16));
  own_.id = random_id();
  own_.job = agreement_->report().job;
  own_.origin = agreement_->report().origin;
  agreement_ = std::make_unique<Agreement>(own_, false);
  published_ = 0;
  mesh_->replay();
}

std::string Membership::obstacle() {
  std::string text;
  execute([&] {
    text = may_found_ && !agreement_->latest()
               ? "it founds the job only when each address in join refuses the connection or knows "
                 "of no job, so start or remove the hosts that are silent"
               : agreement_->obstacle();
    if (const std::string tried = mesh_->complaints(); !tried.empty()) text += " (" + tried + ")";
  });
  return text;
}

void Membership::confirm() {
  execute([this] { agreement_->confirm(); });
}

void Membership::rejoin() {
  execute([this] { begin_anew(); });
}

void Membership::call(const Call& call) {
  execute([&] { agreement_->call(call); });
}

std::vector<Call> Membership::calls() const {
  const std::lock_guard lock(mutex_);
  return calls_;
}

void Membership::await_news(std::uint64_t& news, std::chrono::milliseconds timeout) {
  std::unique_lock lock(mutex_);
  changed_.wait_for(lock, timeout, [&] { return news_ != news; });
  news = news_;
}

void Membership::interrupt() {
  const std::lock_guard lock(mutex_);
  is_interrupted_ = true;
  changed_.notify_all();
}

void Membership::withdraw(const Status& why) {
  boost::asio::post(context_, [this, why] {
    agreement_->quit();
    has_news_ = true;
    const std::lock_guard lock(mutex_);
    view_.failure = why;
  });
}

void Membership::quit() noexcept try {
  if (!mesh_) return;
  if (!thread_.joinable()) return mesh_->close();
  boost::asio::post(context_, [this] {
    is_over_ = true;
    agreement_->quit();
    mesh_->publish(agreement_->report());
    mesh_->close();
  });
  thread_.join();
} catch (const std::exception& error) {
  log_.error(error.what());
}

}  // namespace tersum::elastic
