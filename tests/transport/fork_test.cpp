// A process forks while its other threads use OpenSSL, or end after they have used it.
#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <stop_token>
#include <thread>
#include <vector>

#include "transport/base/descriptor.hpp"
#include "transport/base/hmac.hpp"
#include "transport/sockets/encryption.hpp"

namespace tersum::transport {
namespace {

// A sanitizer's own locks can be held in the child, so there the test checks only the parent.
#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
constexpr bool kChildWorks = false;
#else
constexpr bool kChildWorks = true;
#endif

control::Digest fresh_key() {
  const control::Nonce nonce = control::random_nonce();
  return control::hmac_sha256(nonce, {nonce});
}

/// Returns true if a byte arrives through a new encrypted connection.
bool connects_with_tls() {
  std::array<int, 2> ends{};
  if (::socketpair(AF_UNIX, SOCK_STREAM, 0, ends.data()) != 0) return false;
  const Descriptor near(ends[0]), far(ends[1]);
  const control::Digest key = fresh_key();
  Encryption sender(Encryption::Side::Connects, key), receiver(Encryption::Side::Accepts, key);
  char sent = 'x', received = 0;
  const std::array<iovec, 1> out{{{&sent, 1}}}, in{{{&received, 1}}};
  for (int turn = 0; turn < 10 && received == 0; ++turn) {
    (void)sender.send(ends[0], out);
    (void)receiver.receive(ends[1], in);
  }
  return received == sent;
}

/// Forks from a thread that OpenSSL has not seen, and returns the child's status.
int status_of_a_child() {
  int status = -1;
  std::thread([&status] {
    const pid_t child = ::fork();
    if (child == 0) {
      ::alarm(30);
      ::_exit(!kChildWorks || connects_with_tls() ? 0 : 1);
    }
    if (child > 0) (void)::waitpid(child, &status, 0);
  }).join();
  return status;
}

void fork_beside_short_threads(void (*work)()) {
  std::vector<std::jthread> starters(3);
  for (std::jthread& starter : starters) {
    starter = std::jthread([work](const std::stop_token& stop) {
      while (!stop.stop_requested()) std::thread(work).join();
    });
  }
  const int forks = kChildWorks ? 60 : 20;
  for (int number = 0; number < forks; ++number)
    ASSERT_EQ(status_of_a_child(), 0) << "in fork " << number;
}

TEST(Fork, TheChildConnectsWhileOtherThreadsMakeKeys) {
  fork_beside_short_threads([] { (void)fresh_key(); });
}

TEST(Fork, TheChildConnectsWhileOtherThreadsEncrypt) {
  fork_beside_short_threads([] { EXPECT_TRUE(connects_with_tls()); });
}

}  // namespace
}  // namespace tersum::transport
