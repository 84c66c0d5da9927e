// From one epoch to the next.
#include <algorithm>
#include <sstream>
#include <thread>

#include "src/elastic/member.hpp"

namespace tersum::elastic {
namespace {

using namespace std::chrono_literals;

constexpr int kQuickAttempts = 3;  // at a new epoch; then it is no dead rank that is in the way
constexpr auto kPauseBetweenAttempts = 100ms;
constexpr auto kShortCopy = 100ms;  // of the state: not worth the steps that a newcomer would miss

}  // namespace

void Member::start() {
  std::uint64_t hash = 0;
  for (const LastingExchange& exchange : exchanges_) hash = hash * 31 + exchange.hash();
  std::string text = terms() + "\nThe hash of the gradients' names, shapes and compressors=";
  for (const std::string& one : team_.gather(std::to_string(hash))) text += one + " ";
  text.back() = '\n';
  if (!team_.leads()) return;
  membership_.start(std::move(text));
  team_.watch([this](const Status& why) { membership_.withdraw(why); });
}

std::string Member::terms() const {
  std::string text = agreement_text(config_);
  text += more_terms_.empty() ? "The sync method=none\n" : more_terms_;
  text += "The number of a member's ranks=" + std::to_string(team_.size());
  text +=
      "\nmin_ranks=" + std::to_string(static_cast<std::size_t>(options_.min_ranks) * team_.size());
  text += "\ngrace=" + std::to_string(options_.grace.count()) + " ms";
  return text + "\nReplaying steps=" + (options_.hash ? "yes" : "no");
}

/// Afterwards nothing is pending. Whether the step counts is still open.
void Member::give_up_epoch() noexcept try {
  crew_.abort();
  copy_.reset();
  if (step_) step_->is_running = false;
  for (LastingExchange& exchange : exchanges_) exchange.abandon();
  if (const Work call = std::exchange(roll_call_, {}); call.valid()) call.wait();
} catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): that is how the roll call ends
}

/// Returns in a new epoch; or when this rank has got the result of its step, or has been refused.
void Member::regroup(Clock::time_point deadline) {
  const bool was_in_step = is_in_step_;
  give_up_epoch();
  for (int attempts = 1;; ++attempts) {
    if (awaits_state() || is_spoilt_) {  // the others may be in a step, and have no time for it
      log_.info("this rank lacks the job's state, and joins anew");
      membership_.rejoin();
      id_ = membership_.id();
      return forget();
    }
    epoch_ = seek(deadline);
    if (!epoch_) {
      log_.warn("the elastic job continued without this rank, which was paused or unreachable");
      return forget();
    }
    if (attempt_together([this] { settle(); }) || was_in_step != is_in_step_) return;
    // The members wait meanwhile, so a newcomer that may be the cause gives up first.
    if (attempts == kQuickAttempts && holding_ == Holding::Nothing)
      deadline = std::min(deadline, Clock::now() + std::min(config_.join_timeout, config_.timeout));
    if (Clock::now() >= deadline) {
      throw Error(Code::Timeout, "the ranks hear each other, but cannot form a group: " +
                                     last_failure_.to_string());
    }
    if (attempts == kQuickAttempts + 1)
      log_.warn("the ranks cannot form a group, and keep trying: " + last_failure_.to_string());
    if (attempts > kQuickAttempts) std::this_thread::sleep_for(kPauseBetweenAttempts);
  }
}

