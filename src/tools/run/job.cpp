#include "src/tools/run/job.hpp"

#include <signal.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <filesystem>
#include <iostream>
#include <numeric>
#include <optional>
#include <system_error>

#include "src/base/followers.hpp"
#include "src/tools/run/child.hpp"
#include "src/tools/run/elastic.hpp"
#include "src/tools/run/family.hpp"
#include "src/tools/run/guard.hpp"
#include "src/tools/run/io/relay.hpp"
#include "src/tools/run/port.hpp"
#include "src/tools/run/settings.hpp"
#include "src/tools/run/shared_memory.hpp"
#include "src/tools/run/signals.hpp"

namespace tersum::tools {
namespace {

using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

constexpr auto kTermToKill = 1s;
constexpr auto kBetweenKills = 20ms;
constexpr auto kBetweenLooks = 200ms;
constexpr auto kHangs = 4s;  // without a sign of activity: a pause of a few seconds is none yet
constexpr auto kMoment = 200ms;
// What tells a rank who it is: Tersum's variables, and PyTorch's.
constexpr std::array<std::string_view, 4> kTersumPlace = {"TERSUM_RANK", "TERSUM_SIZE",
                                                          "TERSUM_LOCAL_RANK", "TERSUM_LOCAL_SIZE"};
constexpr std::array<std::string_view, 4> kTorchPlace = {"RANK", "WORLD_SIZE", "LOCAL_RANK",
                                                         "LOCAL_WORLD_SIZE"};
constexpr std::array<std::string_view, 4> kHorovodPlace = {
    "HOROVOD_RANK", "HOROVOD_SIZE", "HOROVOD_LOCAL_RANK", "HOROVOD_LOCAL_SIZE"};
constexpr std::array<std::string_view, 5> kJobVariables = {
    "TERSUM_ROOT", "TERSUM_SECRET", "TERSUM_JOB", "MASTER_ADDR", "MASTER_PORT"};

[[noreturn]] void fail(const std::string& what) {
  throw std::system_error(errno, std::generic_category(), what);
}

std::string random_hex(std::size_t bytes) {
  std::vector<unsigned char> values(bytes);
  if (::getrandom(values.data(), bytes, 0) != static_cast<ssize_t>(bytes)) {
    fail("cannot get random numbers");
  }
  std::string text;
  for (const unsigned char value : values) {
    text += "0123456789abcdef"[value >> 4];
    text += "0123456789abcdef"[value & 15];
  }
  return text;
}

struct Rank {
  pid_t pid = -1;
  bool running = false;
};

class Job {
 public:
  Job(const JobOptions& options, HostPart part, const SharedMemoryFolder& shared_memory)
      : options_(options), part_(std::move(part)), shared_memory_(shared_memory) {}
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;
  ~Job() { ::close(followers_); }

  int run();

 private:
  enum class Stage { Running, Grace, Terminated, Killed, Over };

  void start_all();
  bool try_start(int rank);
  void start(int rank);
  void place(int rank, ChildOptions& child) const;
  bool replaces() const { return slots_ && stage_ == Stage::Running; }
  bool tend();
  void turn();
  void follow_launcher();
  void on_message(const Message& message);
  void abandon();
  void on_signal(int signal);
  void forward(int signal);
  bool reap();
  void on_exit(int rank, int wait_status);
  bool is_first_failure(bool killed, bool follows) const;
  bool is_follower(int rank) const;
  void advance();
  void enter(Stage stage, Clock::duration until_next);
  bool any_running() const;
  void say(const std::string& text) { relay_.say(part_.inbox ? part_.name + ": " + text : text); }
  void set_failure(int code, bool follows = false);
  /// The number of ranks on the first `hosts` hosts.
  int ranks_before(std::size_t hosts) const {
    return std::accumulate(part_.layout.data(), part_.layout.data() + hosts, 0);
  }
  int global(int rank) const { return ranks_before(part_.index) + rank; }

