#include "src/tools/run/launcher.hpp"

#include <sys/signalfd.h>
#include <sys/wait.h>

#include <algorithm>
#include <cstdlib>
#include <filesystem>
#include <optional>

#include "src/tools/run/elastic.hpp"
#include "src/tools/run/guard.hpp"
#include "src/tools/run/link.hpp"
#include "src/tools/run/relay.hpp"

namespace tersum::tools {
namespace {

using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

constexpr int kHostLost = 255;  // as ssh has it
constexpr auto kToKillRanks = 3s;
constexpr auto kLateReport = 1s;

/// Whether a variable describes this host or this login, so that other hosts keep their own.
bool stays_here(const std::string& variable) {
  const auto names = {"SSH_",     "XDG_SESSION_", "XDG_RUNTIME_DIR=", "KRB5CCNAME=",
                      "DISPLAY=", "HOSTNAME=",    "TERSUM_HOST_ID=",  "TERSUM_ADVERTISE_ADDRESS="};
  return std::ranges::any_of(names, [&](const char* name) { return variable.starts_with(name); });
}

std::string quoted_for_shell(const std::string& text) {
  std::string quoted = "'";
  for (const char letter : text) quoted += letter == '\'' ? "'\\''" : std::string(1, letter);
  return quoted + "'";
}

/// The launcher's view of one host.
struct Agent {
  const Host& host;
  pid_t pid;  ///< of ssh, or of the agent itself on this machine; 0 once it has ended
  OutputSink input;
  Heartbeat heartbeat;
  std::string endpoint;       ///< empty until it is ready
  bool is_explained = false;  ///< the reason for its failure has been printed
  std::int64_t reached = 0;   ///< how far its running members of an elastic job have come
};

class Launcher {
 public:
  Launcher(const LaunchOptions& launch, const JobOptions& job) : launch_(launch), job_(job) {}
  int run();

 private:
  void start(std::size_t index);
  Message start_message(std::size_t index) const;
  void start_ranks();
  void turn();
  void on_output(Agent& agent, std::string& lines);
  void on_signal(int signal);
  void reap();
  void explain_end(const std::string& name, int code);
  void check_deadlines();
  void fail(int code);
  void abort();
  void send_all(const Message& message);

