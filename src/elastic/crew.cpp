#include "src/elastic/crew.hpp"

#include <algorithm>

namespace tersum::elastic {
namespace {

using namespace std::chrono_literals;

constexpr auto kFarewell = 1000ms;

}  // namespace

bool is_transient(const Error& error) {
  const Code code = error.code();
  return code == Code::PeerLost || code == Code::Timeout || code == Code::Aborted ||
         code == Code::Protocol || code == Code::System;
}

void outwait(std::span<const Work> works) {
  for (const Work& work : works) {
    try {
      work.wait();
    } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the first one counts
    }
  }
}

Crew::Crew(const Membership& membership, const Team& team, Config config)
    : membership_(membership), team_(team), config_(std::move(config)) {}

void Crew::connect(const Epoch& epoch, Id id) {
  dismiss(std::exchange(communicator_, {}));
  Config config = config_;
  config.rank = epoch.rank_of(id);
  config.size = static_cast<int>(epoch.seats.size());
  config.local_rank = config.local_size = -1;
  config.root.clear();
  config.ticket = epoch.ticket;
  if (!team_.leads()) config.job += "-shard" + std::to_string(team_.rank());
  // All ranks wait for the ticket already. A connect that was given up lasts this long.
  config.join_timeout = std::min(config.join_timeout, 2 * config.heartbeat_timeout);
  config.shutdown_timeout = std::min<std::chrono::milliseconds>(config.shutdown_timeout, kFarewell);
  // Connecting cannot be interrupted, so another thread does it.
  auto connecting = std::async(
      std::launch::async, [config] { return Communicator(Communicator::connect(config).state()); });
  try {
    while (connecting.wait_for(kLookInterval) != std::future_status::ready) require_unbroken();
  } catch (const Error&) {
    farewells_.push_back(std::async(std::launch::async, [late = std::move(connecting)]() mutable {
      late.get().abort("this rank has given the epoch up");
    }));
    throw;
  }
  communicator_ = connecting.get();
}

void Crew::abort() noexcept try {
  if (communicator_.valid()) communicator_.abort("this rank has given the epoch up");
} catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the process exits
}

void Crew::dismiss(Communicator communicator) {
  farewells_.remove_if(
      [](const auto& one) { return one.wait_for(0s) == std::future_status::ready; });
  if (!communicator.valid()) return;
  farewells_.push_back(
      std::async(std::launch::async, [last = std::move(communicator)]() mutable { last = {}; }));
}

void Crew::close() noexcept {
  communicator_ = {};
  farewells_.clear();
}

bool Crew::is_whole() const {
  return communicator_.valid() && !membership_.is_broken() && !team_.objects() &&
         communicator_.status().is_ok();
}

void Crew::require_unbroken() const {
  if (membership_.is_broken() || membership_.is_interrupted() || team_.objects())
    throw Error(Code::PeerLost, "a member is lost, or has given the epoch up");
}

void Crew::watch(const Work& work) const {
  while (!work.wait(kLookInterval)) require_unbroken();
}

bool Crew::watch(const Work& work, std::chrono::milliseconds timeout) const {
  for (; timeout > 0ms; timeout -= kLookInterval) {
    if (work.wait(std::min(timeout, kLookInterval))) return true;
    require_unbroken();
  }
  return false;
}

void Crew::await(std::span<const Work> works) try {
  for (const Work& work : works) watch(work);
} catch (const Error&) {
  abort();
  outwait(works);
  throw;
}

void Crew::broadcast(std::vector<std::uint64_t>& numbers, std::size_t root) {
  std::uint64_t count = numbers.size();
  await(communicator_.broadcast(&count, 1, DType::UInt64, static_cast<int>(root)));
  numbers.resize(count);
  await(communicator_.broadcast(numbers.data(), count, DType::UInt64, static_cast<int>(root)));
}

}  // namespace tersum::elastic