  const JobOptions& options_;
  const HostPart part_;
  const SharedMemoryFolder& shared_memory_;
  Loop loop_;
  Signals signals_{loop_, [this](int signal) { on_signal(signal); }};
  Relay relay_{loop_, part_.inbox != nullptr};
  std::string name_, secret_;
  std::optional<ElasticSlots> slots_;
  std::vector<Rank> ranks_;
  Stage stage_ = Stage::Running;
  std::optional<Clock::time_point> next_stage_;
  int interrupts_ = 0;
  int exit_code_ = 0;
  bool first_was_killed_ = false, first_has_followed_ = false;
  const int followers_ = ::memfd_create(followers::kFileName, MFD_CLOEXEC);
  Clock::time_point first_failure_{};
  Activity activity_;
  Clock::time_point last_look_{};
  Clock::time_point last_active_{};
  bool direct_ = false;
  bool abandoned_ = false;  // nobody guards this process any more
};

int Job::run() {
  std::unique_ptr<PipeReader> from_launcher;
  if (part_.inbox) from_launcher = part_.inbox->listen(loop_);
  adopt_orphans();
  direct_ = options_.ranks == 1 || (options_.elastic && !options_.prefix);
  direct_ &= ::isatty(STDOUT_FILENO) == 1;
  direct_ &= !part_.inbox && options_.output_folder.empty();
  start_all();
  while (tend()) {
    // What the ranks have left behind ends with them.
    if (!any_running() && !replaces() && stage_ < Stage::Terminated)
      enter(Stage::Terminated, kTermToKill);
    advance();
    if (stage_ == Stage::Killed && !any_running() && !next_stage_) break;
    turn();
  }
  stage_ = Stage::Over;
  next_stage_.reset();
  return relay_.finish(exit_code_, [this] { turn(); });
}

void Job::start_all() {
  // Given ones are those of parameter servers, which are no ranks.
  const bool is_open = options_.elastic && !options_.elastic->host.empty();  // to other hosts
  name_ = is_open && read_setting("TERSUM_JOB").empty() ? Config().job : job_name();
  secret_ = job_secret();
  ranks_.resize(static_cast<std::size_t>(options_.ranks));
  if (options_.elastic) {
    slots_.emplace(
        options_, [this](const std::string& text) { say(text); },
        [this](const Message& message) { relay_.send(message); });
  }
  for (int rank = 0; !slots_ && rank < options_.ranks && try_start(rank);) ++rank;
}

/// False if no process of the job is left, and none is to come.
bool Job::tend() {
  const bool left = reap();
  if (!replaces()) return left;
  slots_->look();
  while (const auto slot = slots_->due()) {
    if (!try_start(*slot)) return reap();
  }
  const auto outcome = slots_->outcome();
  if (!outcome) return true;
  exit_code_ = *outcome;
  enter(Stage::Terminated, kTermToKill);
  return reap();
}

bool Job::try_start(int rank) try {
  start(rank);
  return true;
} catch (const std::system_error& error) {
  const int code = error.code().value();
  say(code == ENOENT ? "program not found: " + options_.command.front()
                     : "cannot start rank " + std::to_string(global(rank)) + ": " + error.what());
  set_failure(code == ENOENT ? 127 : 126);
  enter(Stage::Killed, kTermToKill);
  return false;
}

/// Tells a rank of a fixed group who it is.
void Job::place(int rank, ChildOptions& child) const {
  const std::array<std::string, kJobVariables.size()> values = {
      part_.root, secret_, name_, part_.master_address, std::to_string(part_.master_port)};
  for (std::size_t i = 0; i < values.size(); ++i)
    child.environment.emplace_back(kJobVariables[i], values[i]);
  const auto set = [&](std::string_view name, auto number) {
    child.environment.emplace_back(name, std::to_string(number));
  };
  const std::array place = {global(rank), ranks_before(part_.layout.size()), rank, options_.ranks};
  for (std::size_t i = 0; i < place.size(); ++i) {
    set(kTersumPlace[i], place[i]);
    set(kTorchPlace[i], place[i]);
    if (!options_.horovod.empty()) set(kHorovodPlace[i], place[i]);
  }
  const std::string path = "/proc/" + std::to_string(::getpid()) + "/fd/";
  child.environment.emplace_back(followers::kVariable, path + std::to_string(followers_));
  if (options_.horovod.empty()) return;
  const auto has_this_local_rank = [rank](int ranks) { return ranks > rank; };
  const int* const hosts = part_.layout.data();
  set("HOROVOD_CROSS_RANK", std::count_if(hosts, hosts + part_.index, has_this_local_rank));
  set("HOROVOD_CROSS_SIZE", std::ranges::count_if(part_.layout, has_this_local_rank));
  child.environment.emplace_back("HOROVOD_HOSTNAME", part_.name);
}

void Job::start(int rank) {
  ChildOptions child;
  child.command = options_.command;
  child.environment = options_.environment;
  if (slots_) {
    child.environment.emplace_back("TERSUM_JOB", name_);
    child.environment.emplace_back("TERSUM_SECRET", secret_);
    slots_->prepare(rank, child);
  } else {
    place(rank, child);
  }
  child.python_path = options_.horovod;
  if (!options_.torch.empty())
    child.python_path.append(child.python_path.empty() ? "" : ":").append(options_.torch);
  if (!shared_memory_.path().empty()) child.defaults = {{"UCX_POSIX_DIR", shared_memory_.path()}};
  // Ranks run in the background of a terminal, where reading from it would stop them.
  child.inherit_stdin = (rank == 0 || slots_) && !part_.inbox && ::isatty(STDIN_FILENO) != 1;
  child.inherit_output = direct_;
  if (direct_) child.ignored_signals = {SIGTTOU};  // under `stty tostop`, writing would stop it
  RankOutput output;
  output.rank = rank;
  const std::string number = std::to_string(global(rank));
  if (options_.prefix) output.prefix.append("[").append(number).append("] ");
  if (!options_.output_folder.empty()) {
    const std::size_t digits = std::to_string(ranks_before(part_.layout.size()) - 1).size();
    const std::string zeros(digits - number.size(), '0');
    output.folder = options_.output_folder + "/rank." + zeros + number;
    std::filesystem::create_directories(output.folder);
  }
  const Child started = start_child(child);
  ranks_[static_cast<std::size_t>(rank)] = {started.pid, true};
  if (slots_) slots_->on_start(rank, started.pid);
  output.pipes = {started.output, started.error};
  if (!direct_) relay_.add(output);
}

void Job::turn() {
  Clock::duration longest = stage_ == Stage::Killed ? kBetweenKills : kBetweenLooks;
  if (next_stage_) longest = std::min(longest, *next_stage_ - Clock::now());
  if (part_.inbox) longest = std::min<Clock::duration>(longest, part_.inbox->heartbeat.interval());
  loop_.wait(longest);
  if (part_.inbox && !abandoned_) follow_launcher();
}

void Job::follow_launcher() {
  Inbox& inbox = *part_.inbox;
  while (const auto message = inbox.next()) on_message(*message);
  if (inbox.heartbeat.is_due()) relay_.send({{"type", "beat"}});
  if (!inbox.is_broken()) return;
  if (exit_code_ == 0) exit_code_ = 1;
  abandon();
}

void Job::on_message(const Message& message) {
  const Message& type = message.at("type");
  if (type == "signal") signals_.add_from_launcher(message.at("number"));
  if (type == "hold") relay_.hold(message.at("stream"), message.at("is_held"));
  if (type == "finished" && slots_) slots_->finish();
  if (type == "lost" && replaces()) slots_->on_loss_everywhere();
  if (type != "failed") return;
  first_has_followed_ = message.at("follows");
  if (stage_ != Stage::Running || !any_running()) return;
  exit_code_ = 1;
  first_failure_ = last_active_ = Clock::now();
  enter(Stage::Grace, options_.grace);
}

void Job::abandon() {
  abandoned_ = true;
  relay_.hurry();
  if (stage_ != Stage::Over) enter(Stage::Killed, kTermToKill);
}

void Job::set_failure(int code, bool follows) {
  exit_code_ = code;
  first_has_followed_ = follows;
  relay_.send({{"type", "failed"}, {"code", code}, {"follows", follows}});
}

void Job::on_signal(int signal) {
  if (signal != kAbandoned) return forward(signal);
  if (part_.inbox && exit_code_ == 0) {
    say("tersum-run was killed on this host");
    set_failure(128 + SIGKILL);
  }
  abandon();
}

void Job::forward(int signal) {
  // An agent's output never waits for the user, and it is the launcher that gives up on a reader.
  if (asks_to_end(signal) && !part_.inbox) relay_.interrupt(signal);
  if (replaces() && asks_to_end(signal)) {
    exit_code_ = 128 + signal;
    last_active_ = Clock::now();
    enter(Stage::Grace, options_.grace);
  }
  for (const Rank& rank : ranks_) {
    if (rank.running) ::kill(-rank.pid, signal);
  }
  if (!asks_to_end(signal) || !any_running()) return;
  if (++interrupts_ >= kInterruptsToKill && stage_ < Stage::Killed) {
    say("interrupted again: killing all ranks");
    enter(Stage::Killed, kTermToKill);
  }
}

/// False if no process of the job is left.
bool Job::reap() {
  std::vector<std::pair<int, int>> exits;  // rank, wait status
  int wait_status = 0;
  pid_t pid;
  while ((pid = ::waitpid(-1, &wait_status, WNOHANG)) > 0) {
    const auto found = std::ranges::find(ranks_, pid, &Rank::pid);
    if (found == ranks_.end()) continue;  // an orphan
    *found = {};
    exits.emplace_back(found - ranks_.begin(), wait_status);
  }
  const bool left = pid == 0;
  std::ranges::stable_partition(exits, [](const auto& exit) { return WIFSIGNALED(exit.second); });
  for (const auto& [rank, status] : exits) on_exit(rank, status);
  return left;
}

void Job::on_exit(int rank, int wait_status) {
  relay_.catch_up(rank);  // its last words come before ours
  const bool killed = WIFSIGNALED(wait_status);
  const int code = killed ? 128 + WTERMSIG(wait_status) : WEXITSTATUS(wait_status);
  const std::string how = killed ? "was killed by signal " + std::to_string(WTERMSIG(wait_status)) +
                                       " (" + ::strsignal(WTERMSIG(wait_status)) + ")"
                                 : "exited with code " + std::to_string(code);
  if (slots_) return replaces() ? slots_->on_exit(rank, wait_status, code, how) : void();
  const bool follows = !killed && is_follower(rank);
  if (code == 0 || !is_first_failure(killed, follows)) return;
  const char* const order = follows           ? " after another rank had ended"
                            : exit_code_ != 0 ? ", and was the first to fail"
                                              : "";
  set_failure(code, follows);
  first_was_killed_ = killed;
  const bool ending = any_running() && stage_ == Stage::Running;
  say("rank " + std::to_string(global(rank)) + " " + how + order +
      (ending ? "; the others have " + std::to_string(options_.grace.count()) + " ms to finish"
              : ""));
  if (stage_ != Stage::Running) return;
  first_failure_ = last_active_ = Clock::now();
  enter(Stage::Grace, options_.grace);
}

bool Job::is_follower(int rank) const {
  char mark = 0;
  return ::pread(followers_, &mark, 1, global(rank)) == 1 && mark != 0;
}

/// A dying process closes its connections before it counts as dead, so the ranks that notice may
/// end before it. Of those that end within a moment, one that was killed is the cause. So is one
/// that fails by itself after only followers have, however long it has taken to clean up.
bool Job::is_first_failure(bool killed, bool follows) const {
  if (exit_code_ == 0) return true;
  if (first_has_followed_ && !follows && stage_ == Stage::Grace) return true;
  return killed && !first_was_killed_ && stage_ == Stage::Grace &&
         Clock::now() - first_failure_ < kMoment;
}

void Job::advance() {
  if (!next_stage_) return;
  const auto now = Clock::now();
  if (stage_ == Stage::Killed) signal_descendants(SIGKILL);  // some may have been born meanwhile
  if (stage_ == Stage::Grace && now - last_look_ >= kBetweenLooks) {
    last_look_ = now;
    if (activity_.seen()) last_active_ = now;
  }
  const bool hang = stage_ == Stage::Grace && now - last_active_ >= kHangs;
  if (now < *next_stage_ && !hang) return;
  if (stage_ == Stage::Grace) {
    enter(Stage::Terminated, kTermToKill);
  } else if (stage_ == Stage::Terminated) {
    enter(Stage::Killed, kTermToKill);
  } else {
    next_stage_.reset();  // nothing is stronger
  }
}

void Job::enter(Stage stage, Clock::duration until_next) {
  stage_ = stage;
  next_stage_ = Clock::now() + until_next;
  if (stage == Stage::Terminated) signal_descendants(SIGTERM);
  if (stage == Stage::Killed) signal_descendants(SIGKILL);
}

bool Job::any_running() const {
  return std::ranges::any_of(ranks_, &Rank::running);
}

/// The job in a process of its own, with two guards: whichever two of the three are killed, the
/// third ends what they leave behind.
int run_guarded(const JobOptions& options) {
  if (!options.output_folder.empty()) std::filesystem::create_directories(options.output_folder);
  const ReservedPort port, torch_port;
  const SharedMemoryFolder shared_memory;  // goes with the last of them
  for (int i = 0; i < 2; ++i) {
    if (const auto exit_code = guard()) return *exit_code;
  }
  const std::string host = "127.0.0.1", root = host + ":" + std::to_string(port.port());
  const HostPart alone{{options.ranks}, 0, "localhost", root, host, torch_port.port()};
  return Job(options, options.part.value_or(alone), shared_memory).run();
}

}  // namespace

std::string job_name() {
  const std::string given = read_setting("TERSUM_JOB");
  return given.empty() ? "tersum-run-" + random_hex(8) : given;
}

std::string job_secret() {
  const std::string given = read_setting("TERSUM_SECRET");
  return given.empty() ? random_hex(32) : given;
}

bool is_set_by_job(std::string_view variable) noexcept {
  const auto is_one_of = [&](const auto& names) {
    return std::ranges::find(names, variable) != names.end();
  };
  return is_one_of(kTersumPlace) || is_one_of(kTorchPlace) || is_one_of(kJobVariables);
}

int return_once(const std::function<int()>& run) {
  const pid_t caller = ::getpid();
  int exit_code = 1;
  try {
    exit_code = run();
  } catch (const std::exception& error) {
    if (::getpid() == caller) throw;
    std::cerr << "tersum-run: " << error.what() << std::endl;
  }
  if (::getpid() != caller) ::_exit(exit_code);
  return exit_code;
}

int run_job(const JobOptions& options) {
  return return_once([&] { return run_guarded(options); });
}

}  // namespace tersum::tools
