// What concerns the socket transport only: strangers at its port, peers that talk nonsense, and
// large messages beside small ones.
#include "transport/sockets/socket_transport.hpp"

#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <optional>
#include <ranges>

#include "transport/liar.hpp"
#include "transport/router.hpp"
#include "transport/sockets/page_pipe.hpp"
#include "transport/sockets/send_queue.hpp"
#include "transport/support.hpp"

namespace tersum::transport::testing {
namespace {

Factory sockets(const SocketOptions& options = {.secret = kSecret}) {
  return factory_of("sockets", [=](int) { return make_socket_transport(options); });
}

/// True once the other side has closed the connection.
bool is_closed(const Descriptor& socket) {
  std::byte ignored[256];
  const ssize_t n = ::recv(socket.get(), ignored, sizeof(ignored), MSG_DONTWAIT);
  return n == 0 || (n < 0 && errno != EAGAIN);
}

void expect_to_work(Job& job) {
  expect_delivery(job);
  EXPECT_TRUE(job.listener(0).failures.empty() && job.listener(1).failures.empty());
}

/// A message that rank 0 has lent to the kernel, and that rank 1 has not read yet.
struct Loan {
  explicit Loan(std::size_t count) : bytes(pattern(count, 1)), got(count) {
    for (int i = 0; i < 8; ++i) {  // windows grow
      TestRequest out, in;
      job[1].post_receive(0, envelope(1).key, room(got), in);
      job[0].post_send(1, envelope(1), view(bytes), out);
      EXPECT_TRUE(job.pump([&] { return out.done() && in.done(); }));
    }
    job[0].post_send(1, envelope(2), view(bytes), send);
    job.settle();
    job[1].post_receive(0, envelope(2).key, room(got), receive);
    for (const int rank : {1, 0})
      for (int i = 0; i < 1000; ++i) job[rank].progress();
  }
  std::vector<std::byte> bytes, got;
  TestRequest send, receive;
  Job job{sockets(), 2};
};

TEST(Sockets, HoldWhatIsLentUntilItHasArrived) {
  for (const std::size_t count : {kSmallestLent, std::size_t{24} << 20}) {
    Loan loan(count);
    loan.job[0].cancel(loan.send);
    loan.job[0].progress();
    EXPECT_FALSE(loan.send.done());
    ASSERT_TRUE(loan.job.pump([&] { return loan.send.done(); }));
    EXPECT_EQ(loan.send.status.is_ok(), loan.receive.done());
    expect_to_work(loan.job);
  }
}

TEST(Sockets, APeerThatWasGivenUpTakesNoBytesThatHaveChangedSince) {
  Loan loan(kSmallestLent);
  loan.job[0].disconnect(1, {Code::PeerLost, "it hangs"});
  loan.job[0].progress();
  ASSERT_TRUE(loan.send.done());
  std::ranges::fill(loan.bytes, std::byte{7});
  ASSERT_TRUE(loan.job.pump([&] { return loan.receive.done(); }));
  EXPECT_TRUE(loan.receive.status.code() == Code::PeerLost ||
              same(loan.got, pattern(kSmallestLent, 1)));
}

TEST(Sockets, PagesForAClosedSocketRaiseNoSignalAndReachNoOtherOne) {
  PagePipe pages;
  for (char letter : {'a', 'b'}) {
    int ends[2];
    ASSERT_EQ(::socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends), 0);
    Descriptor near(ends[0]), far(ends[1]);
    if (letter == 'a') far.close();
    static char letters[] = "ab";
    const iovec part{letters + (letter - 'a'), 1};
    const auto sent = pages.send(near.get(), {&part, 1}, false);
    if (!sent) GTEST_SKIP() << "this system splices no pages";
    ASSERT_EQ(*sent, far ? 1 : -1);
    char got = 0;
    EXPECT_TRUE(!far || (::read(far.get(), &got, 1) == 1 && got == letter));
  }
}

int option_of(int socket, int level, int name) {
  int value = 0;
  socklen_t size = sizeof(value);
  return ::getsockopt(socket, level, name, &value, &size) == 0 ? value : 0;
}

int count_sockets(bool (*is_meant)(int socket)) {
  return static_cast<int>(std::ranges::count_if(std::views::iota(0, 1024), is_meant));
}

bool is_corked(int socket) {
  return option_of(socket, IPPROTO_TCP, TCP_CORK) != 0;
}

TEST(Sockets, SteeringSendsFullPacketsAndHoldsNoLastBytesBack) {
  for (const bool steering : {true, false}) {
    const auto apart = [=](int) {  // as on two hosts
      SocketOptions options{.secret = kSecret};
      options.paths.resize(2);
      for (Path& path : options.paths) path.address = boost::asio::ip::make_address("127.0.0.2");
      options.settings.steering = steering;
      return make_socket_transport(options);
    };
    Job job(factory_of("sockets", apart), 2);
    const auto bytes = pattern(6 << 20, 1);  // too few to prove fast
    std::vector<std::byte> got(bytes.size());
    TestRequest send, receive;
    job[1].post_receive(0, envelope(1).key, room(got), receive);
    job[0].post_send(1, envelope(1), view(bytes), send);
    ASSERT_TRUE(job.pump([&] { return got.front() == bytes.front() && got[1] == bytes[1]; }));
    for (int i = 0; i < 1000; ++i) job[0].progress();  // until its socket is full
    EXPECT_TRUE(send.done() || count_sockets(is_corked) == (steering ? 1 : 0));
    ASSERT_TRUE(job.pump([&] { return send.done(); }));
    EXPECT_EQ(count_sockets(is_corked), 0);
    ASSERT_TRUE(job.pump([&] { return receive.done(); }));
    EXPECT_TRUE(same(got, bytes));
  }
}

TEST(Sockets, NearPeersShareAShortQueueThatLetsEachProveFast) {
  EXPECT_EQ(SendQueue::shared_bytes(2, 50), SendQueue::shared_bytes(1, 50) / 2);
  EXPECT_EQ(SendQueue::shared_bytes(1000, 50), 128u << 10);
  EXPECT_GE(SendQueue::shared_bytes(1000, 400) * 8 / 400, 8000u);  // Mbit/s
}

TEST(Sockets, ALinkIsAsFastAsItsBestRate) {
  BestRate rate;
  auto now = BestRate::Clock::now();
  const auto send_in = [&](int ms) { rate.count(8 << 20, now += std::chrono::milliseconds(ms)); };
  for (const int ms : {70, 120}) send_in(ms);
  EXPECT_FALSE(rate.reaches(1.5));
  for (const int ms : {20, 120}) send_in(ms);
  EXPECT_TRUE(rate.reaches(1.5));
}

TEST(Sockets, StrangersThatTalkAreShownOut) {
  for (const std::size_t bytes : {std::size_t{72}, std::size_t{13}, std::size_t{100'000}}) {
    Job job(sockets(), 3);  // the last one never connects, so ports stay open
    const Descriptor stranger = connect_to(where(job[1]));
    const auto junk = pattern(bytes, bytes);
    ASSERT_EQ(::send(stranger.get(), junk.data(), junk.size(), MSG_NOSIGNAL),
              static_cast<ssize_t>(bytes));
    expect_to_work(job);
    EXPECT_TRUE(job.pump([&] { return is_closed(stranger); }));
  }
}

int open_ports() {
  return count_sockets(
      [](int socket) { return option_of(socket, SOL_SOCKET, SO_ACCEPTCONN) != 0; });
}

TEST(Sockets, APortClosesWhenAllPeersOfOtherHostsHaveConnected) {
  for (const auto link : {std::optional<EmulatedLink>(), std::optional(parse_link("20gbit"))}) {
    const int others = open_ports();
    const auto on_two_hosts = [&](int rank) {
      return make_transport({.host = rank < 2 ? "here" : "there", .emulated = link});
    };
    Job job(factory_of("router", on_two_hosts), 3);
    EXPECT_EQ(open_ports() - others, 3);
    expect_delivery(job, 0, 2);
    EXPECT_EQ(open_ports() - others, 2);  // ranks 1 and 2 wait for each other
    expect_delivery(job, 1, 2);
    EXPECT_EQ(open_ports() - others, 0);
    expect_delivery(job, 2, 0);
  }
}

TEST(Sockets, StrangersThatAreSilentAreShownOut) {
  Job job(sockets(), 3);
  std::vector<Descriptor> strangers;
  for (int i = 0; i < 200; ++i) {
    strangers.push_back(connect_to(where(job[1])));
    job[1].progress();
  }
  expect_to_work(job);
  EXPECT_TRUE(job.pump([&] {
    return std::ranges::all_of(strangers, [](const auto& stranger) { return is_closed(stranger); });
  }));
  expect_to_work(job);
}

TEST(Sockets, RanksWithAnotherSecretDoNotReachEachOther) {
  std::vector<std::unique_ptr<Transport>> transports;
  transports.push_back(make_socket_transport({.secret = kSecret}));
  transports.push_back(make_socket_transport({.secret = "a guess"}));
  std::vector<std::unique_ptr<TestListener>> listeners;
  for (int r = 0; r < 2; ++r) listeners.push_back(std::make_unique<TestListener>());
  connect_all(transports, listeners);
  TestRequest send;
  transports[1]->post_send(0, envelope(1), {}, send);
  const auto hang = std::chrono::steady_clock::now() + kHang;
  while (!send.done() && std::chrono::steady_clock::now() < hang) {
    transports[0]->progress();
    transports[1]->progress();
  }
  EXPECT_EQ(send.status.code(), Code::PeerLost);
  EXPECT_TRUE(listeners[0]->arrivals.empty() && listeners[0]->failures.empty());
}

TEST(Sockets, NonsenseOfAPeerBreaksThatPeerOnly) {
  using Kind = FrameHeader::Kind;
  const auto frame = [](Kind kind, std::uint64_t number, std::uint64_t bytes) {
    FrameHeader header;
    header.kind = kind;
    header.number = number;
    header.bytes = bytes;
    header.envelope = envelope(1);
    return header;
  };
  std::vector<FrameHeader> lies = {
      frame(static_cast<Kind>(99), 0, 0), frame(Kind::Message, 0, ~std::uint64_t{0}),
      frame(Kind::Piece, 0, 1000),        frame(Kind::Ask, 7, 0),
      frame(Kind::Push, 0, 10'000),       frame(Kind::Acknowledge, 0, 0),
      frame(Kind::Release, ~0ull, 0),     frame(Kind::Message, 0, 0)};
  lies.back().magic = 1;
  for (const FrameHeader& lie : lies) {
    SCOPED_TRACE(static_cast<int>(lie.kind));
    Liar liar;
    TestListener listener;
    TestRequest receive;
    auto transport = make_socket_transport({.secret = kSecret});
    transport->connect(0, {transport->address(), liar.address()}, listener);
    liar.enter(*transport, [&] { transport->progress(); });
    transport->post_receive(1, envelope(2).key, {}, receive);
    liar.say(&lie, sizeof(lie));
    const auto hang = std::chrono::steady_clock::now() + kHang;
    while (!receive.done() && std::chrono::steady_clock::now() < hang) transport->progress();
    EXPECT_EQ(receive.status.code(), Code::PeerLost) << receive.status.to_string();
    EXPECT_EQ(receive.status.rank(), 1);
    EXPECT_EQ(listener.failures.size(), 1u);
    EXPECT_TRUE(listener.arrivals.empty());
  }
}

TEST(Sockets, AConnectionThatBreaksInAPayloadEndsItsReceive) {
  const auto data = pattern(64 << 20, 1);
  std::vector<std::byte> into(data.size());
  TestRequest send, receive;
  Job job(sockets(), 2);
  job[1].post_receive(0, envelope(1).key, room(into), receive);
  job[0].post_send(1, envelope(1), view(data), send);
  ASSERT_TRUE(job.pump([&] { return into[100'000] == data[100'000]; }));
  ASSERT_FALSE(send.done());
  job[0].close(std::chrono::milliseconds(0));
  EXPECT_EQ(send.status.code(), Code::Aborted);
  job.destroy(0);
  ASSERT_TRUE(job.pump([&] { return receive.done(); }));
  EXPECT_EQ(receive.status.code(), Code::PeerLost);
  EXPECT_EQ(receive.calls, 1);
}

TEST(Sockets, SmallMessagesPassLargeOnesInBothDirections) {
  const auto data = pattern(100 << 20, 1);
  std::vector<std::vector<std::byte>> into(4, std::vector<std::byte>(data.size()));
  std::vector<TestRequest> sends(4), receives(4);
  std::array<TestRequest, 2> small_sends, small_receives;
  Job job(sockets(), 2);
  for (std::size_t i = 0; i < 4; ++i) {
    const int from = static_cast<int>(i % 2);
    job[1 - from].post_receive(from, envelope(i).key, room(into[i]), receives[i]);
    job[from].post_send(1 - from, envelope(i), view(data), sends[i]);
  }
  // Each direction is judged alone, because TCP may stall one while the other finishes. A small
  // message waits only for what the kernel has taken already, which is far less than a large one.
  std::array<bool, 2> is_posted{}, has_arrived{};
  ASSERT_TRUE(job.pump([&] {
    for (std::size_t i = 0; i < 2; ++i) {
      const int from = static_cast<int>(i);
      const bool is_any_done = receives[i].done() || receives[i + 2].done();
      if (!is_posted[i] && into[i][0] == data[0] && into[i + 2][0] == data[0]) {
        EXPECT_FALSE(is_any_done) << "messages between the same ranks do not share the connection";
        job[1 - from].post_receive(from, envelope(100 + i).key, {}, small_receives[i]);
        job[from].post_send(1 - from, envelope(100 + i), {}, small_sends[i]);
        is_posted[i] = true;
      } else if (!has_arrived[i] && small_sends[i].done() && small_receives[i].done()) {
        EXPECT_FALSE(is_any_done) << "the small message of rank " << from << " has waited";
        has_arrived[i] = true;
      }
    }
    return has_arrived[0] && has_arrived[1];
  }));
  ASSERT_TRUE(job.pump([&] {
    return std::ranges::all_of(receives, [](const auto& r) { return r.done(); }) &&
           std::ranges::all_of(sends, [](const auto& s) { return s.done(); });
  }));
  for (const auto& part : into) EXPECT_TRUE(same(part, data));
}

TEST(Sockets, ACancelledSendLeavesItsReceiveToTheNext) {
  const auto unwanted = pattern(1'000'000, 1), data = pattern(1'000'000, 2);
  std::vector<std::byte> into(data.size());
  TestRequest cancelled, send, receive;
  Job job(sockets(), 2);
  job[0].post_send(1, envelope(1), view(unwanted), cancelled);
  ASSERT_TRUE(job.pump([&] { return job.listener(1).arrivals.size() == 1; }));
  job[1].post_receive(0, envelope(1).key, room(into), receive);  // asks while the offer goes
  job[0].cancel(cancelled);
  ASSERT_TRUE(job.pump([&] { return cancelled.done(); }));
  EXPECT_EQ(cancelled.status.code(), Code::Aborted);
  job.settle();
  EXPECT_FALSE(receive.done());
  job[0].post_send(1, envelope(1), view(data), send);
  ASSERT_TRUE(job.pump([&] { return send.done() && receive.done(); }));
  EXPECT_TRUE(same(into, data));
}

TEST(Sockets, ACancelledSendStopsInTheMiddle) {
  const auto unwanted = pattern(64 << 20, 1), data = pattern(100, 2);
  std::vector<std::byte> into(unwanted.size());
  TestRequest cancelled, send, receive;
  Job job(sockets(), 2);
  job[1].post_receive(0, envelope(1).key, room(into), receive);
  job[0].post_send(1, envelope(1), view(unwanted), cancelled);
  ASSERT_TRUE(job.pump([&] { return into[100'000] == unwanted[100'000]; }));
  job[0].cancel(cancelled);
  ASSERT_TRUE(job.pump([&] { return cancelled.done(); }));
  job.settle();
  EXPECT_FALSE(receive.done());
  EXPECT_TRUE(
      std::all_of(into.end() - 100'000, into.end(), [](auto b) { return b == std::byte{}; }));
  job[0].post_send(1, envelope(1), view(data), send);
  ASSERT_TRUE(job.pump([&] { return send.done() && receive.done(); }));
  EXPECT_EQ(receive.bytes, data.size());
  EXPECT_TRUE(std::ranges::equal(data, std::span(into).first(data.size())));
}

TEST(Sockets, ACancelledReceiveIsNotWrittenTo) {
  const auto data = pattern(64 << 20, 1), small = pattern(100, 2);
  std::vector<std::byte> into(data.size()), next(small.size());
  TestRequest sends[2], cancelled, receive;
  Job job(sockets(), 2);
  job[1].post_receive(0, envelope(1).key, room(into), cancelled);
  job[0].post_send(1, envelope(1), view(data), sends[0]);
  ASSERT_TRUE(job.pump([&] { return into[100'000] == data[100'000]; }));
  job[1].cancel(cancelled);
  ASSERT_TRUE(job.pump([&] { return cancelled.done(); }));
  EXPECT_EQ(cancelled.status.code(), Code::Aborted);
  std::ranges::fill(into, std::byte{0x55});
  job[1].post_receive(0, envelope(2).key, room(next), receive);
  job[0].post_send(1, envelope(2), view(small), sends[1]);
  ASSERT_TRUE(job.pump([&] { return sends[0].done() && receive.done(); }));
  job.settle();
  EXPECT_EQ(next, small);
  EXPECT_EQ(std::ranges::count(into, std::byte{0x55}), std::ssize(into));
}

TEST(Sockets, AChildOfForkLeavesTheConnectionsAlone) {
  Job job(sockets(), 2);
  expect_to_work(job);
  const pid_t child = ::fork();
  if (child == 0) {
    job.destroy(0);
    job.destroy(1);
    ::_exit(0);
  }
  ASSERT_EQ(::waitpid(child, nullptr, 0), child);
  expect_to_work(job);
}

TEST(Sockets, WithoutDescriptorsTheErrorNamesTheRemedy) {
#if defined(__SANITIZE_ADDRESS__)
  GTEST_SKIP() << "the sanitizer needs descriptors to look at an object";
#endif
  TestRequest send;
  Job job(sockets(), 2);
  rlimit before{};
  ASSERT_EQ(::getrlimit(RLIMIT_NOFILE, &before), 0);
  const rlimit none{0, before.rlim_max};
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &none), 0);
  job[0].post_send(1, envelope(1), {}, send);
  const auto ended = job.pump([&] { return send.done(); });
  ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &before), 0);
  ASSERT_TRUE(ended);
  EXPECT_EQ(send.status.code(), Code::PeerLost);
  EXPECT_NE(send.status.message().find("ulimit -n"), std::string::npos) << send.status.to_string();
}

TEST(Sockets, AJobOnOneHostListensOnLoopbackOnly) {
  for (const SocketOptions& options : {SocketOptions{}, SocketOptions{.interface = "lo"},
                                       SocketOptions{.root_host = "localhost"}}) {
    const SocketAddress address = where(*make_socket_transport(options));
    if (address.is_v6 != 0) {
      EXPECT_EQ(address.ip.back(), 1);
    } else {
      EXPECT_EQ(address.ip[0], 127);
    }
  }
  EXPECT_THROW(make_socket_transport({.interface = "no_such_if0"}), Error);
}

TEST(Sockets, WorkOverIPv6) {
  std::optional<Job> job;
  try {
    job.emplace(sockets({.root_host = "::1", .secret = kSecret}), 2);
  } catch (const Error& error) {
    GTEST_SKIP() << error.what();
  }
  EXPECT_EQ(where((*job)[0]).is_v6, 1u);
  expect_to_work(*job);
  EXPECT_EQ((*job)[0].route(1), "tcp/lo");
}

}  // namespace
}  // namespace tersum::transport::testing