  const LaunchOptions& launch_;
  const JobOptions& job_;
  Relay relay_;
  std::vector<Agent> agents_;
  int signals_ = -1;
  Clock::time_point began_ = Clock::now(), first_failure_;
  std::optional<Clock::time_point> kill_at_;
  int exit_code_ = 0, interrupts_ = 0;
  bool has_started_ = false, has_finished_host_ = false;
  Ending ending_;
};

int Launcher::run() {
  signals_ = watch_signals();
  ::setenv("TERSUM_JOB", job_name().c_str(), 1);
  ::setenv("TERSUM_SECRET", job_secret().c_str(), 1);
  agents_.reserve(launch_.hosts.size());
  for (std::size_t index = 0; index < launch_.hosts.size(); ++index) start(index);
  const auto is_ready = [](const Agent& agent) { return !agent.endpoint.empty(); };
  while (std::ranges::any_of(agents_, &Agent::pid)) {
    turn();
    reap();
    check_deadlines();
    if (!has_started_ && !kill_at_ && std::ranges::all_of(agents_, is_ready)) start_ranks();
  }
  relay_.finish();
  if (job_.elastic && has_finished_host_ && interrupts_ == 0) exit_code_ = 0;
  if (ending_.code() != 0) exit_code_ = ending_.code();
  const auto write_backlog = [this] {
    while (relay_.has_backlog() && (!kill_at_ || Clock::now() < *kill_at_ + 1s)) turn();
  };
  write_backlog();
  if (exit_code_ == 0 && relay_.report_lost_output()) exit_code_ = 1;
  write_backlog();
  return exit_code_;
}

void Launcher::start(std::size_t index) {
  const Host& host = launch_.hosts[index];
  const std::string program = std::filesystem::read_symlink("/proc/self/exe");
  ChildOptions options;
  options.pipe_stdin = true;
  options.command = {program, "--agent"};
  if (!host.is_local) {
    // Nobody could answer a question of ssh. A shared connection would end with this job.
    options.command = {"ssh", "-T", "-oBatchMode=yes", "-oControlMaster=no"};
    options.command.insert(options.command.end(), launch_.ssh.begin(), launch_.ssh.end());
    options.command.insert(options.command.end(),
                           {"--", host.name, "exec " + quoted_for_shell(program) + " --agent"});
  }
  const Child child = start_child(options);
  agents_.push_back({host, child.pid, OutputSink(child.input), Heartbeat(job_.host_timeout), {}});
  agents_.back().input.add(encode(start_message(index)));
  relay_.add(child, {"", "", [this, index](auto& lines) { on_output(agents_[index], lines); }});
}

Message Launcher::start_message(std::size_t index) const {
  std::string layout;
  for (const Host& host : launch_.hosts) layout += std::to_string(host.ranks) + ",";
  Message message{"start",
                  launch_.version,
                  std::filesystem::current_path(),
                  std::to_string(index),
                  launch_.hosts[index].name,
                  layout,
                  std::to_string(launch_.arguments.size())};
  message.insert(message.end(), launch_.arguments.begin(), launch_.arguments.end());
  if (launch_.hosts[index].is_local) return message;
  for (const std::string& variable : all_inherited()) {
    if (!stays_here(variable)) message.push_back(variable);
  }
  return message;
}

void Launcher::start_ranks() {
  const auto address_of = [](const Agent& agent) {
    return agent.endpoint.substr(0, agent.endpoint.rfind(':'));
  };
  const auto remote =
      std::ranges::find_if(agents_, [](auto& agent) { return !agent.host.is_local; });
  Message go{"go"};
  for (Agent& agent : agents_) {
    std::string address = address_of(agent);
    if (address.empty()) address = own_address_towards(address_of(*remote));
    if (address.empty()) address = own_host_name();
    if (address.find(':') != address.npos) address.insert(0, 1, '[').push_back(']');
    go.push_back(address + agent.endpoint.substr(agent.endpoint.rfind(':')));
    agent.heartbeat.on_sign_of_life();
  }
  send_all(go);
  has_started_ = true;
}

void Launcher::turn() {
  std::vector<pollfd> polled{{signals_, POLLIN, 0}};
  for (const Agent& agent : agents_)
    polled.push_back({agent.input.backlog_bytes() > 0 ? agent.input.descriptor() : -1, POLLOUT, 0});
  relay_.wait(polled, std::min(agents_.front().heartbeat.interval_ms(), 500));
  for (std::size_t i = 0; i < agents_.size(); ++i) {
    if (polled[1 + i].revents) agents_[i].input.write_some();
  }
  for (signalfd_siginfo info; ::read(signals_, &info, sizeof(info)) == sizeof(info);) {
    if (info.ssi_signo != SIGCHLD) on_signal(static_cast<int>(info.ssi_signo));
  }
}

void Launcher::on_output(Agent& agent, std::string& lines) {
  agent.heartbeat.on_sign_of_life();
  for (const std::string& answer : take_answers(lines)) {
    const std::string value = answer.substr(answer.find(' ') + 1);
    if (answer.starts_with("ready ")) agent.endpoint = value;
    if (answer.starts_with("reached ")) agent.reached = std::stoll(value);
    if (answer.starts_with("ended ")) {
      const bool had_finished = ending_.has_finished();
      ending_.add(std::stoll(value), std::stoi(value.substr(value.find(' '))));
      if (!had_finished && ending_.has_finished()) send_all({"finished"});
    }
    if (!answer.starts_with("failed ")) continue;
    agent.is_explained = true;
    fail(std::stoi(value));
  }
}

void Launcher::on_signal(int signal) {
  const bool ends = signal != SIGUSR1 && signal != SIGUSR2;
  if (std::ranges::none_of(agents_, &Agent::pid)) return relay_.drop();
  if (signal == kAbandoned || (ends && (!has_started_ || ++interrupts_ >= kInterruptsToKill))) {
    if (exit_code_ == 0) exit_code_ = 128 + signal;
    abort();
  } else if (has_started_) {
    send_all({"signal", std::to_string(signal)});
  }
}

void Launcher::reap() {
  for (Agent& agent : agents_) {
    int status = 0;
    if (agent.pid == 0 || ::waitpid(agent.pid, &status, WNOHANG) <= 0) continue;
    agent.pid = 0;
    relay_.catch_up();  // its last words come before ours
    has_finished_host_ |= status == 0 && has_started_;
    if (status == 0 && has_started_) continue;
    const int code = WIFSIGNALED(status) || status == 0 ? kHostLost : WEXITSTATUS(status);
    ending_.add(agent.reached, code);  // its ranks have ended with it
    if (!agent.is_explained && !kill_at_) explain_end(agent.host.name, code);
    fail(code);
  }
}

void Launcher::explain_end(const std::string& name, int code) {
  if (!has_started_ && code == kHostLost) {
    relay_.say("cannot reach " + name + ": `ssh " + name + " true` must work without a question. " +
               "Check its name, that ssh knows its key, and that it accepts yours");
  } else if (!has_started_) {
    relay_.say("cannot start ranks on " + name + ". Each host needs this directory, and " +
               launch_.version + " at the same path");
  } else if (code == kHostLost) {
    relay_.say("lost the connection to " + name);
  } else if (exit_code_ == 0 && interrupts_ == 0) {
    relay_.say("the job has ended on " + name + " with code " + std::to_string(code));
  }
}

void Launcher::check_deadlines() {
  const auto now = Clock::now();
  for (Agent& agent : agents_) {
    if (agent.pid == 0) continue;
    if (kill_at_ && now >= *kill_at_) ::kill(-agent.pid, SIGKILL);
    if (kill_at_) continue;
    if (agent.heartbeat.is_due() && agent.input.backlog_bytes() == 0)
      agent.input.add(encode({"beat"}));
    if (!relay_.is_reading()) agent.heartbeat.on_sign_of_life();  // its beats wait in the pipe
    if (has_started_ && agent.heartbeat.is_peer_silent()) {
      relay_.say("lost the connection to " + agent.host.name + ": it has been silent for " +
                 std::to_string(job_.host_timeout.count()) + " ms (--timeout-host)");
    } else if (agent.endpoint.empty() && now - began_ > launch_.start_timeout) {
      relay_.say("cannot reach " + agent.host.name + ": it has not answered in " +
                 std::to_string(launch_.start_timeout.count()) + " ms (--timeout-start)");
    } else {
      continue;
    }
    agent.is_explained = true;
    agent.heartbeat.on_sign_of_life();
    ::kill(-agent.pid, SIGKILL);
  }
}

/// The first failure gives the exit code. But a rank that was killed may be reported a moment after
/// those that have missed it.
void Launcher::fail(int code) {
  if (exit_code_ != 0) {
    if (exit_code_ < 128 && code > 128 && Clock::now() - first_failure_ < kLateReport)
      exit_code_ = code;
    return;
  }
  exit_code_ = code;
  first_failure_ = Clock::now();
  if (!has_started_) return abort();
  if (!job_.elastic) send_all({"failed"});
}

/// The end of its input makes an agent kill its ranks. Hosts that are not ready have none.
void Launcher::abort() {
  if (kill_at_) return;
  kill_at_ = Clock::now() + (has_started_ ? kToKillRanks : 0s);
  for (Agent& agent : agents_) {
    agent.input.drop();
    if (has_started_) ::close(agent.input.descriptor());
  }
}

void Launcher::send_all(const Message& message) {
  for (Agent& agent : agents_) {
    if (agent.pid != 0 && !kill_at_) agent.input.add(encode(message));
  }
}

}  // namespace

int run_on_hosts(const LaunchOptions& launch, const JobOptions& job) {
  // Behind a guard, the heartbeats go on when the user stops tersum-run with Ctrl-Z.
  if (const auto exit_code = guard()) return *exit_code;
  return Launcher(launch, job).run();
}

}  // namespace tersum::tools
