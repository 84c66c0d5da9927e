#include "perf/links/probe.hpp"

#include <algorithm>
#include <chrono>
#include <cstdint>

namespace tersum::perf {
namespace {

constexpr std::int64_t kEnd = -1;  // It stands in place of the next message's size.

constexpr int kFewestPings = 3, kMostPings = 50;
constexpr double kPingSeconds = 0.05;

constexpr double kFewestSampleBytes = 1024, kMostSampleBytes = kLargestProbeBytes;
constexpr double kSampleSeconds = 0.03, kRoundTripsInASample = 5;
constexpr int kSamples = 2, kMostMessages = 40;

}  // namespace

double shortest_round_trip(const RoundTrip& trip) {
  double shortest = trip(0), spent = 0;  // The first one may have to open the connection.
  for (int pings = 1; pings < kFewestPings || (pings < kMostPings && spent < kPingSeconds);
       ++pings) {
    const double seconds = trip(0);
    shortest = std::min(shortest, seconds);
    spent += seconds;
  }
  return shortest;
}

double best_rate(const RoundTrip& trip, double empty_seconds) {
  const double wanted = std::max(kSampleSeconds, kRoundTripsInASample * empty_seconds);
  double bytes = kFewestSampleBytes, rate = 0, best = 0, sampled_seconds = 0;
  int samples = 0;
  bool is_warm = false;
  for (int message = 0; message < kMostMessages; ++message) {
    const double seconds = trip(static_cast<std::size_t>(bytes));
    const double net = std::max(seconds - empty_seconds, seconds / 16);
    rate = bytes / std::max(net, seconds / 2);
    // The first long message does not count: it uses up a shaper's burst, and opens TCP's window.
    const bool is_long = seconds >= wanted * (is_warm ? 0.5 : 1) || bytes == kMostSampleBytes;
    if (is_long && is_warm) {
      best = std::max(best, rate);
      sampled_seconds += seconds;
      if (++samples >= kSamples && sampled_seconds >= kSamples * wanted) break;
    }
    is_warm = is_long;
    // Steps that cost little are small, so that the one that ends a burst is not far too large.
    const double most_growth = std::clamp(seconds / 1e-3, 2.0, 16.0);
    if (seconds < wanted || seconds > 4 * wanted) {
      bytes *= std::min(1.25 * wanted / net, most_growth);
      bytes = std::clamp(bytes, kFewestSampleBytes, kMostSampleBytes);
    }
  }
  return best > 0 ? best : rate;
}

void Probe::ask(int peer, const std::function<void(const RoundTrip&)>& measure) {
  measure([&](std::size_t bytes) {
    auto size = static_cast<std::int64_t>(bytes);
    std::int64_t answer = 0;
    std::vector<Message> messages{{&size, 1, DType::Int64, peer, true},
                                  {&answer, 1, DType::Int64, peer, false}};
    if (bytes > 0) messages.push_back({buffer_.data(), bytes, DType::UInt8, peer, true});
    const auto start = std::chrono::steady_clock::now();
    communicator_.send_receive(messages, {.may_spoil = true}).wait();
    return std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
  });
  communicator_.send(&kEnd, 1, DType::Int64, peer).wait();
}

void Probe::answer(int peer) {
  while (true) {
    std::int64_t size = 0;
    communicator_.receive(&size, 1, DType::Int64, peer).wait();
    if (size == kEnd) return;
    const std::size_t bytes = std::min(static_cast<std::size_t>(size), buffer_.size());
    if (bytes > 0) {
      communicator_.receive(buffer_.data(), bytes, DType::UInt8, peer, {.may_spoil = true}).wait();
    }
    communicator_.send(&size, 1, DType::Int64, peer).wait();
  }
}

}  // namespace tersum::perf
