// Coordinator: hears which calls the members make, and gives out the order in which they run. On the
// first rank of the group. It knows letters, not memory, threads or sockets.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "scheduler/scheduler.hpp"
#include "src/named/terms.hpp"

namespace tersum {

/// What a letter to the coordinator can say. Each member numbers its calls itself: a number stands
/// for the terms that came with it last.
enum class Tell : std::uint8_t {
  Call = 1,   ///< number, terms
  Again = 2,  ///< numbers, as bits
  Join = 3,   ///< whether everything goes on without it
  Leave = 4,
};
/// What a letter to a member can say.
enum class Order : std::uint8_t {
  Run = 1,     ///< calls to run together: see Coordinator::write_run()
  Fail = 2,    ///< number (kMostNumbers: the join), code, world rank at fault + 1, text
  Meet = 3,    ///< number of a barrier that all have come to
  Joined = 4,  ///< all have joined; rank that was last
  Say = 5,     ///< text for the log
  End = 6,     ///< code, world rank at fault + 1, text: no call will ever run
};

/// Numbers of calls as bits, or one by one if they are far apart.
void write_numbers(LetterWriter& letter, std::vector<std::uint32_t> numbers);
/// All of them are below `limit`.
std::vector<std::uint32_t> read_numbers(LetterReader& letter, std::size_t limit);

/// A member uses so many numbers again and again; only what is pending at once takes more.
inline constexpr std::uint32_t kKeptNumbers = 16'384, kMostNumbers = 1u << 24;

class Coordinator {
 public:
  using Clock = std::chrono::steady_clock;
  struct Options {
    scheduler::SchedulerOptions schedule;
    std::size_t fuse_bytes = 25u << 20;
    /// Runs in flight: what becomes ready meanwhile travels together.
    int runs = 4;
  };

  /// members[i]: world rank of member i.
  Coordinator(std::vector<int> members, const Options& options);

  /// A member's letter. Error Protocol if it makes no sense.
  void hear(int member, std::string_view letter);
  /// The member will not make any more calls.
  void lose(int member, const Status& why);
  /// A run has ended at this rank.
  void on_run_end(std::uint64_t run);

  /// The next letter for each member; empty if there is nothing to say to it.
  std::vector<std::string> decide();

  /// Says who has not made calls that others have made longer ago than `patience`, to those who wait
  /// and to those who are late, each time after twice the time.
  void report_late(Clock::duration patience);
  /// Fails the calls that wait, if each member has made one of them or has joined, and nothing has
  /// happened for `timeout`.
  void fail_unmatched(Clock::duration timeout);
  /// True while a call waits for some member.
  bool waits() const noexcept { return !open_.empty() || joined_count_ > 0; }

 private:
  struct View {
    std::shared_ptr<const Terms> terms;  ///< null: it has not called
    std::uint32_t number = 0;
  };
  struct Call {
    std::vector<View> views;  ///< by member
    int heard = 0;
    Clock::time_point since;
    Clock::duration reported{0};
    const Terms& terms() const;
    bool is_absent(std::size_t member) const { return views[member].terms == nullptr; }
  };
  enum class Presence : std::uint8_t { Here, Joined, JoinedForAll, Left };

  void take(std::size_t member, std::uint32_t number, std::shared_ptr<const Terms> terms);
  void join(std::size_t member, bool everything);
  void look_at_all();
  bool look_at(Call& call);
  Status refusal(const Call& call) const;
  void fail(const Call& call, const Status& status);
  void write_status(LetterWriter& letter, const Status& status, const std::string& subject) const;
  void make_ready(Call call);
  void release(scheduler::SliceId id);
  bool fits(const Call& first, const Call& call) const;
  void run(const std::vector<scheduler::SliceId>& calls);
  void write_run(std::size_t member, const std::vector<scheduler::SliceId>& calls);
  void write_rows(std::size_t member, const Call& call);
  LetterWriter& say(std::size_t member, Order order);

  const std::vector<int> members_;
  const Options options_;
  scheduler::Scheduler scheduler_;
  std::vector<std::vector<std::shared_ptr<const Terms>>> known_;  ///< by member and number
  std::unordered_map<std::string, Call> open_;
  std::unordered_map<scheduler::SliceId, Call> ready_;  ///< or running
  std::vector<scheduler::SliceId> free_ids_;
  std::map<std::uint64_t, std::vector<scheduler::SliceId>> running_;
  std::uint64_t next_run_ = 0;
  Clock::time_point last_event_;  ///< when a member last said something, or a run ended
  std::vector<Presence> presence_;
  Status departure_;  ///< why no call can run any more, if one of them has left
  int joined_count_ = 0, last_joined_ = -1;
  std::vector<LetterWriter> letters_;
};

}  // namespace tersum
