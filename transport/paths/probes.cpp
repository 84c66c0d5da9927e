#include "transport/paths/probes.hpp"

#include <sys/socket.h>

#include <algorithm>
#include <chrono>
#include <utility>

#include <boost/asio/executor_work_guard.hpp>
#include <boost/asio/read.hpp>
#include <boost/asio/write.hpp>

#include "transport/base/network_interfaces.hpp"
#include "transport/paths/plan.hpp"

namespace tersum::transport {
namespace probes {
namespace {

using boost::asio::ip::tcp;
using boost::system::error_code;
using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

constexpr auto kHeadStart = 100ms;     // of each address before the next
constexpr auto kConnectTime = 2500ms;  // a lost SYN is sent again after a second
constexpr auto kAnswerTime = 10s;      // the kernel connects at once, but a process may be late
constexpr std::size_t kHostsAtOnce = 64, kMostProbers = 512;
constexpr std::size_t kLoadBytes = 256 << 10;

control::Digest name_of(const control::Nonce& identity) {
  return control::hmac_sha256(identity, {control::as_bytes("tersum port")});
}
/// Only who knows the offer gets a load.
control::Digest request_for_load(const control::Nonce& identity) {
  return control::hmac_sha256(identity, {control::as_bytes("tersum load")});
}

void run_a_moment(boost::asio::io_context& context) {
  if (context.stopped()) context.restart();
  const auto keeps_waiting = boost::asio::make_work_guard(context);
  context.run_one_for(5ms);
}

/// One connection to a probed port.
struct Attempt : std::enable_shared_from_this<Attempt> {
  enum class State { Connecting, Connected, Answered, Failed };

  Attempt(boost::asio::io_context& context, const HostOffer& host, std::size_t index)
      : socket(context), to(host.address(index), host.port), expected(name_of(host.identity)) {}

  void start(const TcpSettings& settings) {
    error_code error;
    (void)socket.open(to.protocol(), error);
    if (error) return fail(error.message());
    settings.apply(socket.native_handle());
    socket.async_connect(to, [self = shared_from_this()](const error_code& failed) {
      failed ? self->fail(failed.message()) : self->read_name();
    });
  }
  void read_name() {
    if (state == State::Failed) return;
    state = State::Connected;
    boost::asio::async_read(socket, boost::asio::buffer(name),
                            [self = shared_from_this()](const error_code& failed, std::size_t) {
                              if (failed) return self->fail("it hangs up");
                              if (self->name != self->expected) {
                                return self->fail("somebody else answers");
                              }
                              if (self->state != State::Failed) self->state = State::Answered;
                            });
  }
  /// Counts what arrives, without copying it.
  void drain() {
    socket.async_wait(
        tcp::socket::wait_read, [self = shared_from_this()](const error_code& failed) {
          if (failed || self->state == State::Failed) return;
          const ssize_t n =
              ::recv(self->socket.native_handle(), nullptr, 1 << 26, MSG_TRUNC | MSG_DONTWAIT);
          if (n == 0 || (n < 0 && errno != EAGAIN && errno != EINTR))
            return self->fail("it hangs up");
          self->received += static_cast<std::size_t>(std::max<ssize_t>(n, 0));
          self->drain();
        });
  }
  void expire() {
    const auto age = Clock::now() - begun;
    if (state == State::Connecting && age > kConnectTime) fail("no answer");
    if (state == State::Connected && age > kAnswerTime) fail("connected, but no answer");
  }
  void fail(const std::string& why) {
    if (std::exchange(state, State::Failed) != State::Failed) error_text = why;
    error_code ignored;
    (void)socket.close(ignored);
  }

  tcp::socket socket;
  const tcp::endpoint to;
  const control::Digest expected;
  const Clock::time_point begun = Clock::now();
  control::Digest name{};
  State state = State::Connecting;
  std::string error_text;
  std::size_t received = 0;
};

/// The attempts at one host.
class Race {
 public:
  Race(const HostOffer& host, ProbeResult& result) : host_(host), result_(result) {}
  ~Race() {
    for (const auto& attempt : attempts_) attempt->fail({});
  }
  Race(const Race&) = delete;
  Race& operator=(const Race&) = delete;

  /// True when it is decided.
  bool go_on(boost::asio::io_context& context, const TcpSettings& settings) {
    bool all_failed = true;
    for (std::size_t i = 0; i < attempts_.size(); ++i) {
      Attempt& attempt = *attempts_[i];
      attempt.expire();
      all_failed &= attempt.state == Attempt::State::Failed;
      if (attempt.state != Attempt::State::Answered) continue;
      const double seconds = speed_of(attempt.socket.native_handle()).round_trip_seconds;
      result_.finding.address = static_cast<std::uint8_t>(i + 1);
      result_.finding.round_trip_ticks =
          static_cast<std::uint16_t>(std::min(seconds / Finding::kTick, 65535.0));
      return true;
    }
    if (attempts_.size() < host_.address_count) {
      if (all_failed || Clock::now() - attempts_.back()->begun > kHeadStart) {
        attempts_.push_back(std::make_shared<Attempt>(context, host_, attempts_.size()));
        attempts_.back()->start(settings);
      }
      return false;
    }
    if (!all_failed) return false;
    for (const auto& attempt : attempts_) {
      result_.tried += (result_.tried.empty() ? "" : "; ") +
                       control::endpoint_text(attempt->to.address().to_string(), host_.port) +
                       ": " + attempt->error_text;
    }
    return true;
  }