/// Rank 0 of the team seeks, and tells the others. Each gets the ticket of its own communicator.
EpochPtr Member::seek(Clock::time_point deadline) {
  if (!team_.leads() && spare_ticket_.empty()) spare_ticket_ = membership_.open_ticket();
  std::string more_tickets;
  for (const std::string& ticket : team_.gather(spare_ticket_))
    if (!ticket.empty()) more_tickets += " " + ticket;
  std::ostringstream told;
  if (team_.leads()) {
    const Stance between = is_short_ ? Stance::WantsMore : Stance::BetweenSteps;
    const EpochPtr found =
        membership_.seek(is_in_step_ ? Stance::InStep : between, deadline, more_tickets);
    const Epoch& epoch = found ? *found : Epoch();
    told << membership_.id() << ' ' << (found && membership_.take_founding()) << ' ' << epoch.number
         << ' ' << epoch.seats.size();
    for (const Seat& seat : epoch.seats) told << ' ' << seat.id;
    told << ' ' << epoch.ticket;
  }
  std::istringstream heard(team_.broadcast(told.str()));
  const auto epoch = std::make_shared<Epoch>();
  bool has_founded = false;
  std::size_t seats = 0;
  heard >> id_ >> has_founded >> epoch->number >> seats;
  if (seats == 0) return nullptr;
  while (epoch->seats.size() < seats) heard >> epoch->seats.emplace_back().id;
  for (std::size_t rank = 0; rank <= team_.rank(); ++rank) heard >> epoch->ticket;
  if (epoch->ticket == spare_ticket_) spare_ticket_.clear();
  if (has_founded) holding_ = Holding::All;
  return epoch;
}

void Member::settle() {
  is_short_ = false;
  crew_.connect(*epoch_, id_);
  const Standing own{position_.results, holding_, is_in_step_ ? 1u : 0u};
  const std::vector<Standing> all = crew_.gather<Standing>({&own, 1});
  const std::optional<Recovery> plan = plan_recovery(all);
  if (team_.leads()) membership_.confirm();
  team_.agree();
  if (!plan) {
    throw ProgramFailure{std::make_exception_ptr(Error(
        Code::PeerLost, "all members of the job were lost before this rank had got their state"))};
  }
  const auto is_new = [&](std::size_t rank) { return all[rank].holding == Holding::Nothing; };
  const bool copies_on =
      plan->is_between_steps && reseat(*plan, std::ranges::all_of(plan->takers, is_new));
  if (!plan->is_between_steps) repair(*plan);
  for (std::size_t e = 0; e < exchanges_.size(); ++e)
    exchanges_[e].open(crew_.communicator(), position_.by_exchange.at(e));
  if (plan->is_between_steps) {
    // Whoever begins a step with the new members knows that all of them have the state, or will
    // leave if it does not come.
    crew_.await(crew_.communicator().barrier());
    team_.agree();
    position_.seats.clear();
    for (const Seat& seat : epoch_->seats) position_.seats.push_back(seat.id);
    position_.epoch = epoch_->number;
    is_short_ = std::ssize(position_.seats) < options_.min_ranks;
    position_.wants_change = is_short_ ? 1 : 0;
    position_.has_laggards = copies_on ? 1 : 0;
  }
  if (crew_.rank() != 0 || !team_.leads()) return;
  log_.info("epoch " + std::to_string(epoch_->number) + " of the elastic job begins at step " +
            std::to_string(position_.steps) + ", with " +
            std::to_string(crew_.size() * team_.size()) + " ranks; newcomers may join " +
            address());
}

Position Member::position_of(std::size_t rank) {
  Position position = position_;
  std::vector<std::uint64_t> all;
  const auto numbers = {&position.results,      &position.steps,        &position.epoch,
                        &position.wants_change, &position.has_laggards, &position.replays_fail,
                        &position.weight};
  const auto lists = {&position.seats, &position.took_part, &position.late, &position.caught_up,
                      &position.by_exchange};
  for (const std::uint64_t* number : numbers) all.push_back(*number);
  for (const std::vector<std::uint64_t>* list : lists) {
    all.push_back(list->size());
    all.insert(all.end(), list->begin(), list->end());
  }
  crew_.broadcast(all, rank);
  std::size_t at = 0;
  for (std::uint64_t* number : numbers) *number = all.at(at++);
  for (std::vector<std::uint64_t>* list : lists) {
    list->clear();
    for (std::uint64_t left = all.at(at++); left > 0; --left) list->push_back(all.at(at++));
  }
  return position;
}

