#include "cuda/twins/sparse/twins.hpp"

#include <algorithm>
#include <utility>

#include "compressors/rounds/method.hpp"
#include "cuda/twins/feedback.hpp"
#include "cuda/twins/room.hpp"
#include "cuda/twins/sparse/passes.hpp"

namespace tersum::gpu::twins {
namespace {

using compressors::Destination;
using compressors::kWaitForPasses;

class SparseRoundsTwin final : public RoundsTwin {
 public:
  explicit SparseRoundsTwin(const compressors::SparseRounds* method) : method_(method) {}

  std::size_t arrays() const override { return method_->has_arrays() ? 2 : 0; }
  std::unique_ptr<CompressorState> make_host_state(std::span<const std::size_t>) const override {
    return method_->make_numbers();
  }
  RoomSize room(std::span<const std::size_t> shape, int ranks) const override {
    const std::size_t count = compressors::element_count(shape);
    return SparsePasses::room(count, method_->limits(count, ranks));
  }

  Rounds exchange(DeviceContribution part) const override {
    const std::size_t count = part.input.size();
    SparsePasses passes(part.stream, count, method_->limits(count, part.ranks), part.device_room,
                        part.host_room);
    const auto [rest, rest_next, velocity, velocity_next] = part.arrays;
    const compressors::MomentumArrays arrays{rest, rest_next, velocity, velocity_next};
    if (!method_->has_arrays() && velocity_next != nullptr) part.velocity = {velocity_next, count};
    for (Rounds rounds = method_->exchange_by(passes, part, arrays); rounds.next();)
      co_yield rounds.round();
  }

 private:
  const compressors::SparseRounds* method_;
};

}  // namespace

std::unique_ptr<RoundsTwin> make_sparse_rounds(const Recipe& recipe) {
  const auto* const method = dynamic_cast<const compressors::SparseRounds*>(recipe.method);
  return method != nullptr ? std::make_unique<SparseRoundsTwin>(method) : nullptr;
}

std::unique_ptr<SparseTwin> SparseTwin::make(const Compressor& compressor) {
  const compressors::SparseCoder* const coder = compressors::sparse_coder_of(compressor);
  const auto recipe = coder != nullptr ? recipe_for_gpu(compressor) : std::nullopt;
  return recipe ? std::make_unique<SparseTwin>(*coder, Feedback::of(*recipe)) : nullptr;
}

/// More entries than elements are put after another wait.
compressors::PassLimits SparseTwin::limits_to_decode(std::size_t count, int ranks) const {
  return {std::min(count, static_cast<std::size_t>(ranks) * coder_.limits(count).elements)};
}

RoomSize SparseTwin::room(std::size_t count, int ranks) const {
  const RoomSize own = SparsePasses::room(count, coder_.limits(count));
  return {own.device + feedback_.room_bytes(count),
          std::max(own.host, SparsePasses::room(0, limits_to_decode(count, ranks)).host)};
}

Rounds SparseTwin::encode(DeviceContribution part, std::span<std::byte>& payload) const {
  const std::size_t count = part.input.size();
  std::byte* const room = take<std::byte>(part.device_room, feedback_.room_bytes(count));
  const Carry carry{part.stream, part.input.data(), count, part.context,
                    feedback_,   part.arrays,       room};
  SparsePasses passes(part.stream, count, coder_.limits(count), part.device_room, part.host_room);
  compressors::Encoding call{passes, part.input, part.input.data(), part.context, payload};
  if (feedback_.arrays > 0) call.x = {to_send(carry), count};
  for (Rounds rounds = coder_.encode(call); rounds.next();) co_yield rounds.round();
  payload = call.payload;
  if (feedback_.arrays == 0) co_return;
  carry_over(carry, [&](const Target& target) {
    passes.clear({target.values, count});
    passes.put(coder_.entries_in(payload, part.context, count),
               {target.values, Destination::kSet, target.velocity, coder_.zeros_are_sent()});
  });
}

Rounds SparseTwin::decode(DeviceContribution part, std::vector<compressors::Entries> terms,
                          Destination::Mode mode) const {
  SparsePasses passes(part.stream, 0, limits_to_decode(part.sum.size(), part.ranks),
                      part.device_room, part.host_room);
  passes.clear(part.sum);
  for (std::span<const compressors::Element> rest : terms) {
    while (rest.size() > passes.room_left()) {
      const std::size_t size = passes.room_left();
      passes.put(rest.first(size), {part.sum.data(), mode});
      rest = rest.subspan(size);
      while (passes.are_pending()) co_yield kWaitForPasses;
    }
    passes.put(rest, {part.sum.data(), mode});
  }
}

}  // namespace tersum::gpu::twins