 private:
  const HostOffer& host_;
  ProbeResult& result_;
  std::vector<std::shared_ptr<Attempt>> attempts_;
};

}  // namespace
}  // namespace probes

struct ProbedPort::Prober {
  boost::asio::ip::tcp::socket socket;
  control::Digest request{};
};

std::shared_ptr<ProbedPort> ProbedPort::open(boost::asio::io_context& context, Descriptor listener,
                                             const control::Nonce& identity) {
  auto port = std::make_shared<ProbedPort>(context, identity);
  const auto protocol = local_endpoint(listener.get()).protocol();
  port->not_for_children_.emplace(listener.get());
  port->acceptor_.assign(protocol, listener.release());
  port->accept();
  return port;
}

Descriptor ProbedPort::release() {
  probers_.clear();
  not_for_children_.reset();
  return Descriptor(acceptor_.release());
}

void ProbedPort::accept() {
  acceptor_.async_accept([weak = weak_from_this()](const boost::system::error_code& error,
                                                   boost::asio::ip::tcp::socket socket) {
    const auto self = weak.lock();
    if (!self || !self->acceptor_.is_open()) return;
    const bool needs_room = error || self->probers_.size() >= probes::kMostProbers;
    if (needs_room && !self->probers_.empty()) self->probers_.pop_front();
    if (!error) self->hear(std::make_shared<Prober>(Prober{std::move(socket)}));
    self->accept();
  });
}

void ProbedPort::hear(const std::shared_ptr<Prober>& prober) {
  const control::Digest name = probes::name_of(identity_);
  if (!write_small(prober->socket.native_handle(), name.data(), name.size())) return;
  probers_.push_back(prober);
  prober->socket.async_wait(
      boost::asio::ip::tcp::socket::wait_read,
      [weak = weak_from_this(), of = std::weak_ptr(prober)](const boost::system::error_code&) {
        const auto self = weak.lock();
        const auto who = of.lock();
        if (!self || !who) return;
        std::size_t have = 0;
        const bool asks = read_exactly(who->socket.native_handle(), who->request.data(),
                                       who->request.size(), have) == 1 &&
                          control::equal_in_constant_time(
                              who->request, probes::request_for_load(self->identity_));
        asks ? load(who) : static_cast<void>(self->probers_.remove(who));
      });
}

void ProbedPort::load(const std::shared_ptr<Prober>& prober) {
  static std::array<std::byte, probes::kLoadBytes> zeros;
  prober->socket.async_write_some(
      boost::asio::buffer(zeros),
      [of = std::weak_ptr(prober)](const boost::system::error_code& error, std::size_t) {
        if (const auto who = of.lock(); who && !error) load(who);
      });
}

std::vector<ProbeResult> probe_hosts(boost::asio::io_context& context,
                                     std::span<const HostOffer* const> hosts,
                                     const TcpSettings& settings) {
  std::vector<ProbeResult> results(hosts.size());
  std::list<probes::Race> races;
  for (std::size_t next = 0;;) {
    for (; next < hosts.size() && races.size() < probes::kHostsAtOnce; ++next) {
      if (hosts[next] != nullptr) races.emplace_back(*hosts[next], results[next]);
    }
    std::erase_if(races, [&](probes::Race& race) { return race.go_on(context, settings); });
    if (races.empty() && next == hosts.size()) return results;
    probes::run_a_moment(context);
  }
}

double measure_bytes_in_flight(boost::asio::io_context& context, const HostOffer& host,
                               const Finding& finding, const TcpSettings& settings) {
  using probes::Attempt;
  using probes::Clock;
  using Seconds = std::chrono::duration<double>;
  constexpr int kPeriods = 11;  // two for the greeting; then TCP's window doubles in each
  constexpr double kLongest = 5;
  const double round_trip = finding.round_trip_seconds(), period = std::max(round_trip, 0.01);
  const control::Digest request = probes::request_for_load(host.identity);
  std::vector<std::shared_ptr<Attempt>> waiting, loaded;
  for (int i = 0; i < kMostConnections; ++i) {
    waiting.push_back(std::make_shared<Attempt>(context, host, finding.address - 1u));
    waiting.back()->start(settings);
  }
  double most = 0;
  const auto begun = Clock::now();
  for (int i = 0; i < kPeriods && connections_for(most) < kMostConnections &&
                  Seconds(Clock::now() - begun).count() < kLongest;
       ++i) {
    const auto since = Clock::now();
    while (Seconds(Clock::now() - since).count() < period) {
      probes::run_a_moment(context);
      std::erase_if(waiting, [&](const auto& attempt) {
        if (attempt->state != Attempt::State::Answered) return false;
        (void)write_small(attempt->socket.native_handle(), request.data(), request.size());
        loaded.emplace_back(attempt)->drain();
        return true;
      });
    }
    std::size_t bytes = 0;
    for (const auto& attempt : loaded) bytes += std::exchange(attempt->received, 0);
    const double seconds = Seconds(Clock::now() - since).count();
    most = std::max(most, static_cast<double>(bytes) * round_trip / seconds);
  }
  for (const auto* attempts : {&waiting, &loaded}) {
    for (const auto& attempt : *attempts) attempt->fail({});
  }
  return most;
}

}  // namespace tersum::transport