/// Some rank is in a step. Who has its result hands it on; else all repeat its exchange.
void Member::repair(const Recovery& plan) {
  Position position = position_of(plan.guide);
  Communicator& all = crew_.communicator();
  const bool takes = std::ranges::count(plan.takers, crew_.rank()) > 0;
  if (takes && (!step_ || position.results != position_.results + 1))
    throw Error(Code::Internal, "this rank has missed a step of the elastic job");
  if (takes) {
    buffer_.host.resize(exchanges_[step_->exchange].bytes());
    crew_.await(all.receive(buffer_.host.data(), buffer_.host.size(), DType::UInt8,
                            static_cast<int>(plan.guide)));
  }
  team_.agree();
  if (takes) {
    std::swap(buffer_, result_);
    last_exchange_ = step_->exchange;
    is_in_step_ = false;
    log_.info("this rank has got the result of step " + std::to_string(position_.steps) +
              " from another one");
  }
  position_ = std::move(position);
  for (LastingExchange& exchange : exchanges_)
    crew_.dismiss(exchange.close(takes ? std::span(result_.host) : std::span<std::byte>()));
  if (crew_.rank() != plan.guide || plan.takers.empty()) return;
  std::vector<std::byte> result = exchanges_[last_exchange_].on_host(result_);
  std::vector<Message> messages;
  for (const std::size_t taker : plan.takers)
    messages.push_back({result.data(), result.size(), DType::UInt8, static_cast<int>(taker), true});
  crew_.await(all.send_receive(messages));
}

/// All are between the same two steps. Who lacks the state gets it. Returns whether that goes on
/// beside the next steps.
bool Member::reseat(const Recovery& plan, bool are_takers_new) {
  position_.wants_change = 1;  // until all know of the new members
  for (LastingExchange& exchange : exchanges_) crew_.dismiss(exchange.close({}));
  const bool gives = std::ranges::count(plan.donors, crew_.rank()) > 0;
  if (gives && holding_ == Holding::Behind) --position_.steps;  // all that made the last are lost
  if (gives) holding_ = Holding::All;
  if (plan.takers.empty()) return false;
  Position position = position_of(plan.guide);
  std::uint8_t goes_on = options_.hash && are_takers_new && position.steps > 0 &&
                         position.replays_fail == 0 && plan.donors.size() >= enough();
  const auto save = [this] { return call_program(options_.save); };
  StateCopy& copy = copy_.emplace(crew_, plan.donors, plan.takers, save, goes_on != 0);
  if (goes_on != 0) {
    goes_on = copy.wait(kShortCopy) ? 0 : 1;
    goes_on = std::ranges::max(crew_.gather<std::uint8_t>({&goes_on, 1}));
  }
  const std::vector<std::byte> state = goes_on != 0 ? std::vector<std::byte>() : await_copy();
  if (gives) return goes_on != 0;
  team_.agree();
  if (goes_on == 0) call_program([&] { options_.load(state); });
  if (holding_ == Holding::Nothing)
    for (LateGradients& late : late_) late.take();  // from before it was refused
  position_ = std::move(position);
  holding_ = goes_on != 0 ? Holding::Coming : Holding::All;
  is_new_ = goes_on != 0;
  return is_new_;
}

std::vector<std::byte> Member::await_copy() {
  while (!copy_.value().wait(kLookInterval)) crew_.require_unbroken();
  return std::exchange(copy_, std::nullopt).value().take();
}

std::optional<std::vector<std::byte>> Member::take_state() {
  require_usable();
  return or_close([this] {
    std::optional<std::vector<std::byte>> state;
    if (!awaits_state()) return state;
    if (copy_ && copy_->wait({})) attempt([&] { state = await_copy(); });
    if (state) {
      holding_ = Holding::Replayed;
    } else if (!crew_.is_whole()) {
      regroup(Clock::now());
    }
    return state;
  });
}

/// The job has gone on without this rank, which is a newcomer now.
void Member::forget() {
  for (LastingExchange& exchange : exchanges_) crew_.dismiss(exchange.drop());
  position_.took_part.clear();
  position_.wants_change = 1;
  holding_ = Holding::Nothing;
  is_in_step_ = is_short_ = is_new_ = is_spoilt_ = false;
  hash_.reset();
}

}  // namespace tersum::elastic
