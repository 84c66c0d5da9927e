#include "transport/base/openssl_use.hpp"

#include <openssl/crypto.h>
#include <pthread.h>

#include <atomic>
#include <chrono>
#include <mutex>
#include <thread>

namespace tersum::transport {
namespace {

constinit std::mutex openssl_entrance;  // The thread that forks holds it.
constinit std::atomic<int> openssl_users{0};

void wait_for_openssl_users() {
  openssl_entrance.lock();
  while (openssl_users.load(std::memory_order_acquire) > 0)
    std::this_thread::sleep_for(std::chrono::microseconds(50));
}

void admit_openssl_users() {
  openssl_entrance.unlock();
}

/// The handler that is registered first runs last before a fork. This one has to, because the
/// others wait for threads that may still want to call OpenSSL.
[[gnu::constructor(101)]] void keep_openssl_from_forks() {
  (void)::pthread_atfork(wait_for_openssl_users, admit_openssl_users, admit_openssl_users);
}

/// OpenSSL takes a lock to free what it keeps for a thread. Left to itself, it does that when the
/// thread ends, where fork() would not wait for it.
struct OpensslThread {
  OpensslThread() = default;
  OpensslThread(const OpensslThread&) = delete;
  OpensslThread& operator=(const OpensslThread&) = delete;
  ~OpensslThread() {
    const OpensslUse use;
    ::OPENSSL_thread_stop();
  }
};

}  // namespace

OpensslUse::OpensslUse() noexcept {
  {
    const std::lock_guard lock(openssl_entrance);
    openssl_users.fetch_add(1, std::memory_order_relaxed);
  }
  thread_local bool is_known = false;
  if (is_known) return;
  is_known = true;
  // At exit() OpenSSL would take away what a thread that is joining a job still needs. The
  // process's memory goes anyway.
  [[maybe_unused]] static const int started =
      ::OPENSSL_init_crypto(OPENSSL_INIT_NO_ATEXIT, nullptr);
  thread_local const OpensslThread at_the_end;
}

OpensslUse::~OpensslUse() {
  openssl_users.fetch_sub(1, std::memory_order_release);
}

}  // namespace tersum::transport
