#include "src/delta/vote.hpp"

#include <algorithm>
#include <memory>
#include <utility>
#include <variant>

#include "src/collectives/collective_call.hpp"
#include "src/session/session.hpp"

namespace tersum::delta {
namespace {

using Comparison = std::variant_alternative_t<1, Site::Difference>;

void enter_difference(const Ballot& ballot, bool differs) {
  if (differs) ballot.votes[0] = std::max(ballot.votes[0], ballot.if_changed);
}

runtime::Task<> vote_after(runtime::Operation& op, Comparison comparison, Ballot ballot,
                           runtime::CollectiveCall call) {
  runtime::Task<bool> comparing = comparison(op);
  const bool differs = co_await comparing;
  enter_difference(ballot, differs);
  runtime::Task<> reducing = runtime::run_on_host(op, call);
  co_await reducing;
}

}  // namespace

Work vote(Communicator voters, Site::Difference difference, const Ballot& ballot) {
  if (const bool* const differs = std::get_if<bool>(&difference)) {
    enter_difference(ballot, *differs);
    CallOptions options;
    options.may_spoil = true;
    return voters.all_reduce(ballot.votes.data(), ballot.votes.data(), ballot.votes.size(),
                             DType::Int64, ReduceOp::Max, options);
  }
  const CommunicatorState& state = *voters.state();
  state.session->require_usable();
  runtime::CollectiveCall call{.kind = runtime::CallKind::AllReduce,
                               .input = ballot.votes.data(),
                               .output = ballot.votes.data(),
                               .count = ballot.votes.size(),
                               .dtype = DType::Int64,
                               .op = ReduceOp::Max,
                               .algorithm = runtime::parse_algorithm(
                                   state.session->config().algorithm, ballot.votes.size_bytes()),
                               .may_spoil = true};
  runtime::Engine& engine = state.session->engine();
  const auto work = std::make_shared<WorkState>();
  auto operation = std::make_shared<runtime::Operation>(
      engine, state.group, runtime::signature_of(call), work,
      state.session->timeout_of(*state.group),
      [comparison = std::get<Comparison>(std::move(difference)), ballot,
       call](runtime::Operation& op) mutable {
        // Moved, so that a vote that is done keeps no memory.
        return vote_after(op, std::exchange(comparison, nullptr), ballot, call);
      });
  engine.submit(runtime::make_command(
      [&engine, operation]() mutable { engine.start(std::move(operation)); }));
  return Work(work);
}

}  // namespace tersum::delta
