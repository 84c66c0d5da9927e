#include "src/tools/run/launcher.hpp"

#include <sys/wait.h>

#include <algorithm>
#include <filesystem>
#include <list>
#include <map>
#include <optional>
#include <string_view>
#include <utility>

#include "src/tools/run/elastic.hpp"
#include "src/tools/run/guard.hpp"
#include "src/tools/run/io/relay.hpp"
#include "src/tools/run/remote.hpp"
#include "src/tools/run/signals.hpp"

namespace tersum::tools {
namespace {

using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

constexpr int kHostLost = 255;  // as ssh has it
constexpr auto kToKillRanks = 3s;
constexpr auto kLateReport = 1s;
constexpr auto kToReportMember = 3s;
constexpr auto kLongestTurn = 200ms;

/// Whether a variable describes this host or this login, so that other hosts keep their own.
bool stays_here(std::string_view variable) {
  const auto names = {"SSH_",     "XDG_SESSION_", "XDG_RUNTIME_DIR=", "KRB5CCNAME=",
                      "DISPLAY=", "HOSTNAME=",    "TERSUM_HOST_ID=",  "TERSUM_ADVERTISE_ADDRESS="};
  return variable.substr(0, variable.find('=')).ends_with("CUDA_VISIBLE_DEVICES") ||
         std::ranges::any_of(names, [&](const char* name) { return variable.starts_with(name); });
}

/// The LD_LIBRARY_PATH that the ranks get from us, which is empty if they get none.
std::string library_path_of(const JobOptions& job) {
  std::string path = inherited("LD_LIBRARY_PATH", "");
  for (const auto& [name, value] : job.environment)
    if (name == "LD_LIBRARY_PATH") path = value;
  return path;
}

/// The launcher's view of one host.
struct Agent {
  explicit Agent(const Host& its_host) : host(its_host) {}

  const Host& host;
  std::unique_ptr<Remote> remote;
  Message endpoint;           ///< null until it is ready
  bool is_explained = false;  ///< the reason for its failure has been printed
  std::int64_t reached = 0;   ///< how far its running members of an elastic job have come
  bool has_state = true;      ///< it has a member of that job, or may still found it
};

class Launcher {
 public:
  Launcher(const LaunchOptions& launch, const JobOptions& job) : launch_(launch), job_(job) {}
  int run();

 private:
  void start_agents();
  void start_ranks();
  void turn();
  void on_message(Agent& agent, const Message& message);
  void on_signal(int signal);
  void hold_full_streams();
  void reap();
  void explain_end(const std::string& name, int code);
  std::string fault_of(const Agent& agent) const;
  void check_deadlines();
  void check_state();
  void fail(int code, bool follows);
  void abort();
  void send_all(const Message& message);
  bool any_running() const;

