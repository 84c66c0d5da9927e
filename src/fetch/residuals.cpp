#include "src/fetch/residuals.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <thread>

#include "src/exchange/checkpoints/edits.hpp"
#include "src/exchange/checkpoints/merged.hpp"
#include "src/session/host.hpp"

namespace tersum::fetch {
namespace {

using Moment = ExchangeState::Moment;

constexpr std::chrono::milliseconds kPoll{2};  // for the end of a step

/// Returns whether so many bytes leave a fifth of the free memory to the program. A container ends a
/// process that takes more, so no failed allocation would tell.
bool fits_memory(std::size_t bytes) {
  constexpr std::size_t kSurelyFree = std::size_t{1} << 20U;
  return bytes <= kSurelyFree || bytes <= free_memory() / 5 * 4;
}

void require_memory(std::size_t bytes) {
  if (!fits_memory(bytes))
    throw Error(Code::OutOfMemory, "the host lacks the memory for a copy of the residuals");
}

}  // namespace

Bytes EarlierState::at_scale(const ExchangePlan& plan, double scale) const {
  require_memory(saved.size());
  Bytes copy = saved;
  checkpoint::rescale(copy, plan, scale / moment.scale);
  return copy;
}

Bytes saved_at(ExchangeState& exchange, const Moment& moment, Indices applied,
               const std::function<bool()>& is_wanted) {
  require_memory(exchange.saved_bytes());
  for (; is_wanted(); std::this_thread::sleep_for(kPoll))
    if (auto saved = exchange.save_at(moment, applied)) return std::move(*saved);
  throw Error(Code::Aborted, "it has not ended that step");
}

/// The exchange, or its last states. Any thread.
class Residuals::Source {
 public:
  explicit Source(std::shared_ptr<CurrentExchange> exchange) : exchange_(std::move(exchange)) {}
  explicit Source(std::shared_ptr<ExchangeState> states) : last_(std::move(states)) {}

  std::shared_ptr<ExchangeState> now() const {
    const std::lock_guard lock(mutex_);
    return exchange_ ? exchange_->now() : last_;
  }
  void keep(std::shared_ptr<const EarlierState> earlier) {
    const std::lock_guard lock(mutex_);
    earlier_.swap(earlier);
  }
  /// As saved_at(). A state is kept before the exchange leaves it, so one of the two has it.
  Bytes saved(const Moment& moment, Indices applied, const std::function<bool()>& is_wanted) const
      try {
    return saved_at(*now(), moment, applied, is_wanted);
  } catch (const Error&) {
    std::unique_lock lock(mutex_);
    const auto earlier = earlier_;
    lock.unlock();
    if (!earlier || !applied.empty() || earlier->moment.commits != moment.commits) throw;
    return earlier->at_scale(now()->plan(), moment.scale);
  }
  /// Lets go of the exchange, so that its last handle ends what is pending.
  void keep_only_states() {
    const std::lock_guard lock(mutex_);
    if (exchange_) last_ = exchange_->now();
    exchange_.reset();
  }

 private:
  mutable std::mutex mutex_;
  std::shared_ptr<CurrentExchange> exchange_;
  std::shared_ptr<ExchangeState> last_;
  std::shared_ptr<const EarlierState> earlier_;
};

Residuals::Residuals(const std::shared_ptr<CurrentExchange>& exchange)
    : source_(std::make_shared<Source>(exchange)) {
  if (exchange->has_state()) open(false);
}

Residuals::Residuals(const std::shared_ptr<ExchangeState>& exchange)
    : source_(std::make_shared<Source>(exchange)) {
  if (exchange->plan().has_state) open(true);
}

void Residuals::open(bool waits_for_commit) {
  const Communicator communicator = source_->now()->communicator();
  if (communicator.size() == 1) return;
  const auto read = [source = source_, waits_for_commit](std::string_view question,
                                                         const auto& is_wanted) {
    Moment moment;
    if (question.size() < sizeof(moment) || question.size() % sizeof(std::size_t) != 0)
      LetterReader::refuse();
    std::memcpy(&moment, question.data(), sizeof(moment));
    question.remove_prefix(sizeof(moment));
    std::vector<std::size_t> applied(question.size() / sizeof(std::size_t));
    std::ranges::copy(question, reinterpret_cast<char*>(applied.data()));
    const auto exchange = source->now();
    while (waits_for_commit && exchange->moment().commits < moment.commits && is_wanted())
      std::this_thread::sleep_for(kPoll);
    return source->saved(moment, applied, is_wanted);
  };
  fetcher_ = Fetcher::open(communicator, read);
}

Residuals::~Residuals() {
  if (!fetcher_) return;
  source_->keep_only_states();
  fetcher_->retire();
}

void Residuals::close(std::chrono::milliseconds linger) noexcept {
  if (fetcher_) fetcher_->close(linger);
}

void Residuals::keep(std::shared_ptr<const EarlierState> earlier) {
  source_->keep(std::move(earlier));
}

States Residuals::fetch(bool is_exact, double factor, const Deadlines& deadlines,
                        const EarlierState* earlier, Indices applied) {
  if (!(factor > 0) || !std::isfinite(factor))
    throw Error(Code::InvalidArgument, "fetch: the factor must be positive");
  const auto exchange = source_->now();
  exchange->require_usable();
  runtime::Engine::require_may_block("fetch");
  Moment moment = earlier != nullptr ? earlier->moment : exchange->moment();
  moment.scale *= factor;
  States states;
  states.saved.push_back(earlier != nullptr
                             ? earlier->at_scale(exchange->plan(), moment.scale)
                             : saved_at(*exchange, moment, applied, [] { return true; }));
  if (!fetcher_ || fetcher_->rank() != 0) return states;

  const int ranks = fetcher_->size();
  // The other ranks of this host hold their answers until these have been fetched.
  const auto fits = [&](std::size_t copies) {
    return fits_memory((copies + exchange->plan().hosts.local().size() - 1) *
                       states.saved[0].size());
  };
  const bool fits_all = fits(static_cast<std::size_t>(ranks) - 1);
  const bool merges =
      ranks > 2 && (!fits_all || (!is_exact && checkpoint::has_only_residuals(states.saved[0],
                                                                              exchange->plan())));
  try {
    if (!fits_all && !(merges && fits(2))) throw std::bad_alloc();
    std::string question(reinterpret_cast<const char*>(&moment), sizeof(moment));
    question.append(reinterpret_cast<const char*>(applied.data()), applied.size_bytes());
    fetcher_->ask(question, deadlines);
    checkpoint::Merged merged;
    if (merges) merged.add(states.saved[0]);
    for (int rank = 1; rank < ranks; ++rank)
      merges ? merged.add(fetcher_->receive(rank))
             : states.saved.push_back(fetcher_->receive(rank));
    if (merges) states.saved.push_back(std::move(merged).finish());
  } catch (const Error& error) {
    states.missing = error.status().message();
  } catch (const std::bad_alloc&) {
    states.missing = "rank 0 lacks the memory for them";
  }
  if (!states.missing.empty()) states.saved.resize(1);
  return states;
}

}  // namespace tersum::fetch
