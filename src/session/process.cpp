#include "src/base/process.hpp"

#include <pthread.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdlib>
#include <map>
#include <mutex>
#include <set>
#include <thread>
#include <vector>

#include "src/session/session.hpp"
#include "transport/base/fork.hpp"
#include "transport/base/hmac.hpp"

namespace tersum::process {
namespace {

using Clock = std::chrono::steady_clock;

/// How long exit() waits for sessions that other threads are about to end, and other threads for
/// the end of the process.
constexpr auto kLongestExit = std::chrono::seconds(30);
/// How long fork() waits for an engine's thread to come between two of its tasks. It may be in a
/// callback that waits for a lock of the thread that forks.
constexpr auto kLongestPause = std::chrono::milliseconds(200);

/// An engine's thread that stands still, so that a child finds no lock taken by it.
struct Pause {
  std::mutex mutex;
  std::condition_variable changed;
  bool reached = false, over = false;

  void stand() {
    std::unique_lock lock(mutex);
    reached = true;
    changed.notify_all();
    changed.wait(lock, [this] { return over; });
  }
  void wait_until(Clock::time_point time) {
    std::unique_lock lock(mutex);
    changed.wait_until(lock, time, [this] { return reached; });
  }
  void end() {
    const std::lock_guard lock(mutex);
    over = true;
    changed.notify_all();
  }
};

struct State {
  std::mutex teardown;  // taken before `mutex`
  std::mutex mutex;
  std::condition_variable changed;
  std::map<std::uint64_t, std::weak_ptr<Session>> sessions;  // by the keys of their entries
  std::set<runtime::Engine*> leaving;                        // of sessions that are gone
  std::uint64_t last_key = 0;
  std::vector<std::shared_ptr<const void>> kept;
  std::atomic<bool> exits{false};
  std::thread::id exiting;
  Clock::time_point exit_began;
  std::atomic<unsigned> generation{0};
  // While the process forks:
  std::vector<std::shared_ptr<Session>> present;
  std::vector<std::shared_ptr<Pause>> pauses;
};

/// Never destroyed: static objects of the program may still ask.
State& state() {
  static auto* const instance = new State;
  return *instance;
}

std::vector<std::shared_ptr<Session>> living(State& all) {
  std::vector<std::shared_ptr<Session>> sessions;
  for (const auto& [key, session] : all.sessions)
    if (auto alive = session.lock()) sessions.push_back(std::move(alive));
  return sessions;
}

void on_exit() {
  State& all = state();
  std::vector<std::shared_ptr<Session>> sessions;
  {
    const std::lock_guard lock(all.mutex);
    all.exiting = std::this_thread::get_id();
    all.exit_began = Clock::now();
    all.exits = true;
    sessions = living(all);
    // Handles that are destroyed later find a session that has ended, and leave it alone.
    all.kept.insert(all.kept.end(), sessions.begin(), sessions.end());
    std::erase_if(all.sessions, [](const auto& entry) { return !entry.second.expired(); });
  }
  end_with_process(sessions);
  if (runtime::Engine::on_any_engine_thread() || Session::is_ending_here())
    return;  // it may be the one that would be waited for
  std::unique_lock lock(all.mutex);
  all.changed.wait_until(lock, all.exit_began + kLongestExit, [&] { return all.sessions.empty(); });
}

void before_fork() {
  State& all = state();
  all.teardown.lock();
  all.mutex.lock();
  all.present = living(all);
  const auto stop = [&](runtime::Engine& engine) {
    if (engine.on_engine_thread()) return;
    all.pauses.push_back(std::make_shared<Pause>());
    engine.submit(runtime::make_command([pause = all.pauses.back()] { pause->stand(); }));
  };
  for (const auto& session : all.present) stop(session->engine());
  for (runtime::Engine* const engine : all.leaving) stop(*engine);
  const auto limit = Clock::now() + kLongestPause;
  for (const auto& pause : all.pauses) pause->wait_until(limit);
  transport::before_fork();
}

void after_fork_in_parent() {
  State& all = state();
  transport::after_fork_in_parent();
  for (const auto& pause : all.pauses) pause->end();
  all.pauses.clear();
  const auto present = std::exchange(all.present, {});
  all.mutex.unlock();
  all.teardown.unlock();
}  // a session may end here whose last handle went meanwhile

void after_fork_in_child() {
  State& all = state();
  transport::after_fork_in_child();
  runtime::Engine::forget_engine_thread();
  all.generation.fetch_add(1);
  for (const auto& session : all.present) {
    session->disown();
    all.kept.push_back(session);
  }
  // Threads that are not here stand in them.
  for (auto& pause : all.pauses) all.kept.push_back(std::move(pause));
  all.pauses.clear();
  all.present.clear();
  all.sessions.clear();
  all.leaving.clear();
  all.mutex.unlock();
  all.teardown.unlock();
}

void install() {
  // Handlers of exit() run last in, first out. If the program uses OpenSSL, too, there is one that
  // takes away what the engines need: it has to be older.
  (void)transport::control::random_nonce();
  std::atexit(on_exit);
  pthread_atfork(before_fork, after_fork_in_parent, after_fork_in_child);
}

}  // namespace

Entry::Entry(const std::shared_ptr<Session>& session) {
  static std::once_flag once;
  std::call_once(once, install);
  State& all = state();
  const std::lock_guard lock(all.mutex);
  if (all.exits) return;  // nobody would end it, and exit() would wait for that
  key_ = ++all.last_key;
  all.sessions.emplace(key_, session);
}

Entry& Entry::operator=(Entry&& other) noexcept {
  std::swap(key_, other.key_);
  return *this;
}

Entry::~Entry() {
  if (key_ == 0) return;
  State& all = state();
  const std::lock_guard lock(all.mutex);
  all.sessions.erase(key_);
  all.changed.notify_all();
}

void begin_to_leave(runtime::Engine& engine) {
  State& all = state();
  const std::lock_guard lock(all.mutex);
  all.leaving.insert(&engine);
}

void finish_leaving(runtime::Engine& engine, const std::function<void()>& destroy) {
  State& all = state();
  const std::lock_guard no_fork(all.teardown);
  {
    const std::lock_guard lock(all.mutex);
    all.leaving.erase(&engine);
  }
  destroy();
}

std::vector<std::shared_ptr<Session>> sessions() {
  State& all = state();
  const std::lock_guard lock(all.mutex);
  return living(all);
}

bool exits() noexcept {
  return state().exits.load(std::memory_order_acquire);
}

void hold_if_it_exits() noexcept {
  const State& all = state();
  if (exits() && all.exiting != std::this_thread::get_id())
    std::this_thread::sleep_until(all.exit_began + kLongestExit);
}

unsigned generation() noexcept {
  return state().generation.load(std::memory_order_relaxed);
}

void keep(std::shared_ptr<const void> object) noexcept {
  State& all = state();
  const std::lock_guard lock(all.mutex);
  all.kept.push_back(std::move(object));
}

}  // namespace tersum::process
