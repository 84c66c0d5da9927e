// C interface: a communicator for each epoch of a job whose program keeps its state by itself.
#include <algorithm>
#include <chrono>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <thread>

#include "src/api/c_api.hpp"
#include "src/base/process.hpp"
#include "src/elastic/crew.hpp"
#include "src/elastic/membership/membership.hpp"
#include "src/session/elastic_launcher.hpp"

namespace tersum::c_api {
namespace {

using namespace std::chrono_literals;
using Clock = elastic::Membership::Clock;

constexpr auto kBetweenLooks = 10ms;
constexpr auto kBetweenAttempts = 100ms;
constexpr int kQuickAttempts = 3;  // at a new epoch; then it is no dead rank that is in the way
constexpr std::chrono::milliseconds kLongestWait = 24h * 365;

/// Under one launcher no network can split, and a silent rank is waited for until it is ended. Only
/// so are the others told of its end, and need no majority.
Config for_membership(Config config, const ElasticLauncher& launcher) {
  if (launcher.is_alone()) config.heartbeat_timeout = kLongestWait;
  return config;
}

class Epochs {
 public:
  Epochs(const char* listen, const char* join, int min_ranks, const Config& config)
      : min_ranks_(min_ranks),
        log_(config.log),
        membership_(listen != nullptr ? listen : "", join != nullptr ? join : "",
                    for_membership(config, launcher_), true),
        alone_({}, config),
        crew_(membership_, alone_, config),
        terms_(agreement_text(config) + "The kind of job=tersum_membership_t\n") {}

  elastic::Membership& membership() noexcept { return membership_; }
  bool is_of_this_process() const noexcept { return generation_ == process::generation(); }

  Communicator next(std::chrono::milliseconds timeout) {
    if (!is_of_this_process())
      throw Error(Code::InvalidState, "this process was forked from a rank of the elastic job");
    if (!end_.is_ok()) throw Error(end_);
    try {
      if (!terms_.empty()) membership_.start(std::exchange(terms_, {}));
      return regroup(timeout + launcher_.hang_timeout());
    } catch (...) {
      // Or it would go on accepting epochs, to which it never connects.
      membership_.quit();
      crew_.abort();
      end_ = {Code::InvalidState, "this rank has left the elastic job after an error"};
      throw;
    }
  }

 private:
  /// What the ranks of a new epoch tell each other.
  struct Wish {
    std::int64_t has_begun, min_ranks, launched;
  };

  Communicator regroup(std::chrono::milliseconds timeout) {
    deadline_ = Clock::now() + timeout;
    for (int failures = 0;;) {
      const elastic::EpochPtr epoch = seek(timeout);
      if (!epoch) continue;
      const std::int64_t launched = launcher_.ranks();
      std::int64_t wanted = 0;
      try {
        wanted = settle(*epoch, launched);
      } catch (const Error& error) {
        crew_.abort();
        if (!elastic::is_transient(error)) throw;
        if (epoch_) epoch_ = epoch->number;  // so the launcher sees who stays behind
        if (Clock::now() >= deadline_) {
          throw Error(Code::Timeout, "the ranks hear each other, but cannot form a group: " +
                                         error.status().to_string());
        }
        if (++failures == kQuickAttempts + 1)
          log_.warn("the ranks cannot form a group, and keep trying: " + error.status().message());
        if (failures > kQuickAttempts) std::this_thread::sleep_for(kBetweenAttempts);
        continue;
      }
      if (std::ssize(epoch->seats) >= wanted) break;
      await_change(wanted, launched);
      if (launcher_.is_alone()) deadline_ = Clock::now() + timeout;
    }
    has_begun_ = true;
    // It is the program's from now on, so TERSUM_SUM_COMPRESSOR reaches it.
    return Communicator(std::exchange(crew_.communicator(), {}).state(), false);
  }

  /// Null if it has to try again.
  elastic::EpochPtr seek(std::chrono::milliseconds timeout) {
    if (epoch_) launcher_.tell(board::after_epoch(*epoch_));
    try {
      if (auto epoch = membership_.seek(elastic::Stance::BetweenSteps, deadline_, "")) return epoch;
      log_.warn("the elastic job continued without this rank, which was paused or unreachable");
      epoch_.reset();
    } catch (const Error& error) {
      const bool has_waited = error.code() == Code::Timeout || error.code() == Code::PeerLost;
      if (epoch_ || !has_waited || !launcher_.is_alone()) throw;
      std::this_thread::sleep_for(kBetweenAttempts);
      deadline_ = Clock::now() + timeout;
    }
    launcher_.tell(board::kOutside);
    return nullptr;
  }

