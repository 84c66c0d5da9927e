#include "src/named/named_state.hpp"

#include <algorithm>
#include <utility>

#include "src/base/config.hpp"
#include "src/engine/stall_monitor.hpp"

namespace tersum {

using runtime::Clock;

namespace {

constexpr int kCoordinator = 0;
// For what a rank has sent before it left.
constexpr auto kLeaveGrace = std::chrono::seconds(2);

Status read_status(LetterReader& letter) {
  const auto code = static_cast<Code>(letter.below(static_cast<int>(Code::Internal) + 1));
  const int rank = static_cast<int>(letter.below(1u << 31)) - 1;
  return Status(code, std::string(letter.text()), {}, rank);
}

}  // namespace

/// Brings the letters. Outlived by its owner as far as callbacks go: the engine drops the group before
/// the owner is destroyed.
class NamedState::NamedGroup final : public runtime::Group {
 public:
  explicit NamedGroup(const Group& group) : Group(group.id(), group.rank(), group.members()) {}

  void on_letter(int member, std::string text) override {
    const auto owner = owner_.lock();
    if (!owner || !owner->failure_.is_ok()) return;
    owner->guarded([&] {
      if (owner->coordinator_) {
        owner->coordinator_->hear(member, text);
        owner->consult();
      } else if (member == kCoordinator) {
        owner->obey(text);
      }
    });
  }
  void on_member_left(int member) override {
    owner_keeps([member, this](NamedState& owner) {
      const Status why(Code::PeerLost,
                       "rank " + std::to_string(world(member)) + " has left the job", {},
                       world(member));
      if (owner.coordinator_) {
        owner.coordinator_->lose(member, why);
        owner.consult();
      } else if (member == kCoordinator) {
        owner.fail_all(why);
      }
    });
  }
  void on_operation_failed(const transport::Key& key, const Status& status) override {
    if (key.operation != runtime::kWholeGroup) return;
    if (const auto owner = owner_.lock()) owner->fail_all(status);
  }

  std::weak_ptr<NamedState> owner_;

