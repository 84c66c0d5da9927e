#include "transport/base/fork.hpp"

#include <fcntl.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <exception>
#include <filesystem>
#include <fstream>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#include <ucs/type/status.h>

// UCX's handlers of events in its own thread. Every version from 1.13 to 1.22 exports them, but
// their headers are not always installed; weak, so that a library without them still loads.
extern "C" {
using ucs_event_handler = void (*)(int id, int events, void* argument);
[[gnu::weak]] ucs_status_t ucs_async_set_event_handler(int mode, int descriptor, int events,
                                                       ucs_event_handler handler, void* argument,
                                                       void* context);
[[gnu::weak]] ucs_status_t ucs_async_remove_handler(int id, int wait);
}

namespace tersum::transport {
namespace {

constexpr int kInThread = 1;  // UCS_ASYNC_MODE_THREAD_SPINLOCK
constexpr int kReadable = 1;  // UCS_EVENT_SET_EVREAD
constexpr auto kLongestPause = std::chrono::milliseconds(200);

struct State {
  std::mutex busy_mutex;
  std::set<std::mutex*> busy;  // NotDuringFork

  std::mutex sockets_mutex;
  std::set<int> sockets;  // NotForChildren

  std::mutex ucx_mutex;  // of the next two
  int ucx_users = 0;
  int bell = -1;  // an event that UCX's thread listens to

  std::mutex pause_mutex;  // of the rest
  std::condition_variable changed;
  bool forking = false;
  bool standing = false;
};

/// Never destroyed: static objects of the program may close connections late.
State& state() {
  static auto* const instance = new State;
  return *instance;
}

/// In UCX's thread, which has no lock of UCX's here: stands still until the fork is over.
void stand(int /*id*/, int /*events*/, void* /*argument*/) {
  State& all = state();
  std::uint64_t count = 0;
  [[maybe_unused]] const auto got = ::read(all.bell, &count, sizeof(count));
  std::unique_lock lock(all.pause_mutex);
  all.standing = true;
  all.changed.notify_all();
  all.changed.wait(lock, [&] { return !all.forking; });
  all.standing = false;
}

/// What an epoll descriptor of this process listens to.
std::vector<int> listened_to(int epoll) {
  std::vector<int> descriptors;
  std::ifstream lines("/proc/self/fdinfo/" + std::to_string(epoll));
  for (std::string word; lines >> word;) {
    int descriptor = -1;
    if (word == "tfd:" && lines >> descriptor) descriptors.push_back(descriptor);
  }
  return descriptors;
}

/// In the child UCX believes that its thread runs, and would hand it all new connections, in a set
/// of events that is also the parent's. So the set is replaced by a copy, and what it listens to is
/// taken from UCX piece by piece: with the last piece UCX ends the thread, which is over at once.
void forget_ucx_thread(int bell) {
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    std::error_code gone;
    if (std::filesystem::read_symlink(entry.path(), gone) != "anon_inode:[eventpoll]") continue;
    const int set = std::stoi(entry.path().filename().string());
    const std::vector<int> descriptors = listened_to(set);
    if (std::ranges::find(descriptors, bell) == descriptors.end()) continue;
    const int copy = ::epoll_create1(EPOLL_CLOEXEC);
    if (copy < 0) return;
    for (const int descriptor : descriptors) {
      epoll_event event{};
      event.data.fd = descriptor;
      (void)::epoll_ctl(copy, EPOLL_CTL_ADD, descriptor, &event);
    }
    const bool replaced = ::dup3(copy, set, O_CLOEXEC) == set;
    ::close(copy);
    if (!replaced) return;
    for (const int descriptor : descriptors) (void)ucs_async_remove_handler(descriptor, 0);
    return;
  }
}

}  // namespace

NotForChildren::NotForChildren(int descriptor) : descriptor_(descriptor) {
  (void)::fcntl(descriptor, F_SETFD, FD_CLOEXEC);
  State& all = state();
  const std::lock_guard lock(all.sockets_mutex);
  all.sockets.insert(descriptor);
}

NotForChildren::~NotForChildren() {
  State& all = state();
  const std::lock_guard lock(all.sockets_mutex);
  all.sockets.erase(descriptor_);
}

NotDuringFork::NotDuringFork(std::mutex& mutex) : mutex_(mutex) {
  State& all = state();
  const std::lock_guard lock(all.busy_mutex);
  all.busy.insert(&mutex_);
}

NotDuringFork::~NotDuringFork() {
  State& all = state();
  const std::lock_guard lock(all.busy_mutex);
  all.busy.erase(&mutex_);
}

UcxThreadInForks::UcxThreadInForks() {
  State& all = state();
  const std::lock_guard lock(all.ucx_mutex);
  if (all.ucx_users++ > 0 || ucs_async_set_event_handler == nullptr ||
      ucs_async_remove_handler == nullptr)
    return;
  all.bell = ::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (all.bell < 0) return;
  if (ucs_async_set_event_handler(kInThread, all.bell, kReadable, stand, nullptr, nullptr) ==
      UCS_OK)
    return;
  ::close(all.bell);
  all.bell = -1;
}

UcxThreadInForks::~UcxThreadInForks() {
  State& all = state();
  const std::lock_guard lock(all.ucx_mutex);
  if (--all.ucx_users > 0 || all.bell < 0) return;
  (void)ucs_async_remove_handler(all.bell, 1);
  ::close(all.bell);
  all.bell = -1;
}

void before_fork() noexcept {
  State& all = state();
  all.busy_mutex.lock();
  for (std::mutex* const mutex : all.busy) mutex->lock();
  all.sockets_mutex.lock();
  all.ucx_mutex.lock();
  std::unique_lock lock(all.pause_mutex);
  all.forking = true;
  if (all.bell < 0) return;
  const std::uint64_t one = 1;
  if (::write(all.bell, &one, sizeof(one)) == sizeof(one))
    all.changed.wait_for(lock, kLongestPause, [&] { return all.standing; });
}

void after_fork_in_parent() noexcept {
  State& all = state();
  {
    const std::lock_guard lock(all.pause_mutex);
    all.forking = false;
    all.changed.notify_all();
  }
  all.ucx_mutex.unlock();
  all.sockets_mutex.unlock();
  for (std::mutex* const mutex : all.busy) mutex->unlock();
  all.busy_mutex.unlock();
}

void after_fork_in_child() noexcept {
  State& all = state();
  for (const int socket : all.sockets) ::close(socket);
  all.sockets.clear();
  if (all.bell >= 0) {
    try {
      forget_ucx_thread(all.bell);
    } catch (const std::exception&) {  // no memory, no /proc: then connect() may fail in this child
    }
    ::close(all.bell);
  }
  all.bell = -1;
  all.ucx_users = 0;
  all.forking = all.standing = false;
  // A thread that is not here waits for it: it can be used by nobody else, nor be destroyed.
  std::construct_at(&all.changed);
  all.ucx_mutex.unlock();
  all.sockets_mutex.unlock();
  for (std::mutex* const mutex : all.busy) mutex->unlock();
  all.busy_mutex.unlock();
}

}  // namespace tersum::transport