  /// Returns how many ranks the program needs.
  std::int64_t settle(const elastic::Epoch& epoch, std::int64_t launched) {
    crew_.connect(epoch, membership_.id());
    const Wish own{has_begun_ ? 1 : 0, min_ranks_, launched};
    Wish most = own;
    for (const Wish& wish : crew_.gather<Wish>({&own, 1})) {
      most = {std::max(most.has_begun, wish.has_begun), std::max(most.min_ranks, wish.min_ranks),
              std::max(most.launched, wish.launched)};
    }
    membership_.confirm();  // all have answered, so all have accepted
    epoch_ = epoch.number;
    launcher_.tell(board::in_epoch(epoch.number));
    launcher_.tell_reached(epoch.number);
    has_begun_ = most.has_begun != 0;
    if (launcher_.is_alone() && launched < most.min_ranks) {
      throw Error(Code::InvalidState, "the job needs " + std::to_string(most.min_ranks) +
                                          " ranks, but tersum-run has " + std::to_string(launched) +
                                          ", and starts no more");
    }
    if (crew_.rank() == 0) {
      log_.info("epoch " + std::to_string(epoch.number) + " of the elastic job has " +
                std::to_string(crew_.size()) + " ranks; newcomers may join " +
                membership_.address());
    }
    return has_begun_ ? most.min_ranks : std::max(most.min_ranks, most.launched);
  }

  /// The epoch is too small.
  void await_change(std::int64_t wanted, std::int64_t launched) {
    while (!membership_.has_guests() && !membership_.is_broken() && !membership_.is_interrupted() &&
           launcher_.ranks() == launched) {
      if (!launcher_.is_alone() && Clock::now() >= deadline_) {
        throw Error(Code::Timeout, "the job has " + std::to_string(crew_.size()) +
                                       " ranks, and has waited in vain for " +
                                       std::to_string(wanted) + ": start more, and let them join " +
                                       membership_.address());
      }
      std::this_thread::sleep_for(kBetweenLooks);
    }
  }

  const std::int64_t min_ranks_;
  const unsigned generation_ = process::generation();
  const Logger log_;
  const ElasticLauncher launcher_;
  elastic::Membership membership_;
  elastic::Team alone_;
  elastic::Crew crew_;
  std::string terms_;                   // until the membership has started
  std::optional<std::uint64_t> epoch_;  // the last one, while it is a member
  bool has_begun_ = false;              // some rank's program has had a communicator
  Clock::time_point deadline_;
  Status end_;
};

}  // namespace
}  // namespace tersum::c_api

struct tersum_membership {
  tersum::c_api::Epochs epochs;
};

using namespace tersum::c_api;  // NOLINT: the functions below are this file's purpose
using tersum::Code;
using tersum::Error;

int tersum_membership_create(const char* listen, const char* join, int min_ranks,
                             const tersum_config_t* config, tersum_membership_t** membership) {
  return guarded([&] {
    auto& result = required(membership, "membership");
    if (min_ranks < 1) {
      throw Error(Code::InvalidArgument,
                  "min_ranks is " + std::to_string(min_ranks) + ": it must be at least 1");
    }
    const tersum::Config settings = config != nullptr ? tersum::config_from(config->settings)
                                                      : tersum::Config::from_environment();
    settings.validate();
    result = new tersum_membership{Epochs(listen, join, min_ranks, settings)};
  });
}

int tersum_membership_next(tersum_membership_t* membership, int64_t timeout_ms,
                           tersum_comm_t** comm) {
  return guarded([&] {
    Epochs& epochs = required(membership, "membership").epochs;
    auto& result = required(comm, "comm");
    if (timeout_ms < 1) {
      throw Error(Code::InvalidArgument,
                  "timeout_ms is " + std::to_string(timeout_ms) + ": it must be at least 1");
    }
    result =
        new tersum_comm{epochs.next(std::min(std::chrono::milliseconds(timeout_ms), kLongestWait))};
  });
}

int tersum_membership_has_news(tersum_membership_t* membership, int* has_news) {
  return guarded([&] {
    const auto& own = required(membership, "membership").epochs.membership();
    required(has_news, "has_news") = own.has_guests() || own.is_broken() ? 1 : 0;
  });
}

int tersum_membership_abort(tersum_membership_t* membership) {
  return guarded([&] { required(membership, "membership").epochs.membership().interrupt(); });
}

int tersum_membership_destroy(tersum_membership_t* membership) {
  // A forked child has none of its threads, and exit() has ended its communicators.
  if (membership != nullptr && membership->epochs.is_of_this_process() && !tersum::process::exits())
    delete membership;
  return TERSUM_OK;
}