  const LaunchOptions& launch_;
  const JobOptions& job_;
  Loop loop_;
  Signals signals_{loop_, [this](int signal) { on_signal(signal); }};
  Relay relay_{loop_, false};
  std::list<Agent> agents_;
  std::map<Stream, bool> is_held_;
  Clock::time_point began_ = Clock::now(), first_failure_;
  Clock::time_point state_seen_ = began_;
  std::optional<Clock::time_point> kill_at_;
  int exit_code_ = 0, interrupts_ = 0;
  bool has_started_ = false, has_finished_host_ = false;
  bool first_has_followed_ = false;
  Ending ending_;
};

int Launcher::run() {
  inherit({"TERSUM_JOB=" + job_name(), "TERSUM_SECRET=" + job_secret()});
  start_agents();
  const auto is_ready = [](const Agent& agent) { return !agent.endpoint.is_null(); };
  while (any_running()) {
    turn();
    reap();
    check_deadlines();
    if (job_.elastic) check_state();
    if (!has_started_ && !kill_at_ && std::ranges::all_of(agents_, is_ready)) start_ranks();
    hold_full_streams();
  }
  if (job_.elastic && has_finished_host_ && interrupts_ == 0) exit_code_ = 0;
  if (ending_.code() != 0) exit_code_ = ending_.code();
  return relay_.finish(exit_code_, [this] { turn(); });
}

void Launcher::start_agents() {
  Message start{{"type", "start"},
                {"version", launch_.version},
                {"directory", to_bytes(std::filesystem::current_path().string())},
                {"arguments", to_bytes(launch_.arguments)},
                {"ignored_signals", ignored_signals()}};
  for (const Host& host : launch_.hosts) start["layout"].push_back(host.ranks);
  std::vector<std::string> variables = all_inherited();
  std::erase_if(variables, stays_here);
  for (const Host& host : launch_.hosts) {
    start["index"] = agents_.size();
    start["name"] = to_bytes(host.name);
    start["is_remote"] = !host.is_local;
    start["variables"] = host.is_local ? Message::array() : to_bytes(variables);
    Agent& agent = agents_.emplace_back(host);
    agent.remote = std::make_unique<Remote>(
        loop_, relay_, start_agent(host, launch_.ssh, library_path_of(job_)), job_.host_timeout,
        [this, &agent](const Message& message) { on_message(agent, message); });
    agent.remote->send(start);
  }
}

void Launcher::start_ranks() {
  const auto remote =
      std::ranges::find_if(agents_, [](auto& agent) { return !agent.host.is_local; });
  Message go{{"type", "go"}};
  for (Agent& agent : agents_) {
    std::string address = agent.endpoint.at("address");
    if (address.empty()) address = own_address_towards(remote->endpoint.at("address"));
    if (address.empty()) address = own_host_name();
    go["endpoints"].push_back({{"address", address}, {"port", agent.endpoint.at("port")}});
    agent.remote->heartbeat.on_sign_of_life();
  }
  send_all(go);
  has_started_ = true;
}

void Launcher::turn() {
  loop_.wait(std::min(agents_.front().remote->heartbeat.interval(), kLongestTurn));
}

void Launcher::on_message(Agent& agent, const Message& message) {
  const Message& type = message.at("type");
  if (type == "output") {
    relay_.print(message.at("stream"), text_in(message.at("lines")));
    hold_full_streams();
  } else if (type == "ready") {
    agent.endpoint = message;
    loop_.wake();
  } else if (type == "reached") {
    agent.reached = message.at("count");
  } else if (type == "state") {
    agent.has_state = message.at("is_here");
  } else if (type == "ended") {
    const bool had_finished = ending_.has_finished();
    ending_.add(message.at("count"), message.at("code"));
    if (!had_finished && ending_.has_finished()) send_all({{"type", "finished"}});
  } else if (type == "failed") {
    agent.is_explained = true;
    fail(message.at("code"), message.at("follows"));
  }
}

void Launcher::on_signal(int signal) {
  const bool ends = asks_to_end(signal);
  if (ends) relay_.interrupt(signal);
  if (signal == kAbandoned || (ends && (!has_started_ || ++interrupts_ >= kInterruptsToKill))) {
    if (exit_code_ == 0) exit_code_ = 128 + signal;
    relay_.hurry();
    abort();
  } else if (has_started_) {
    send_all({{"type", "signal"}, {"number", signal}});
  }
}

/// The agents stop reading their ranks. If we stopped reading them, their beats would wait too.
void Launcher::hold_full_streams() {
  for (const Stream stream : kStreams) {
    const bool is_full = has_started_ && relay_.is_full(stream);
    if (std::exchange(is_held_[stream], is_full) != is_full)
      send_all({{"type", "hold"}, {"stream", stream}, {"is_held", is_full}});
  }
}

void Launcher::reap() {
  for (Agent& agent : agents_) {
    const std::optional<int> ended = agent.remote->reap();
    if (!ended) continue;
    const int status = *ended;
    // What it has sent may have been damaged or too much.
    const bool is_well = status == 0 && has_started_ && agent.remote->fault().empty();
    has_finished_host_ |= is_well;
    if (is_well) continue;
    const int code = WIFSIGNALED(status) || status == 0 ? kHostLost : WEXITSTATUS(status);
    ending_.add(agent.reached, code);  // its ranks have ended with it
    if (!agent.is_explained && !kill_at_) explain_end(agent.host.name, code);
    fail(code, first_has_followed_);
  }
}

void Launcher::explain_end(const std::string& name, int code) {
  if (!has_started_ && code == kHostLost) {
    relay_.say("cannot reach " + name + ": `ssh " + name + " true` must work without a question. " +
               "Check its name, that ssh knows its key, and that it accepts yours");
  } else if (!has_started_) {
    relay_.say("cannot start ranks on " + name + ". Each host needs this directory, and " +
               launch_.version + " at the same path. Libraries that its system lacks must be " +
               "in a folder of your LD_LIBRARY_PATH there");
  } else if (code == kHostLost) {
    relay_.say("lost the connection to " + name);
  } else if (exit_code_ == 0 && interrupts_ == 0) {
    relay_.say("the job has ended on " + name + " with code " + std::to_string(code));
  }
}

/// Why a host that runs must be given up; empty if it need not.
std::string Launcher::fault_of(const Agent& agent) const {
  if (has_started_ && agent.remote->heartbeat.is_peer_silent()) {
    return "it has been silent for " + std::to_string(job_.host_timeout.count()) +
           " ms (--timeout-host)";
  }
  if (agent.endpoint.is_null() && Clock::now() - began_ > launch_.start_timeout) {
    return "it has not answered in " + std::to_string(launch_.start_timeout.count()) +
           " ms (--timeout-start)";
  }
  return agent.remote->fault();
}

void Launcher::check_deadlines() {
  for (Agent& agent : agents_) {
    Remote& remote = *agent.remote;
    if (kill_at_ && Clock::now() >= *kill_at_) remote.kill();
    if (kill_at_ || !remote.is_running() || remote.is_killed()) continue;
    remote.beat();
    const std::string fault = fault_of(agent);
    if (fault.empty()) continue;
    relay_.say((has_started_ ? "lost the connection to " : "cannot reach ") + agent.host.name +
               ": " + fault);
    agent.is_explained = true;
    remote.kill();
  }
}

/// Only the launcher sees that no host has a member. A newcomer may just have become one, though.
void Launcher::check_state() {
  const auto has_state = [](const Agent& agent) {
    return agent.has_state && agent.remote->is_running();
  };
  if (ending_.has_finished() || std::ranges::any_of(agents_, has_state)) {
    state_seen_ = Clock::now();
  } else if (Clock::now() - state_seen_ > kToReportMember) {
    state_seen_ = Clock::now();
    send_all({{"type", "lost"}});
  }
}

/// The first failure gives the exit code. But a rank that was killed may be reported a moment after
/// those that have missed it, and one that cleans up may end long after its followers.
void Launcher::fail(int code, bool follows) {
  if (exit_code_ != 0 && !(first_has_followed_ && !follows)) {
    const bool is_late_report = has_started_ && Clock::now() - first_failure_ < kLateReport;
    if (exit_code_ < 128 && code > 128 && is_late_report) exit_code_ = code;
    return;
  }
  exit_code_ = code;
  first_has_followed_ = follows;
  first_failure_ = Clock::now();
  if (!has_started_) return abort();
  if (!job_.elastic) send_all({{"type", "failed"}, {"follows", follows}});
}

/// The end of its input makes an agent kill its ranks. Hosts that are not ready have none.
void Launcher::abort() {
  if (kill_at_) return;
  kill_at_ = Clock::now() + (has_started_ ? kToKillRanks : 0s);
  if (!has_started_) return;
  for (Agent& agent : agents_) agent.remote->close_input();
}

void Launcher::send_all(const Message& message) {
  for (Agent& agent : agents_) agent.remote->send(message);
}

bool Launcher::any_running() const {
  return std::ranges::any_of(agents_, [](auto& agent) { return agent.remote->is_running(); });
}

}  // namespace

int run_on_hosts(const LaunchOptions& launch, const JobOptions& job) {
  return return_once([&] {
    // Behind a guard, the heartbeats go on when the user stops tersum-run with Ctrl-Z.
    if (const auto exit_code = guard()) return *exit_code;
    return Launcher(launch, job).run();
  });
}

}  // namespace tersum::tools
