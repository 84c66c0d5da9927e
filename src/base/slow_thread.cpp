#include "src/base/slow_thread.hpp"

#include <signal.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <cstring>
#include <string>

#include "tersum/error.hpp"

namespace tersum {
namespace {

constexpr std::int64_t kSecond = 1'000'000'000, kSlice = 2'000'000;  // nanoseconds

std::int64_t processor_time() noexcept {
  timespec now{};
  ::clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return now.tv_sec * kSecond + now.tv_nsec;
}

timespec span_of(std::int64_t nanoseconds) noexcept {
  return {nanoseconds / kSecond, nanoseconds % kSecond};
}

/// A timer that interrupts its thread after each slice of processor time.
struct Brake {
  double factor = 1;
  std::int64_t paid = 0;  ///< processor time that has had its pause
  timer_t timer{};
  bool is_set = false;

  ~Brake() {
    if (is_set) ::timer_delete(timer);
  }
};
thread_local Brake brake;

void pause_thread(int) {
  const int error = errno;
  const auto owed = static_cast<double>(processor_time() - brake.paid) * (brake.factor - 1);
  for (timespec left = span_of(static_cast<std::int64_t>(owed)); ::nanosleep(&left, &left) != 0;) {
  }
  brake.paid = processor_time();
  errno = error;
}

[[noreturn]] void fail() {
  throw Error(Code::System, std::string("cannot slow this thread down (TERSUM_EMULATE): ") +
                                std::strerror(errno));
}

}  // namespace

void slow_down_this_thread(double factor) {
  if (factor == 1 && !brake.is_set) return;
  const int signal = SIGRTMAX - 3;
  if (!brake.is_set) {
    struct sigaction action {};
    action.sa_handler = pause_thread;
    action.sa_flags = SA_RESTART;
    sigevent event{};
    event.sigev_notify = SIGEV_THREAD_ID;
    event.sigev_signo = signal;
    event._sigev_un._tid = static_cast<pid_t>(::syscall(SYS_gettid));  // gettid() needs glibc 2.30
    if (::sigaction(signal, &action, nullptr) != 0 ||
        ::timer_create(CLOCK_THREAD_CPUTIME_ID, &event, &brake.timer) != 0)
      fail();
    brake.is_set = true;
  }
  brake.factor = factor;
  brake.paid = processor_time();
  const std::int64_t slice = factor > 1 ? kSlice : 0;  // 0 stops the timer
  const itimerspec times{span_of(slice), span_of(slice)};
  if (::timer_settime(brake.timer, 0, &times, nullptr) != 0) fail();
}

}  // namespace tersum
