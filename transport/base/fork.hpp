// What a fork() of the process means to the transports: the child gets none of the connections, and
// can make its own.
#pragma once

#include <mutex>

namespace tersum::transport {

/// Keeps a socket from the process's children, which would keep the connection open when the
/// process dies: it is closed in forked children and in programs that are started. For the time
/// that this object lives.
class NotForChildren {
 public:
  explicit NotForChildren(int descriptor);
  ~NotForChildren();
  NotForChildren(const NotForChildren&) = delete;
  NotForChildren& operator=(const NotForChildren&) = delete;

 private:
  const int descriptor_;
};

/// While it lives, fork() waits for this mutex. A thread holds it while it is inside a library
/// whose locks the child may need.
class NotDuringFork {
 public:
  explicit NotDuringFork(std::mutex& mutex);
  ~NotDuringFork();
  NotDuringFork(const NotDuringFork&) = delete;
  NotDuringFork& operator=(const NotDuringFork&) = delete;

 private:
  std::mutex& mutex_;
};

/// While it lives, the thread in which UCX accepts connections is known, stands still while the
/// process forks, and is forgotten in the child, where it does not exist. So UCX starts a new one
/// there. One for each user of UCX.
class UcxThreadInForks {
 public:
  UcxThreadInForks();
  ~UcxThreadInForks();
  UcxThreadInForks(const UcxThreadInForks&) = delete;
  UcxThreadInForks& operator=(const UcxThreadInForks&) = delete;
};

/// For pthread_atfork().
void before_fork() noexcept;
void after_fork_in_parent() noexcept;
void after_fork_in_child() noexcept;

}  // namespace tersum::transport
