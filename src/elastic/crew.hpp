// Crew: the communicators of an elastic job, a new one for each epoch. Each has one rank of every
// member: that with the same rank in its team.
#pragma once

#include <chrono>
#include <cstdint>
#include <future>
#include <list>
#include <span>
#include <vector>

#include "src/elastic/membership/membership.hpp"
#include "src/elastic/team.hpp"
#include "tersum/communicator.hpp"

namespace tersum::elastic {

/// How often a rank looks at the membership while a call is pending.
inline constexpr std::chrono::milliseconds kLookInterval{10};

/// Whether another epoch may do better: a rank is lost, or has given up.
bool is_transient(const Error& error);

/// Returns when all have ended, in success or not.
void outwait(std::span<const Work> works);

/// No call waits much longer than the membership takes to notice a failure. They throw Error then.
class Crew {
 public:
  Crew(const Membership& membership, const Team& team, Config config);

  /// Gives up the communicator of the last epoch, if there is one.
  void connect(const Epoch& epoch, Id id);
  /// Ends all calls on the communicator, on all ranks.
  void abort() noexcept;
  /// Lets a communicator say good-bye in the background.
  void dismiss(Communicator communicator);
  /// Returns when all of them have.
  void close() noexcept;

  bool is_whole() const;
  Communicator& communicator() noexcept { return communicator_; }
  std::size_t rank() const { return static_cast<std::size_t>(communicator_.rank()); }
  std::size_t size() const { return static_cast<std::size_t>(communicator_.size()); }

  /// Returns when the work has ended, or else throws while it may go on: the epoch is broken.
  void watch(const Work& work) const;
  /// The same for at most `timeout`. Returns whether it has ended.
  bool watch(const Work& work, std::chrono::milliseconds timeout) const;
  /// For calls on the communicator. Also after an Error none of them is pending.
  void await(std::span<const Work> works);
  void await(const Work& work) { await({&work, 1}); }

  template <class T>
  std::vector<T> gather(std::span<const T> own) {
    std::vector<T> all(own.size() * size());
    await(communicator_.all_gather(own.data(), all.data(), own.size_bytes(), DType::UInt8));
    return all;
  }
  /// All get the numbers of `root`.
  void broadcast(std::vector<std::uint64_t>& numbers, std::size_t root);

  /// Error PeerLost if the epoch is broken.
  void require_unbroken() const;

 private:
  const Membership& membership_;
  const Team& team_;
  const Config config_;
  Communicator communicator_;
  std::list<std::future<void>> farewells_;
};

}  // namespace tersum::elastic