 private:
  template <class Function>
  void owner_keeps(Function function) {
    const auto owner = owner_.lock();
    if (!owner) return;
    owner->engine().call_later(kLeaveGrace, [weak = owner_, function] {
      if (const auto kept = weak.lock(); kept && kept->failure_.is_ok()) function(*kept);
    });
  }
};

NamedState::NamedState(std::shared_ptr<CommunicatorState> communicator, const runtime::Group& group)
    : communicator_(std::move(communicator)), group_(std::make_shared<NamedGroup>(group)) {
  if (group.rank() != kCoordinator) return;
  const Config& config = communicator_->session->config();
  Coordinator::Options options;
  options.schedule.overtakes = 64;  // named calls have no step that would end
  options.schedule.policy = scheduler::parse_policy(config.policy);
  options.schedule.credit_bytes = with_slice_sizes(config, 0, 1).credit_bytes;
  options.fuse_bytes = config.bucket_bytes;
  coordinator_ = std::make_unique<Coordinator>(group.members(), options);
}

std::shared_ptr<NamedState> NamedState::open(
    const std::shared_ptr<CommunicatorState>& communicator) {
  const Session& session = *communicator->session;
  const auto group = runtime::split_group(session, communicator->group, 0, 0);
  const std::shared_ptr<NamedState> state(new NamedState(communicator, *group));
  static_cast<NamedGroup&>(*state->group_).owner_ = state;
  session.run_on_engine([&] { session.engine().add_group(state->group_); });
  // Letters find all groups open.
  state->set_up_ = runtime::split_group(session, communicator->group, 0, 0);
  session.run_on_engine([&] { session.engine().add_group(state->set_up_); });
  return state;
}

// ---- any thread ----

std::shared_ptr<NamedWorkState> NamedState::start(NamedCall given, std::optional<Stream> stream) {
  auto call = std::make_shared<Pending>();
  call->terms = terms_of(given, group_->rank(), group_->size());
  if (Terms& terms = call->terms; given.compressor.empty() && is_sum(terms)) {
    for (TensorTerms& tensor : terms.tensors) {
      const std::string_view spec = communicator_->session->sum_choice().spec_for(
          *group_, tensor.elements(), tensor.dtype, terms.op,
          terms.kind == NamedKind::AllReduce ? 2 : 1);
      const auto coding = runtime::Coding::of(spec, tensor.dtype);
      tensor.is_compressed = static_cast<bool>(coding);
      if (coding) terms.compressor = coding.compressor->spec();
    }
  }
  call->tensors = std::move(given.tensors);
  if (stream && !call->tensors.empty()) wait_for_stream(call, *stream);
  return hand_over(std::move(call));
}

/// The coordinator hears of a call only when its tensors are there. So no run waits for a stream,
/// which might itself wait for a later run.
void NamedState::wait_for_stream(const PendingCall& call, Stream stream) {
  {
    const std::lock_guard lock(device_mutex_);
    if (!device_) {
      runtime::Engine::require_may_block("the first named call on GPU memory");
      device_ = runtime::open_named_device(communicator_->session, set_up_, stream);
    }
  }
  Terms& terms = call->terms;
  const std::string name = std::string(to_string(terms.kind)) + " \"" + terms.name + "\"";
  for (std::size_t t = 0; t < terms.tensors.size(); ++t) {
    if (terms.tensors[t].elements() == 0) continue;
    if (terms.kind != NamedKind::Broadcast || terms.root == group_->rank())
      device_->check_memory(call->tensors[t].input, name);
    if (!makes_results(terms.kind)) device_->check_memory(call->tensors[t].output, name);
  }
  terms.on_device = true;
  call->is_ready = false;
  device_->when_reached(stream, [weak = weak_from_this(), call](const Status& status) {
    const auto self = weak.lock();
    if (!self || !self->communicator_->session->usable()) return;
    call->is_ready = status.is_ok();
    self->engine().submit(runtime::make_command([self, status] {
      if (!status.is_ok()) self->guarded([&] { throw Error(status); });
      self->flush();
    }));
  });
}

std::shared_ptr<NamedWorkState> NamedState::join(bool everything) {
  auto call = std::make_shared<Pending>();
  call->is_join = true;
  call->everything = everything;
  return hand_over(std::move(call));
}

std::shared_ptr<NamedWorkState> NamedState::hand_over(PendingCall call) {
  auto work = call->work;
  bool first;
  {
    const std::lock_guard lock(mutex_);
    if (has_joined_)
      throw Error(Code::InvalidState,
                  "this rank has joined: it can make calls again when all ranks have");
    if (call->is_join)
      has_joined_ = true;
    else if (!names_.insert(call->terms.name).second)
      throw Error(
          Code::InvalidArgument,
          std::string(to_string(call->terms.kind)) + " \"" + call->terms.name +
              "\": a call of this name is pending on this rank: wait for it, or give the new "
              "one another name");
    first = !std::exchange(will_flush_, true);
    inbox_.push_back(std::move(call));
  }
  if (first) engine().submit(runtime::make_command([self = shared_from_this()] { self->flush(); }));
  return work;
}

void NamedState::set_match_timeout(std::chrono::milliseconds timeout) {
  engine().submit(runtime::make_command([self = shared_from_this(), timeout] {
    self->match_timeout_ = std::min<std::chrono::milliseconds>(timeout, std::chrono::years(1));
    if (self->coordinator_) self->consult();
  }));
}

void NamedState::close() noexcept {
  const Session& session = *communicator_->session;
  if (!session.usable()) return process::keep(shared_from_this());
  session.run_on_engine([this] {
    if (failure_.is_ok()) {
      LetterWriter letter;
      letter.number(static_cast<std::uint64_t>(Tell::Leave));
      tell(letter.take());
      if (coordinator_) send_orders();
    }
    fail_all(Status(Code::Aborted, "the named calls have been given up on this rank"));
    engine().remove_group(group_->id(), "has ended its named calls");
    engine().remove_group(set_up_->id(), "has ended its named calls");
  });
}

// ---- to the coordinator ----

/// A call stays in the inbox until its stream has come to it, and a join until all others have left.
std::vector<NamedState::PendingCall> NamedState::take_ready() {
  std::vector<PendingCall> ready, waiting;
  const std::lock_guard lock(mutex_);
  will_flush_ = false;
  for (PendingCall& call : inbox_) {
    const bool waits = failure_.is_ok() && (call->is_join ? !waiting.empty() : !call->is_ready);
    (waits ? waiting : ready).push_back(std::move(call));
  }
  inbox_.swap(waiting);
  return ready;
}

/// Everything that has become ready since the last time goes in one letter.
void NamedState::flush() {
  const std::vector<PendingCall> calls = take_ready();
  for (std::size_t i = 0; i < calls.size(); ++i) engine().stalls().begin_wait();
  if (!failure_.is_ok())
    for (const PendingCall& call : calls) finish(call, failure_);
  if (!failure_.is_ok() || calls.empty()) return;
  LetterWriter letter;
  std::vector<std::uint32_t> again;
  for (const PendingCall& call : calls) {
    if (call->is_join) continue;
    bool is_known = false;
    const std::uint32_t number = number_of(call, is_known);
    if (is_known) {
      again.push_back(number);
      continue;
    }
    letter.number(static_cast<std::uint64_t>(Tell::Call));
    letter.number(number);
    write(letter, call->terms);
  }
  if (!again.empty()) {
    letter.number(static_cast<std::uint64_t>(Tell::Again));
    write_numbers(letter, std::move(again));
  }
  if (calls.back()->is_join) {  // nothing comes behind it
    join_ = calls.back();
    letter.number(static_cast<std::uint64_t>(Tell::Join));
    letter.number(static_cast<std::uint64_t>(join_->everything));
  }
  tell(letter.take());
}

std::uint32_t NamedState::number_of(const PendingCall& call, bool& is_known) {
  std::uint32_t number;
  if (const auto found = by_name_.find(call->terms.name); found != by_name_.end()) {
    number = found->second;
    is_known = numbers_[number].terms == call->terms;
    ages_.splice(ages_.end(), ages_, numbers_[number].age);
  } else {
    const auto free = numbers_.size() < kKeptNumbers
                          ? ages_.end()
                          : std::ranges::find_if(ages_, [&](std::uint32_t old) {
                              return numbers_[old].pending == nullptr;
                            });
    if (free == ages_.end()) {
      number = static_cast<std::uint32_t>(numbers_.size());
      numbers_.push_back({{}, nullptr, ages_.insert(ages_.end(), number)});
    } else {
      number = *free;
      by_name_.erase(numbers_[number].terms.name);
      ages_.splice(ages_.end(), ages_, free);
    }
    by_name_.emplace(call->terms.name, number);
  }
  if (!is_known) numbers_[number].terms = call->terms;
  numbers_[number].pending = call;
  return number;
}

void NamedState::tell(std::string letter) {
  if (!coordinator_) {
    group_->count_sent(letter.size());
    return engine().send_letter(*group_, kCoordinator, std::move(letter));
  }
  coordinator_->hear(group_->rank(), letter);
  consult();
}

/// On the coordinator's rank: sends out what it decides, when everything that is here has been heard.
void NamedState::consult() {
  if (std::exchange(consulting_, true)) return;
  engine().submit(runtime::make_command([self = shared_from_this()] {
    self->consulting_ = false;
    if (!self->failure_.is_ok()) return;
    self->guarded([&] { self->send_orders(); });
    self->watch();
    self->watch_matches();
  }));
}

void NamedState::send_orders() {
  std::vector<std::string> letters = coordinator_->decide();
  for (std::size_t member = 1; member < letters.size(); ++member) {
    if (letters[member].empty()) continue;
    group_->count_sent(letters[member].size());
    engine().send_letter(*group_, static_cast<int>(member), std::move(letters[member]));
  }
  obey(letters.front());
}

/// What cannot be understood, or has no room, ends the calls of all ranks.
template <class Function>
void NamedState::guarded(Function&& function) noexcept {
  Status status;
  try {
    return function();
  } catch (const Error& error) {
    status = error.status();
  } catch (const std::exception& error) {
    status = Status(Code::OutOfMemory, std::string("no memory for named calls: ") + error.what());
  }
  engine().fail_group(*group_, status.at("rank " + std::to_string(group_->world())), true);
}

/// While calls wait for somebody, looks from time to time for how long.
void NamedState::watch() {
  const auto patience = engine().options().stall_warning;
  if (watching_ || patience.count() == 0 || !coordinator_->waits()) return;
  watching_ = true;
  engine().call_later(patience / 2, [weak = weak_from_this(), patience] {
    const auto self = weak.lock();
    if (!self) return;
    self->watching_ = false;
    self->coordinator_->report_late(patience);
    self->consult();
  });
}

/// While calls wait for somebody, looks from time to time whether they wait for each other.
void NamedState::watch_matches() {
  if (watching_matches_ || match_timeout_.count() == 0 || !coordinator_->waits()) return;
  watching_matches_ = true;
  const auto pause = std::clamp<std::chrono::milliseconds>(
      match_timeout_ / 4, std::chrono::milliseconds(1), std::chrono::seconds(1));
  engine().call_later(pause, [weak = weak_from_this()] {
    const auto self = weak.lock();
    if (!self) return;
    self->watching_matches_ = false;
    if (self->match_timeout_.count() > 0) self->coordinator_->fail_unmatched(self->match_timeout_);
    self->consult();
  });
}

// ---- from the coordinator ----

void NamedState::obey(std::string_view text) {
  LetterReader letter(text);
  while (!letter.at_end()) {
    switch (static_cast<Order>(letter.number())) {
      case Order::Run:
        run(letter);
        break;
      case Order::Fail: {
        const std::uint64_t number = letter.number();
        const Status status = read_status(letter);
        const PendingCall call =
            number == kMostNumbers ? std::exchange(join_, nullptr) : take(number);
        if (call) finish(call, status);
        break;
      }
      case Order::End:
        fail_all(read_status(letter));
        break;
      case Order::Meet:
        finish(take(letter.number()), Status::ok());
        break;
      case Order::Joined: {
        const PendingCall call = std::exchange(join_, nullptr);
        if (!call) LetterReader::refuse();
        call->work->result.last_joined = static_cast<int>(letter.below(1u << 31));
        finish(call, Status::ok());
        break;
      }
      case Order::Say:
        engine().logger().warn(letter.text());
        break;
      default:
        LetterReader::refuse();
    }
  }
}

NamedState::PendingCall NamedState::take(std::uint64_t number) {
  if (number >= numbers_.size() || !numbers_[number].pending) LetterReader::refuse();
  return std::exchange(numbers_[number].pending, nullptr);
}

void NamedState::finish(const PendingCall& call, const Status& status) {
  engine().stalls().end_wait();
  {
    const std::lock_guard lock(mutex_);
    if (call->is_join)
      has_joined_ = false;
    else
      names_.erase(call->terms.name);
  }
  call->work->complete(status.is_ok() ? status
                                      : status.at("rank " + std::to_string(group_->world())));
}

/// What runs already ends by itself.
void NamedState::fail_all(const Status& status) {
  if (!failure_.is_ok()) return;
  failure_ = status;
  for (Number& number : numbers_)
    if (const PendingCall call = std::exchange(number.pending, nullptr)) finish(call, status);
  if (const PendingCall call = std::exchange(join_, nullptr)) finish(call, status);
  flush();
}

}  // namespace tersum
