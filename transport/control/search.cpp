// The search for rank 0: a rank tries all its addresses and ports, and takes the first that
// answers.
#include <algorithm>
#include <map>
#include <optional>
#include <random>
#include <utility>

#include <boost/asio/steady_timer.hpp>

#include "transport/base/descriptor.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/join.hpp"
#include "transport/control/text.hpp"
#include "transport/host/processes.hpp"

namespace tersum::transport::control {
namespace {

class Search : public std::enable_shared_from_this<Search> {
 public:
  using Clock = std::chrono::steady_clock;

  enum class Goal : std::uint8_t { OwnRun, AnyRun };

  Search(boost::asio::io_context& context, const JoinRequest& request, Clock::time_point deadline,
         Goal goal)
      : context_(context), request_(request), goal_(goal), deadline_(deadline), timer_(context) {
    hosts_.push_back(request.root_host);
    hosts_.insert(hosts_.end(), request.other_root_hosts.begin(), request.other_root_hosts.end());
  }

  FoundRoot run();

 private:
  using Socket = boost::asio::ip::tcp::socket;
  using Endpoint = boost::asio::ip::tcp::endpoint;
  using ErrorCode = boost::system::error_code;
  using Milliseconds = std::chrono::milliseconds;

  static constexpr Milliseconds kHeadStart{100};  // of each host before the next
  static constexpr Milliseconds kLongestPause{500};
  static constexpr Milliseconds kAttemptTime{5000};

  /// From connecting to the greeting.
  struct Attempt {
    explicit Attempt(boost::asio::io_context& context) : socket(context) {}
    Socket socket;
    std::shared_ptr<Link> link;
    int descriptor = -1;  ///< of the link's socket
    Clock::time_point since = Clock::now();
  };
  struct Place {
    std::string name;  ///< "node1:29500"
    std::string error = "no answer to the attempt to connect";
    std::shared_ptr<Attempt> attempt;
  };

  /// A handler that does nothing once the place's present attempt is over.
  template <class Action>
  auto during_attempt(Place& place, Action action) {
    return [&place, action, self = weak_from_this(),
            of = std::weak_ptr(place.attempt)](const auto&... news) {
      const auto search = self.lock();
      const auto attempt = of.lock();
      if (search && attempt && !search->is_over()) ((*search).*action)(place, news...);
    };
  }
  bool is_over() const { return found_ || failure_; }
  bool may_be_elsewhere() const { return hosts_.size() > 1 || request_.root_ports.size() > 1; }
  void go_round();
  void try_host(const std::string& host);
  void connect(const Endpoint& endpoint, Place& place);
  ErrorCode open(Socket& socket, const Endpoint& endpoint) const;
  void on_connect(Place& place, const ErrorCode& error);
  void on_frame(Place& place, const FrameType& type, const ByteView& body);
  std::string why_not_own(const Place& place, const Greeting& greeting) const;
  void on_end(Place& place, const Status& why);
  static void give_up(Place& place, std::string error);
  std::string complaint(const std::string& when) const;

