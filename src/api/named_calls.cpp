#include "tersum/named_calls.hpp"

#include "src/base/rethrow.hpp"
#include "src/named/named_state.hpp"

namespace tersum {
namespace {

NamedState& usable(const std::shared_ptr<NamedState>& state) {
  if (!state)
    throw Error(Code::InvalidState, "these NamedCalls are empty: make them of a communicator");
  state->require_usable();
  return *state;
}

}  // namespace

NamedWork::NamedWork(std::shared_ptr<NamedWorkState> state)
    : Work(state), named_(std::move(state)) {}

const NamedResult& NamedWork::result() const {
  if (!done() || !status().is_ok())
    throw Error(Code::InvalidState, "a named call has no result before it has succeeded");
  return named_->result;
}

void NamedWork::take_result(std::size_t tensor, void* to, Stream stream) const try {
  const NamedResult& made = result();
  if (tensor >= named_->device_bytes.size())
    throw Error(Code::InvalidArgument,
                "this call has made GPU memory for " + std::to_string(named_->device_bytes.size()) +
                    " results: there is no number " + std::to_string(tensor));
  const std::size_t bytes = named_->device_bytes[tensor];
  if (!made.data[tensor]) throw Error(Code::InvalidState, "this result has been taken already");
  if (bytes > 0 && to == nullptr)
    throw Error(Code::InvalidArgument, "take_result: the target is null");
  if (bytes > 0) runtime::copy_named_result(to, made.data[tensor], bytes, stream);
  named_->result.data[tensor] = nullptr;
} catch (...) {
  rethrow_as_error("take_result");
}

NamedCalls::NamedCalls(const Communicator& communicator) try {
  if (!communicator.valid())
    throw Error(Code::InvalidState, "named calls need a connected communicator");
  runtime::Engine::require_may_block("a new NamedCalls");
  communicator.state()->session->require_usable();
  auto state = NamedState::open(communicator.state());
  // Calls in flight hold the state too, so the end of the last handle must end them.
  NamedState* const shared = state.get();
  state_ = std::shared_ptr<NamedState>(shared,
                                       [owner = std::move(state)](NamedState*) { owner->close(); });
} catch (...) {
  rethrow_as_error("named calls cannot be made");
}

NamedWork NamedCalls::start(NamedCall call) const try {
  return NamedWork(usable(state_).start(std::move(call)));
} catch (...) {
  rethrow_as_error("a named call");
}

NamedWork NamedCalls::start(NamedCall call, Stream stream) const try {
  return NamedWork(usable(state_).start(std::move(call), stream));
} catch (...) {
  rethrow_as_error("a named call");
}

NamedWork NamedCalls::join(bool everything) const try {
  return NamedWork(usable(state_).join(everything));
} catch (...) {
  rethrow_as_error("join");
}

void NamedCalls::set_match_timeout(std::chrono::milliseconds timeout) const {
  if (timeout.count() < 0)
    throw Error(Code::InvalidArgument, "the match timeout is negative: give 0 for no limit");
  usable(state_).set_match_timeout(timeout);
}

int NamedCalls::size() const {
  return usable(state_).size();
}

std::uint64_t NamedCalls::sent_bytes() const {
  return usable(state_).sent_bytes();
}

}  // namespace tersum
