#include "transport/support.hpp"

#include <atomic>
#include <cstring>
#include <thread>
#include <utility>

#include "transport/emulated/emulated_transport.hpp"
#include "transport/faulty_transport.hpp"
#include "transport/loopback_transport.hpp"
#include "transport/router.hpp"
#include "transport/sockets/socket_transport.hpp"
#include "transport/ucx/ucx_transport.hpp"

namespace tersum::transport::testing {

namespace {

std::vector<std::unique_ptr<Transport>> make_loopback(int ranks) {
  auto hub = std::make_shared<LoopbackHub>(ranks);
  std::vector<std::unique_ptr<Transport>> transports;
  for (int r = 0; r < ranks; ++r) transports.push_back(make_loopback_transport(hub, r));
  return transports;
}

std::vector<std::unique_ptr<Transport>> make_faulty(int ranks) {
  auto transports = make_loopback(ranks);
  std::uint64_t seed = 1;
  for (auto& transport : transports) {
    FaultPlan plan;
    plan.seed = seed++;
    plan.max_delay = 5;
    plan.reorder = true;
    transport = make_faulty_transport(std::move(transport), plan);
  }
  return transports;
}

std::vector<std::unique_ptr<Transport>> make_emulated(int ranks) {
  auto transports = make_loopback(ranks);
  for (auto& transport : transports) {
    transport = make_emulated_transport(std::move(transport), parse_link("20gbit,20us"));
  }
  return transports;
}

/// Each rank reaches the ranks before it, but not those after it.
std::vector<std::unique_ptr<Transport>> make_one_way(int ranks) {
  std::vector<std::unique_ptr<Transport>> transports;
  for (int rank = 0; rank < ranks; ++rank) {
    SocketOptions options{.interface = "lo"};
    for (int peer = 0; peer < ranks; ++peer) {
      Path& path = options.paths.emplace_back();
      path.kind = peer < rank ? Path::Kind::DialsBoth : Path::Kind::IsDialled;
      path.address = boost::asio::ip::address_v4::loopback();
      path.connections = rank + peer == 1 ? 1 : 2;
    }
    transports.push_back(make_socket_transport(options));
  }
  return transports;
}

Factory ucx(const std::string& transports) {
  return factory_of("ucx_" + transports,
                    [=](int) { return make_ucx_transport({.transports = transports}); });
}

}  // namespace

std::ostream& operator<<(std::ostream& stream, const Factory& factory) {
  return stream << factory.name;
}

Factory factory_of(std::string name, std::function<std::unique_ptr<Transport>(int rank)> make) {
  return {std::move(name), [make = std::move(make)](int ranks) {
            std::vector<std::unique_ptr<Transport>> made;
            for (int rank = 0; rank < ranks; ++rank) made.push_back(make(rank));
            return made;
          }};
}

std::vector<Factory> all_factories() {
  const auto near_pairs = [](int rank) {  // ranks 0 and 1 are on one host, 2 and 3 on the next
    return make_transport({.host = "host " + std::to_string(rank / 2)});
  };
  return {
      {"loopback", make_loopback},
      {"faulty", make_faulty},
      factory_of("sockets", [](int) { return make_socket_transport({}); }),
      factory_of("encrypted",
                 [](int) { return make_socket_transport({.secret = "s", .encrypt = true}); }),
      factory_of("flows",
                 [](int) { return make_transport({.transports = "tcp", .connections = 3}); }),
      factory_of("encrypted_flows_in_threads",
                 [](int) {
                   return make_socket_transport(
                       {.secret = "s", .encrypt = true, .connections = 3, .threads = 2});
                 }),
      {"one_way", make_one_way},
      factory_of("router", near_pairs),
      {"emulated_loopback", make_emulated},
      factory_of("emulated_sockets",
                 [](int) {
                   return make_transport({.transports = "tcp", .emulated = parse_link("20gbit")});
                 }),
      ucx("tcp"),
      ucx("shm"),
      ucx("auto")};
}

std::string factory_name(const ::testing::TestParamInfo<Factory>& info) {
  return info.param.name;
}

void connect_all(std::vector<std::unique_ptr<Transport>>& transports,
                 const std::vector<std::unique_ptr<TestListener>>& listeners) {
  std::vector<std::vector<std::byte>> addresses;
  for (const auto& transport : transports) addresses.push_back(transport->address());
  for (std::size_t r = 0; r < transports.size(); ++r) {
    transports[r]->connect(static_cast<int>(r), addresses, *listeners[r]);
  }
}

Job::Job(const Factory& factory, int ranks) : transports_(factory.make(ranks)) {
  for (int r = 0; r < ranks; ++r) listeners_.push_back(std::make_unique<TestListener>());
  connect_all(transports_, listeners_);
}

Job::~Job() {
  for (auto& transport : transports_) {
    if (transport) transport->close(std::chrono::milliseconds(0));
  }
}

bool Job::progress_all() {
  bool any = false;
  for (auto& transport : transports_) {
    if (transport) any |= transport->progress();
  }
  return any;
}

::testing::AssertionResult Job::pump(const std::function<bool()>& done) {
  const auto hang = std::chrono::steady_clock::now() + kHang;
  while (!done()) {
    progress_all();
    if (std::chrono::steady_clock::now() > hang) {
      return ::testing::AssertionFailure() << "it does not end";
    }
  }
  return ::testing::AssertionSuccess();
}

void Job::close(int rank, std::chrono::milliseconds deadline) {
  std::atomic<bool> closed = false;
  std::thread closer([&] {
    (*this)[rank].close(deadline);
    closed = true;
  });
  while (!closed) {
    for (int other = 0; other < size(); ++other) {
      if (other != rank && transports_[static_cast<std::size_t>(other)]) (*this)[other].progress();
    }
  }
  closer.join();
  destroy(rank);
}

void Job::fall_asleep(int rank) {
  while (!(*this)[rank].arm()) progress_all();
}

void Job::settle() {
  for (int quiet = 0; quiet < 1000;) quiet = progress_all() ? 0 : quiet + 1;
}

void expect_delivery(Job& job, int from, int to) {
  const auto data = pattern(1'000'000, 1);
  std::vector<std::byte> into(data.size());
  TestRequest send, receive;
  job[to].post_receive(from, envelope(1).key, room(into), receive);
  job[from].post_send(to, envelope(1), view(data), send);
  ASSERT_TRUE(job.pump([&] { return send.done() && receive.done(); }));
  EXPECT_TRUE(receive.status.is_ok()) << receive.status.to_string();
  EXPECT_TRUE(same(into, data));
}

Envelope envelope(std::uint64_t operation, std::uint64_t hop, std::uint32_t slice,
                  std::uint32_t communicator) {
  Envelope made;
  made.key = {communicator, slice, operation, hop};
  made.note = {operation ^ 1, hop, slice, 0xfeedu};
  return made;
}

std::vector<std::byte> pattern(std::size_t bytes, std::uint64_t seed) {
  std::vector<std::byte> made(bytes);
  std::uint64_t state = seed * 0x9e3779b97f4a7c15ull + 1;
  std::size_t i = 0;
  for (; i + 8 <= bytes; i += 8) {
    state = state * 6364136223846793005ull + 1442695040888963407ull;
    std::memcpy(&made[i], &state, 8);
  }
  for (; i < bytes; ++i) made[i] = static_cast<std::byte>(seed + i);
  return made;
}

}  // namespace tersum::transport::testing
