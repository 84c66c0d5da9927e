#include "src/sums/sum_calls.hpp"

#include <string>

#include "src/sums/compressed_sum.hpp"

namespace tersum::runtime {

void choose_compressor(const CommunicatorState& state, CollectiveCall& call, bool is_open) {
  if (call.coding && call.op != ReduceOp::Sum && call.op != ReduceOp::Average)
    throw Error(Code::InvalidArgument, std::string(to_string(call.kind)) +
                                           ": a compressor is for sums and averages, not for " +
                                           std::string(tersum::to_string(call.op)) +
                                           ": leave it out");
  if (call.count == 0) call.coding = {};
  if (!is_open) return;
  const auto parts =
      static_cast<std::size_t>(call.kind == CallKind::ReduceScatter ? state.group->size() : 1);
  const std::string_view spec =
      state.session->sum_choice().spec_for(*state.group, call.count * parts, call.dtype, call.op,
                                           call.kind == CallKind::AllReduce ? 2 : 1);
  if (!spec.empty()) call.coding = Coding::of(spec, call.dtype);
}

std::shared_ptr<WorkState> start_compressed_sum(CommunicatorState& state, CollectiveCall call) {
  std::call_once(state.has_sums, [&] { state.sums = std::make_shared<SumQueue>(); });
  const auto sum =
      std::make_shared<CompressedSum>(*state.session, state.group, std::move(call), state.sums);
  Engine& engine = state.session->engine();
  sum->on_end = [&engine](const Status& /*status*/) { engine.room().leave(); };
  Engine::on_any_engine_thread() ? engine.room().enter_now() : engine.room().enter();
  engine.submit(make_command([sum] { sum->start(); }));
  return sum->work();
}

}  // namespace tersum::runtime
