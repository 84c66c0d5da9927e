// Opens an exchange. What a GPU has no room for is compressed in host memory, on all ranks.
#include <algorithm>
#include <exception>
#include <string>

#include "src/exchange/exchange_state.hpp"
#include "src/session/host.hpp"

namespace tersum {
namespace {

/// Returns this rank's share of the free memory of its host.
std::uint64_t room_on_host(const Session& session) {
  const auto ranks =
      std::ranges::count(session.engine().options().hosts, session.host_of(session.rank()));
  return free_memory() / static_cast<std::uint64_t>(ranks);
}

/// Returns the Error OutOfMemory if `room` bytes do not hold the residuals of `plan`, and else null.
/// Linux would grant the memory, and then kill the process.
std::exception_ptr lack_on_host(const ExchangePlan& plan, std::uint64_t room) {
  // A rank writes only its own share of the residuals of sums, and the rest takes no pages.
  const std::size_t bytes = plan.residual_bytes_on_device(plan.hosts.ranks());
  if (bytes <= room) return nullptr;
  return std::make_exception_ptr(Error(
      Code::OutOfMemory, "neither the GPU nor the host has room for the residuals: they take " +
                             std::to_string(bytes) + " bytes, and the host has " +
                             std::to_string(room) +
                             " free for each rank. Use preset:lean, which keeps none"));
}

/// Returns whether the CPU takes this gradient over. Residuals go first, since they are the largest.
bool moves(const PlannedGradient& gradient, bool only_with_state) {
  return gradient.is_compressed_on_device() && (gradient.has_state || !only_with_state);
}

std::string warning_of(const ExchangePlan& plan, const Compressor& method) {
  const std::size_t bytes = plan.residual_bytes_on_device();
  return "a GPU has no room for " + method.spec() +
         (bytes > 0 ? " with its " + std::to_string(bytes) + " bytes of residuals" : "") +
         ", so gradients are copied to host memory and compressed there, which is slower; " +
         (bytes > 0 ? "preset:lean keeps no residuals" : "leave more of the GPU free");
}

}  // namespace

std::shared_ptr<ExchangeState> ExchangeState::open(const Communicator& communicator,
                                                   const std::vector<Gradient>& gradients,
                                                   const ExchangeOptions& options,
                                                   bool ranks_keep_state) {
  const CommunicatorState& members = *communicator.state();
  const auto plan = std::make_shared<ExchangePlan>(members, gradients, options);
  // Later, the host's other ranks may have taken their memory already.
  const std::uint64_t room =
      std::ranges::any_of(plan->gradients, [](const auto& one) { return moves(one, true); })
          ? room_on_host(*members.session)
          : 0;
  std::exception_ptr refusal;
  const auto attempt = [&](const std::shared_ptr<ExchangePlan>& tried,
                           const std::exception_ptr& lack) -> std::shared_ptr<ExchangeState> {
    try {
      return open_plan(communicator, tried, ranks_keep_state, lack);
    } catch (const Error& error) {  // All ranks get this one, whichever of them lacks memory.
      if (error.code() != Code::OutOfMemory) throw;
      refusal = std::current_exception();
      return nullptr;
    }
  };
  if (auto state = attempt(plan, nullptr)) return state;

  for (const bool only_with_state : {true, false}) {
    const auto first = std::ranges::find_if(plan->gradients, [&](const PlannedGradient& one) {
      return one.is_compressed_on_device() && one.has_state == only_with_state;
    });
    if (first == plan->gradients.end()) continue;
    const auto other = std::make_shared<ExchangePlan>(members, gradients, options);
    for (PlannedGradient& gradient : other->gradients)
      gradient.on_host = gradient.on_host || moves(gradient, only_with_state);
    if (auto state = attempt(other, lack_on_host(*plan, room))) {
      if (communicator.rank() == 0)
        members.session->engine().logger().warn(warning_of(*plan, *first->method));
      return state;
    }
  }
  std::rethrow_exception(refusal);
}

}  // namespace tersum