  boost::asio::io_context& context_;
  const JoinRequest& request_;
  const Goal goal_;
  const Clock::time_point deadline_, begun_ = Clock::now();
  std::vector<std::string> hosts_;
  boost::asio::steady_timer timer_;
  Milliseconds pause_{5}, warn_after_{5000};
  std::minstd_rand jitter_{std::random_device{}()};
  std::map<Endpoint, Place> places_;
  std::map<std::string, std::string> unknown_names_;  ///< with the resolver's error
  std::optional<FoundRoot> found_;
  std::optional<Status> failure_;
  std::string other_job_;  ///< who has answered in rank 0's place, and what to do
  bool lacks_descriptors_ = false;
};

FoundRoot Search::run() {
  go_round();
  while (!is_over()) {
    if (context_.stopped()) context_.restart();
    context_.run_one();
  }
  timer_.cancel();
  for (auto& [endpoint, place] : places_) give_up(place, {});
  if (found_) return std::move(*found_);
  throw Error(failure_.value_or(Status()));
}

void Search::go_round() {
  const auto now = Clock::now();
  if (now >= deadline_) {
    failure_.emplace(Code::Timeout, complaint("within " + duration_text(request_.join_timeout)),
                     std::string(), 0);
    return;
  }
  if (request_.warn && now - begun_ >= warn_after_) {
    request_.warn(complaint("for " + duration_text(warn_after_) + ", and keeps trying"));
    warn_after_ *= 4;
  }
  for (std::size_t i = 0; i < hosts_.size() && now - begun_ >= i * kHeadStart; ++i) {
    try_host(hosts_[i]);
  }
  // Random pauses, so that thousands of ranks do not come in step.
  const Milliseconds pause(std::uniform_int_distribution<Milliseconds::rep>(
      pause_.count() / 2, pause_.count())(jitter_));
  pause_ = std::min(pause_ * 2, kLongestPause);
  timer_.expires_at(std::min(Clock::now() + pause, deadline_));
  timer_.async_wait(while_alive(shared_from_this(), [](Search& self, const ErrorCode& error) {
    if (!error && !self.is_over()) self.go_round();
  }));
}

void Search::try_host(const std::string& host) {
  std::vector<Endpoint> endpoints;
  try {
    endpoints = resolve(host, 0);
    unknown_names_.erase(host);
  } catch (const Error& error) {  // names may appear later than the ranks
    unknown_names_[host] = error.status().message();
  }
  for (const std::uint16_t port : request_.root_ports) {
    for (Endpoint endpoint : endpoints) {
      endpoint.port(port);
      Place& place = places_[endpoint];
      place.name = endpoint_text(endpoint.address().to_string(), port);
      if (place.attempt && Clock::now() - place.attempt->since > kAttemptTime) {
        give_up(place, place.error);
      }
      if (!place.attempt) connect(endpoint, place);
    }
  }
}

void Search::connect(const Endpoint& endpoint, Place& place) {
  place.attempt = std::make_shared<Attempt>(context_);
  if (const ErrorCode error = open(place.attempt->socket, endpoint)) {
    lacks_descriptors_ |= out_of_descriptors(error.value());
    return give_up(place, error.message());
  }
  place.attempt->socket.async_connect(endpoint, during_attempt(place, &Search::on_connect));
}

Search::ErrorCode Search::open(Socket& socket, const Endpoint& endpoint) const {
  ErrorCode error;
  (void)socket.open(endpoint.protocol(), error);
  if (error || request_.interface.empty() || endpoint.address().is_loopback()) return error;
  for (const auto& address : interface_addresses(request_.interface)) {
    if (address.is_v4() != endpoint.address().is_v4()) continue;
    (void)socket.bind({address, 0}, error);
    return error;
  }
  return boost::asio::error::make_error_code(boost::asio::error::address_family_not_supported);
}

void Search::on_connect(Place& place, const ErrorCode& error) {
  if (error) return give_up(place, error.message());
  Socket& socket = place.attempt->socket;
  ErrorCode ignored;
  if (socket.local_endpoint(ignored) == socket.remote_endpoint(ignored)) {
    // Nobody listens, and TCP has connected the socket with itself (simultaneous open). Reset it,
    // or it would keep rank 0 from its port.
    (void)socket.set_option(boost::asio::socket_base::linger(true, 0), ignored);
    return give_up(place, "connection refused");
  }
  place.error = "connected, but " + request_.root_name + " does not answer";
  place.attempt->descriptor = socket.native_handle();
  place.attempt->link = std::make_shared<Link>(std::move(socket), kGreetingCap);
  place.attempt->link->read(during_attempt(place, &Search::on_frame),
                            during_attempt(place, &Search::on_end));
}

void Search::on_frame(Place& place, const FrameType& type, const ByteView& body) {
  if (type != FrameType::Greeting) {
    throw Error(Code::Protocol, "an unexpected control message during the join");
  }
  const Greeting greeting = decode_greeting(body);
  if (greeting.version != kProtocolVersion) {
    failure_.emplace(Code::Mismatch,
                     "the control protocol's version differs: " + request_.root_name + " speaks " +
                         std::to_string(greeting.version) + ", rank " +
                         std::to_string(request_.rank) + " speaks " +
                         std::to_string(kProtocolVersion) +
                         ": install the same version of Tersum everywhere");
  } else if (const std::string why = why_not_own(place, greeting); !why.empty()) {
    other_job_ = "At " + place.name + ", " + why;
    give_up(place, request_.root_name + " of another job answers");
  } else {
    place.attempt->link->pause();
    found_ = FoundRoot{std::move(place.attempt->link), greeting, place.name};
  }
}

/// Empty if the greeting is the one that is looked for.
std::string Search::why_not_own(const Place& place, const Greeting& greeting) const {
  if (goal_ == Goal::AnyRun) return {};
  if (greeting.run != request_.run && (request_.run != 0 || !greeting.run_name.empty()))
    return other_job_text(greeting) + " has answered. " + shared_address_advice(request_);
  if (request_.secret.empty() && leads_to_another_user(place.attempt->descriptor))
    return to_string(Refusal::User);
  return {};
}

void Search::on_end(Place& place, const Status& why) {
  if (why.code() != Code::Protocol) return give_up(place, why.message());
  if (may_be_elsewhere()) return give_up(place, "another program answers");
  failure_.emplace(Code::Protocol, place.name + " answers, but is not " + request_.root_name +
                                       " of a Tersum job: check " + request_.root_setting + " (" +
                                       why.message() + ")");
}

void Search::give_up(Place& place, std::string error) {
  place.error = std::move(error);
  if (place.attempt && place.attempt->link) place.attempt->link->close();
  place.attempt.reset();
}

std::string Search::complaint(const std::string& when) const {
  std::string tried;
  for (const auto& [name, error] : unknown_names_) tried += (tried.empty() ? "" : "; ") + error;
  for (const auto& [endpoint, place] : places_) {
    tried += (tried.empty() ? "" : "; ") + place.name + ": " + place.error;
  }
  // A server's port is part of its address.
  const std::string other_ports = request_.root_setting == "TERSUM_SERVERS"
                                      ? ""
                                      : ", or choose open ones with TERSUM_PORT_RANGE";
  const std::string what = "rank " + std::to_string(request_.rank) + " cannot reach " +
                           request_.root_name + " at " + root_text(request_) + " " + when + ": " +
                           tried;
  if (lacks_descriptors_) return what + ". Raise its limit of open files (ulimit -n)";
  if (!other_job_.empty()) return what + ". " + other_job_;
  return what + ". Check that it runs. If a firewall is in the way, open the port" + other_ports +
         ". If its host has another address, set " + request_.root_setting + " or TERSUM_INTERFACE";
}

}  // namespace

FoundRoot find_root(boost::asio::io_context& context, const JoinRequest& request,
                    std::chrono::steady_clock::time_point deadline) {
  return std::make_shared<Search>(context, request, deadline, Search::Goal::OwnRun)->run();
}

std::optional<Greeting> greeting_at_root(boost::asio::io_context& context,
                                         JoinRequest request) try {
  request.other_root_hosts.clear();
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(1);
  FoundRoot found =
      std::make_shared<Search>(context, request, deadline, Search::Goal::AnyRun)->run();
  found.link->close();
  return std::move(found.greeting);
} catch (const Error&) {
  return std::nullopt;
}

}  // namespace tersum::transport::control
