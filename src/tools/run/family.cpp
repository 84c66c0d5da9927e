#include "src/tools/run/family.hpp"

#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cerrno>
#include <charconv>
#include <chrono>
#include <filesystem>
#include <fstream>
#include <optional>
#include <sstream>
#include <string>
#include <thread>
#include <utility>
#include <vector>

namespace tersum::tools {
namespace {

using namespace std::chrono_literals;
namespace fs = std::filesystem;

constexpr auto kPatience = 1s;
constexpr auto kBetweenRounds = 5ms;

/// What /proc says of a process or thread.
struct Facts {
  char state = 0;
  pid_t parent = 0;
  std::uint64_t ticks = 0;  // of processor time, all threads together
};

/// Nothing if it is gone.
std::optional<Facts> facts_of(const fs::path& folder) {
  std::ifstream file(folder / "stat");
  std::string text;
  std::getline(file, text, '\0');
  const std::size_t name_end = text.rfind(')');
  if (name_end == std::string::npos) return std::nullopt;
  std::istringstream rest(text.substr(name_end + 1));
  Facts facts;
  rest >> facts.state >> facts.parent;
  std::string skipped;
  for (int field = 5; field < 14; ++field) rest >> skipped;
  std::uint64_t user = 0, system = 0;
  rest >> user >> system;
  facts.ticks = user + system;
  return facts;
}

/// The folders in `parent` whose names are numbers: processes, or threads.
std::vector<std::pair<pid_t, fs::path>> numbered_folders(const fs::path& parent) {
  std::vector<std::pair<pid_t, fs::path>> found;
  std::error_code error;
  for (fs::directory_iterator it(parent, error), end; !error && it != end; it.increment(error)) {
    const std::string name = it->path().filename();
    pid_t id = 0;
    const auto [rest, wrong] = std::from_chars(name.data(), name.data() + name.size(), id);
    if (wrong == std::errc{} && rest == name.data() + name.size())
      found.emplace_back(id, it->path());
  }
  return found;
}

std::map<pid_t, Facts> descendants() {
  std::multimap<pid_t, std::pair<pid_t, Facts>> by_parent;
  for (const auto& [id, folder] : numbered_folders("/proc")) {
    if (const auto facts = facts_of(folder))
      by_parent.emplace(facts->parent, std::pair(id, *facts));
  }
  std::map<pid_t, Facts> found;
  std::vector<pid_t> parents{::getpid()};
  while (!parents.empty()) {
    const auto [first, last] = by_parent.equal_range(parents.back());
    parents.pop_back();
    for (auto child = first; child != last; ++child) {
      if (found.insert(child->second).second) parents.push_back(child->second.first);
    }
  }
  return found;
}

bool waits_for_a_disk(pid_t process) {
  for (const auto& [id, folder] : numbered_folders("/proc/" + std::to_string(process) + "/task")) {
    const auto facts = facts_of(folder);
    if (facts && facts->state == 'D') return true;
  }
  return false;
}

/// Nanoseconds that the main thread has run.
std::uint64_t main_thread_time(pid_t process) {
  std::ifstream file("/proc/" + std::to_string(process) + "/schedstat");
  std::uint64_t time = 0;
  file >> time;
  return time;
}

}  // namespace

void adopt_orphans() {
  ::prctl(PR_SET_CHILD_SUBREAPER, 1);
}

void signal_descendants(int signal) {
  for (const auto& [process, facts] : descendants()) ::kill(process, signal);
}

void kill_descendants() {
  const auto until = std::chrono::steady_clock::now() + kPatience;
  for (;;) {
    pid_t ended;
    while ((ended = ::waitpid(-1, nullptr, WNOHANG)) > 0) {
    }
    if ((ended < 0 && errno == ECHILD) || std::chrono::steady_clock::now() > until) return;
    signal_descendants(SIGKILL);  // again and again: some may have been born meanwhile
    std::this_thread::sleep_for(kBetweenRounds);
  }
}

bool Activity::seen() {
  bool seen = false;
  std::map<pid_t, std::uint64_t> used;
  for (const auto& [process, facts] : descendants()) {
    const std::uint64_t now = main_thread_time(process) + facts.ticks;
    const auto before = used_.find(process);
    seen |= before == used_.end() || before->second != now || waits_for_a_disk(process);
    used[process] = now;
  }
  used_ = std::move(used);
  return seen;
}

}  // namespace tersum::tools
