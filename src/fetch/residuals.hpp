// Whole checkpoints of an exchange: rank 0 fetches them, and a new job hands them out.
#pragma once

#include <memory>
#include <span>
#include <string>
#include <vector>

#include "src/fetch/fetcher.hpp"
#include "src/planner/current_exchange.hpp"

namespace tersum::fetch {

using States = SavedStates;

using Indices = std::span<const std::size_t>;

/// Blocks until this rank has ended the steps before `moment`, and returns its state after those.
/// For the gradients `applied`, it includes the next step too.
Bytes saved_at(ExchangeState& exchange, const ExchangeState::Moment& moment, Indices applied,
               const std::function<bool()>& is_wanted);

/// A state that its exchange has left behind.
struct EarlierState {
  ExchangeState::Moment moment;
  Bytes saved;

  /// Returns a copy as it would be if `moment` had this `scale`.
  Bytes at_scale(const ExchangePlan& plan, double scale) const;
};

/// Lets rank 0 fetch the compressors' states of one exchange. That needs nothing of the other
/// ranks' programs, and no call in a step.
class Residuals {
 public:
  /// Collective, blocks, unless the exchange has no state or only one rank.
  explicit Residuals(const std::shared_ptr<CurrentExchange>& exchange);
  /// The same for an exchange that is never planned anew, and whose steps a rank may repeat after
  /// others have committed them. Each rank answers only once it has committed by itself.
  explicit Residuals(const std::shared_ptr<ExchangeState>& exchange);
  /// Never blocks. The states stay, without their exchange, until rank 0 has done this too.
  ~Residuals();
  Residuals(const Residuals&) = delete;
  Residuals& operator=(const Residuals&) = delete;

  /// Answers with `earlier` if rank 0 asks for its moment, until the next call. It may be null.
  void keep(std::shared_ptr<const EarlierState> earlier);
  /// As tersum_exchange_fetch() describes it. `earlier`: to fetch all ranks' states of that moment.
  /// `applied`: as for saved_at(), without `earlier`.
  States fetch(bool is_exact, double factor, const Deadlines& deadlines,
               const EarlierState* earlier = nullptr, Indices applied = {});
  /// As Fetcher::close().
  void close(std::chrono::milliseconds linger) noexcept;

 private:
  class Source;

  void open(bool waits_for_commit);

  const std::shared_ptr<Source> source_;
  std::shared_ptr<Fetcher> fetcher_;  ///< null if there is nothing to fetch
};

/// As tersum_hand_out() describes it.
States hand_out(Communicator communicator, std::span<const std::span<const std::byte>> loaded);

}  // namespace tersum::fetch
