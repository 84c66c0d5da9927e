// What concerns emulated networks only: nothing comes sooner than its links allow. (That little comes
// much later is for bench/compare.py to show: tests know nothing of how busy the machine is.)
#include "transport/emulated/emulated_transport.hpp"

#include <algorithm>

#include "transport/loopback_transport.hpp"
#include "transport/support.hpp"

namespace tersum::transport::testing {
namespace {

using namespace std::chrono_literals;

Factory emulated(const std::string& link) {
  return {"emulated", [=](int ranks) {
            auto hub = std::make_shared<LoopbackHub>(ranks);
            std::vector<std::unique_ptr<Transport>> transports;
            for (int r = 0; r < ranks; ++r) {
              transports.push_back(
                  make_emulated_transport(make_loopback_transport(hub, r), parse_link(link)));
            }
            return transports;
          }};
}

/// How long it takes until all these messages, (from, to) each, have come.
std::chrono::duration<double> time_of(const std::string& link, int ranks, std::size_t bytes,
                                      const std::vector<std::pair<int, int>>& pairs) {
  const auto data = pattern(bytes, 1);
  std::vector<std::vector<std::byte>> into(pairs.size(), std::vector<std::byte>(bytes));
  std::vector<TestRequest> sends(pairs.size()), receives(pairs.size());
  Job job(emulated(link), ranks);
  const auto begin = std::chrono::steady_clock::now();
  for (std::size_t i = 0; i < pairs.size(); ++i) {
    const auto [from, to] = pairs[i];
    job[to].post_receive(from, envelope(i).key, room(into[i]), receives[i]);
    job[from].post_send(to, envelope(i), view(data), sends[i]);
  }
  const auto done = [](const TestRequest& request) { return request.done(); };
  EXPECT_TRUE(job.pump(
      [&] { return std::ranges::all_of(receives, done) && std::ranges::all_of(sends, done); }));
  for (const auto& part : into) EXPECT_TRUE(same(part, data));
  return std::chrono::steady_clock::now() - begin;
}

TEST(Emulated, ALinkCarriesNoMoreThanItsRateEachWay) {
  // 1 MB takes 20 ms.
  EXPECT_GE(time_of("400mbit", 2, 1'000'000, {{0, 1}}), 20ms);
  EXPECT_GE(time_of("400mbit", 2, 50'000, std::vector<std::pair<int, int>>(20, {0, 1})), 20ms)
      << "small messages have their price, too";
  EXPECT_GE(time_of("400mbit", 3, 1'000'000, {{0, 1}, {0, 2}}), 40ms) << "they share the way out";
  EXPECT_GE(time_of("400mbit", 3, 1'000'000, {{0, 2}, {1, 2}}), 40ms) << "they share the way in";
}

TEST(Emulated, EveryMessageTakesTheDelay) {
  EXPECT_GE(time_of("20ms", 2, 0, {{0, 1}}), 20ms);
  EXPECT_GE(time_of("20ms", 2, 1'000'000, {{0, 1}}), 60ms) << "offered, asked for, sent";
}

TEST(Emulated, LinksAreReadAsTheyAreWritten) {
  const EmulatedLink link = parse_link("2.5gbit,50us");
  EXPECT_DOUBLE_EQ(link.bytes_per_second, 312.5e6);
  EXPECT_EQ(link.delay, 50us);
  EXPECT_EQ(link.time_for(312'500), 1ms);
  EXPECT_EQ(parse_link("1ms").time_for(1 << 30), 0ms);
  for (const char* text : {"", "1", "gbit", "1 gbit", "1gbit,", "1gbyte", "0mbit", "-1mbit",
                           "nanmbit", "infgbit", "1e99gbit", "1h", "11s", "-1us"}) {
    EXPECT_THROW(parse_link(text), Error) << text;
  }
}

TEST(Emulated, ARankCanBeSlowerThanTheOthers) {
  const std::string text = "1gbit,50us; 3=100mbit,4x; 1=2x";
  EXPECT_DOUBLE_EQ(parse_emulation(text, 0).link->bytes_per_second, 125e6);
  EXPECT_DOUBLE_EQ(parse_emulation(text, 3, 4).link->bytes_per_second, 12.5e6);
  EXPECT_EQ(parse_emulation(text, 3).link->delay, 50us);
  EXPECT_EQ(parse_emulation(text, 3).slowness, 4);
  EXPECT_EQ(parse_emulation(text, 0).slowness, 1);
  EXPECT_FALSE(parse_emulation("1=2x", 1).link.has_value());
  EXPECT_TRUE(parse_emulation("1=1mbit", 0).link.has_value()) << "all ranks have to emulate";
  EXPECT_FALSE(parse_emulation("", 0).link.has_value());
  EXPECT_THROW(parse_emulation(text, 0, 3), Error) << "there is no rank 3";
  for (const char* wrong : {"x=1gbit", "-1=2x", "1=", "0.5x", "1gbit;", "1==2x"}) {
    EXPECT_THROW(parse_emulation(wrong, 0), Error) << wrong;
  }
}

TEST(Emulated, AllRanksHaveToEmulate) {
  auto hub = std::make_shared<LoopbackHub>(2);
  const auto plain = make_loopback_transport(hub, 1);
  const auto emulated = make_emulated_transport(make_loopback_transport(hub, 0), {});
  TestListener listener;
  EXPECT_THROW(emulated->connect(0, {emulated->address(), plain->address()}, listener), Error);
}

}  // namespace
}  // namespace tersum::transport::testing
