#include "src/engine/operation.hpp"

#include <algorithm>
#include <memory>
#include <new>
#include <set>

#include "src/engine/engine.hpp"
#include "src/engine/external_event.hpp"
#include "src/engine/failure_propagator.hpp"
#include "src/engine/stall_monitor.hpp"

namespace tersum::runtime {
namespace {
/// Below this, a computation is shorter than a trip to the pool and back.
constexpr std::size_t kInlineBytes = 64 * 1024;
/// Calls with smaller messages wait for late ranks, and tell nothing about the link.
constexpr std::size_t kLargeBytes = 1024;

constexpr std::string_view kExchanging = "exchanging";
}  // namespace

void TransferRequest::on_complete(const Status& outcome, std::size_t moved) {
  complete = true;
  ++owner.transfers_ended_;
  status = outcome;
  bytes = moved;
  if (!receiving && outcome.is_ok()) {
    if (counts) owner.count_for_group(peer, moved);
    owner.engine_.counters().sent_bytes.fetch_add(moved, std::memory_order_relaxed);
  }
  if (waiter) owner.engine_.resume_later(std::exchange(waiter, nullptr));
  if (abandoned) owner.release(*this);
}

Transfer::~Transfer() {
  if (request_ == nullptr) return;
  if (request_->complete) {
    request_->owner.release(*request_);
  } else {
    request_->abandoned = true;
    request_->owner.engine_.transport().cancel(*request_);
  }
}

bool Transfer::await_ready() const noexcept {
  return request_->complete || !request_->owner.cause_.is_ok() || request_->owner.is_interrupted_;
}

void Transfer::await_suspend(std::coroutine_handle<> waiter) noexcept {
  request_->waiter = waiter;
  request_->owner.note(kExchanging);
  if (request_->owner.message_time != nullptr) awaited_ = Clock::now();
}

std::size_t Transfer::await_resume() {
  Operation& owner = request_->owner;
  owner.note(owner.doing_);
  if (awaited_ != Clock::time_point{})
    *owner.message_time += Clock::now() - std::exchange(awaited_, {});
  if (!owner.cause_.is_ok()) throw Error(owner.cause_);
  if (owner.is_interrupted_) throw Error(Code::Aborted, "another part of the call has failed");
  if (!request_->status.is_ok()) throw Error(request_->status);
  return request_->bytes;
}

const std::byte* Transfer::bytes(std::size_t first, std::span<std::byte> room) const {
  if (!request_->remote) return request_->received + first;
  return request_->remote->read(first, room);
}

void Computation::run() noexcept {
  if (owner_.engine_.tracing()) begin_ = Clock::now();
  try {
    function_();
  } catch (...) {
    exception_ = std::current_exception();
  }
}

bool Computation::await_ready() {
  if (bytes_ >= kInlineBytes && owner_.engine_.pool(bytes_).available()) return false;
  run();
  return true;
}

void Computation::await_suspend(std::coroutine_handle<> waiter) {
  ++owner_.outside_;
  owner_.note("waiting for the pool");
  owner_.engine_.pool(bytes_).run([this, waiter] {
    run();
    Operation& owner = owner_;
    owner.engine_.submit(make_command([&owner, waiter] {
      --owner.outside_;
      waiter.resume();
    }));
  });
}

void Computation::await_resume() {
  owner_.note(owner_.doing_ == kExchanging ? "combining" : owner_.doing_, begin_);
  owner_.note(owner_.doing_);
  if (exception_) std::rethrow_exception(exception_);
}

void Pause::await_suspend(std::coroutine_handle<> waiter) const {
  owner.engine_.submit(make_command([&operation = owner, waiter] {
    --operation.outside_;
    waiter.resume();
  }));
  ++owner.outside_;
}

Operation::Operation(Engine& engine, std::shared_ptr<Group> group, const Signature& signature,
                     std::shared_ptr<WorkState> work, std::chrono::milliseconds timeout, Body body)
    : engine_(engine),
      group_(std::move(group)),
      signature_(signature),
      work_(std::move(work)),
      body_(std::move(body)),
      scratch_(engine.scratch()),
      started_(Clock::now()),
      deadline_(started_ + timeout) {}

std::string Operation::name() const {
  return "rank " + std::to_string(group_->world()) + ", " + call_name();
}

std::string Operation::call_name() const {
  std::string text = to_string(signature_.kind);
  text += number_text(key_.operation);
  if (signature_.kind == CallKind::ExchangeSlice) text += " slice " + std::to_string(key_.slice);
  return text;
}

std::string Operation::described() const {
  constexpr std::size_t kLongest = 200;
  if (trace_label.empty()) return call_name();
  return call_name() + " (" + trace_label.substr(0, kLongest) +
         (trace_label.size() > kLongest ? "...)" : ")");
}

void Operation::set_stage(Stage stage, std::string_view doing) noexcept {
  work_->set_stage(stage);
  if (on_stage) on_stage(stage);
  if (doing.empty()) doing = stage == Stage::Decompressed ? "decompressing" : kExchanging;
  note(doing_ = doing);
  if (range_.is_open() && signature_.kind == CallKind::ExchangeSlice)
    stage_range_.begin(std::string(doing) + " slice " + std::to_string(key_.slice));
}

void Operation::note(std::string_view doing, Clock::time_point begin) noexcept {
  if (!engine_.tracing() || signature_.kind != CallKind::ExchangeSlice) return;
  if (!notes_.empty() && notes_.back().first == doing) return;
  notes_.emplace_back(doing, begin == Clock::time_point{} ? Clock::now() : begin);
}

TransferRequest& Operation::new_request(int peer, bool receiving) {
  if (!cause_.is_ok()) throw Error(cause_);
  auto request = std::make_unique<TransferRequest>(*this, peer, receiving);
  in_flight_.push_back(request.get());
  return *request.release();  // back in release()
}

void Operation::release(TransferRequest& request) noexcept {
  auto it = std::find(in_flight_.begin(), in_flight_.end(), &request);
  *it = in_flight_.back();
  in_flight_.pop_back();
  delete &request;
  finish_if_quiet();
}

std::size_t Operation::connections() const {
  return static_cast<std::size_t>(engine_.options().connections);
}

int Operation::host(int rank) const {
  return engine_.options().hosts[static_cast<std::size_t>(world(rank))];
}

void Operation::restore_outputs() noexcept {
  if (process::exits()) return;  // the memory may be gone, and nobody looks at it
  for (const auto& [output, copy] : overwritten_) std::copy_n(copy.data(), copy.size(), output);
}

void Operation::narrow(std::vector<int> ranks) {
  const auto me = std::ranges::find(ranks, group_->rank());
  if (!ranks.empty() && me == ranks.end())
    throw Error(Code::Internal, name() + " was narrowed to ranks without this one");
  among_rank_ = static_cast<int>(me - ranks.begin());
  among_ = std::move(ranks);
}

/// Phases have more hops than any collective.
std::uint64_t Operation::hop_in_phase(std::uint64_t hop) const noexcept {
  return hop + (phase_ << 34);
}

Transfer Operation::send(int to, std::uint64_t hop, ConstBuffer buffer) {
  TransferRequest& request = new_request(group_rank(to), false);
  transport::Envelope envelope{key_, signature_.to_note()};
  envelope.key.hop = hop_in_phase(hop);
  if (host(to) != host(rank()) && buffer.bytes >= kLargeBytes) {
    if (!link_meter_) link_meter_.emplace();
    LinkMeter::count(buffer.bytes);
  }
  engine_.transport().post_send(world(to), envelope, buffer, request);
  return Transfer(&request);
}

std::byte* Operation::room_to_send(std::span<const int> ranks, std::size_t bytes) const {
  const auto room_for = [&](int to) { return engine_.transport().room_to_send(world(to), bytes); };
  std::byte* const room = ranks.empty() ? nullptr : room_for(ranks.front());
  return std::ranges::all_of(ranks, [&](int to) { return room_for(to) == room; }) ? room : nullptr;
}

Transfer Operation::receive(int from, std::uint64_t hop, Buffer buffer) {
  return receive(from, hop, buffer, false);
}

Transfer Operation::receive_to_read(int from, std::uint64_t hop, Buffer buffer) {
  return receive(from, hop, buffer, true);
}

Transfer Operation::receive(int from, std::uint64_t hop, Buffer buffer, bool to_read) {
  TransferRequest& request = new_request(group_rank(from), true);
  request.received = static_cast<std::byte*>(buffer.data);
  request.may_stay_remote = to_read;
  transport::Key key = key_;
  key.hop = hop_in_phase(hop);
  engine_.transport().post_receive(world(from), key, buffer, request);
  return Transfer(&request);
}

Detached Operation::drive() {
  Status status;
  try {
    Task<> task = body_(*this);
    co_await task;
  } catch (const Error& error) {
    status = error.status();
  } catch (const std::bad_alloc&) {
    status = Status(Code::OutOfMemory, "out of memory");
  } catch (const std::exception& error) {
    status = Status(Code::Internal, error.what());
  }
  body_ended(status);
}

Detached Operation::drive_beside(Task<> task, std::exception_ptr& failure, ExternalEvent& end) {
  try {
    co_await task;
  } catch (...) {
    if (!failure) failure = std::current_exception();
    is_interrupted_ = true;
    for (TransferRequest* request : in_flight_)
      if (request->waiter) engine_.resume_later(std::exchange(request->waiter, nullptr));
  }
  end.happen();
}

Task<> Operation::run_both(Task<> first, Task<> second) {
  std::exception_ptr failure;
  ExternalEvent first_end, second_end;
  drive_beside(std::move(first), failure, first_end);
  drive_beside(std::move(second), failure, second_end);
  auto first_ending = first_end.in(*this), second_ending = second_end.in(*this);
  co_await first_ending;
  co_await second_ending;
  if (failure) std::rethrow_exception(failure);
}

void Operation::linger() {
  // Not from inside the body, which could never go on if a callback ended the process.
  engine_.submit(make_command([self = shared_from_this()] {
    if (self->lingers()) self->work_->complete(Status::ok());
  }));
  lingers_since_ = Clock::now();
}

void Operation::count_for_group(int member, std::size_t bytes) {
  group_->count_sent(bytes);
  const std::vector<int>& hosts = engine_.options().hosts;
  const auto host_of = [&](int world) { return hosts[static_cast<std::size_t>(world)]; };
  if (host_of(group_->world(member)) != host_of(group_->world()))
    group_->link_sent_bytes.fetch_add(bytes, std::memory_order_relaxed);
}

void Operation::set_cause(const Status& status) {
  cause_ = status.at(name() + ", " + std::string(to_string(stage())));
  failed_at_ = Clock::now();
  engine_.stalls().drain(*this);
}

void Operation::fail(const Status& status) {
  if (!cause_.is_ok() || body_ended_) return;
  set_cause(status);
  if (on_failure) on_failure(cause_);
  for (TransferRequest* request : in_flight_) {
    if (!request->complete) engine_.transport().cancel(*request);
    if (request->waiter) engine_.resume_later(std::exchange(request->waiter, nullptr));
  }
  if (undecided_) {  // its body has not begun
    body_ended_ = true;
    return finish_if_quiet();
  }
  engine_.forget(key_.communicator, key_.operation);  // peers wait for us to let go, as we for them
}

void Operation::body_ended(const Status& status) noexcept {
  body_ended_ = true;
  if (status.is_ok()) {
    cause_ = Status::ok();  // it was told to fail when its output had been written already
  } else if (cause_.is_ok()) {
    set_cause(status);
    engine_.forget(key_.communicator, key_.operation);
    engine_.failures().on_body_failed(*this);
  }
  finish_if_quiet();
}

void Operation::finish_if_quiet() {
  if (body_ended_ && !awaits_verdict_ && in_flight_.empty() && outside_ == 0) engine_.retire(*this);
}

/// Group ranks whose messages have not come or, unless `receives_only`, have not been taken.
std::set<int> Operation::awaited(bool receives_only) const {
  std::set<int> ranks;
  for (const TransferRequest* request : in_flight_)
    if (!request->complete && (request->receiving || !receives_only)) ranks.insert(request->peer);
  return ranks;
}

}  // namespace tersum::runtime
