// Ranks of one host that cannot open each other's files through /proc.
#include "transport/paths/neighbours.hpp"

#include <fcntl.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>

#include "transport/support.hpp"

namespace tersum::transport::testing {
namespace {

/// Runs `check` on two ranks, of which the second first enters these new namespaces. Returns
/// whether it holds on both, or nothing if the system makes no such namespaces.
std::optional<bool> holds_on_two(
    int namespaces, const std::function<bool(std::size_t rank, const GatherBytes&)>& check) {
  constexpr int kUnsupported = 77;
  std::array<int, 2> sockets{};
  if (::socketpair(AF_UNIX, SOCK_SEQPACKET, 0, sockets.data()) != 0) return false;
  const pid_t child = ::fork();
  const std::size_t rank = child == 0 ? 1 : 0;
  ::close(sockets[1 - rank]);
  const Descriptor socket(sockets[rank]);
  const auto gather = [&](const control::Bytes& own) {
    std::vector<control::Bytes> all(2, own);
    control::Bytes& other = all[1 - rank] = control::Bytes(1000);
    (void)::send(socket.get(), own.data(), own.size(), MSG_NOSIGNAL);
    const ssize_t bytes = ::recv(socket.get(), other.data(), other.size(), 0);
    other.resize(bytes > 0 ? static_cast<std::size_t>(bytes) : 0);
    return all;
  };
  if (child == 0) {
    if (::unshare(namespaces) != 0) ::_exit(kUnsupported);
    ::_exit(check(rank, gather) ? 0 : 1);
  }
  const bool holds_here = check(rank, gather);
  int status = -1;
  ::waitpid(child, &status, 0);
  if (WIFEXITED(status) && WEXITSTATUS(status) == kUnsupported) return std::nullopt;
  return holds_here && status == 0;
}

TEST(Neighbours, AgreeOnTheirPathEvenIfOnlyOneIsRefused) {
  using enum NeighbourPath;
  for (const auto& row : {std::pair{0, SharedMemory},
                          {CLONE_NEWUSER, Loopback},
                          {CLONE_NEWUSER | CLONE_NEWNET, Network}}) {
    const auto holds = holds_on_two(row.first, [&](std::size_t rank, const GatherBytes& gather) {
      return probe_neighbours({0, 0}, rank, gather) == row.second &&
             probe_neighbours({0, 1}, rank, gather) == SharedMemory;
    });
    if (!holds) GTEST_SKIP() << "this process can make no namespaces";
    EXPECT_TRUE(*holds) << row.first;
  }
}

/// Returns what a rank reads in the files that it is passed, with '-' for a missing one.
std::string letters_of_files(std::size_t rank, const GatherBytes& gather) {
  const Descriptor own(::memfd_create("letter", MFD_CLOEXEC));
  if (::write(own.get(), rank == 0 ? "a" : "b", 1) != 1) return {};
  std::string letters;
  for (const Descriptor& file : pass_files(own.get(), gather)) {
    // Pinned outboxes open it again in this way.
    const std::string path = "/proc/self/fd/" + std::to_string(file.get());
    const Descriptor opened(::open(path.c_str(), O_RDWR | O_CLOEXEC));
    char letter = 0;
    letters += ::read(opened.get(), &letter, 1) == 1 ? letter : '-';
  }
  return letters;
}

TEST(Neighbours, PassFilesBetweenUserNamespacesButNotBetweenNetworks) {
  const auto passes = holds_on_two(CLONE_NEWUSER, [](std::size_t rank, const GatherBytes& gather) {
    return letters_of_files(rank, gather) == "ab";
  });
  const auto keeps =
      holds_on_two(CLONE_NEWUSER | CLONE_NEWNET, [](std::size_t rank, const GatherBytes& gather) {
        return letters_of_files(rank, gather) == (rank == 0 ? "a-" : "-b");
      });
  if (!passes || !keeps) GTEST_SKIP() << "this process can make no namespaces";
  EXPECT_TRUE(*passes);
  EXPECT_TRUE(*keeps);
}

}  // namespace
}  // namespace tersum::transport::testing
