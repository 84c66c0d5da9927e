#include "src/device/calls/three_step_all_reduce.hpp"

#include <algorithm>
#include <utility>

#include "cuda/compressors/elementwise.hpp"
#include "src/collectives/reduce.hpp"
#include "src/session/session.hpp"

namespace tersum::runtime {
namespace {

constexpr std::size_t kWholeBytes = 32 * 1024;      // up to here shares are not worth their steps
constexpr std::size_t kSmallestShare = 256 * 1024;  // bytes
constexpr std::size_t kSharesWanted = 16;
constexpr std::size_t kAhead = 6;  // slices reduced before the first is gathered; fewer than slots

}  // namespace

std::unique_ptr<ThreeStepAllReduce> ThreeStepAllReduce::open(const Session& session,
                                                             const std::shared_ptr<Group>& group,
                                                             StagingRoom& room) {
  std::unique_ptr<ThreeStepAllReduce> made;
  const bool is_open = ThreeSteps::open(session, group, [&](ThreeSteps steps) {
    made.reset(new ThreeStepAllReduce(session, std::move(steps), room));
  });
  return is_open ? std::move(made) : nullptr;
}

ThreeStepAllReduce::ThreeStepAllReduce(const Session& session, ThreeSteps steps, StagingRoom& room)
    : steps_(std::move(steps)),
      session_timeout_(session.config().timeout),
      room_(room),
      links_(take_peer_links(session, steps_.host(), LinkUse::Slices)),
      peers_(links_->peers),
      brought_in_(kAhead + 1) {
  if (room_.memory != SlotMemory::Pinned) return;
  room_.widen(steps_.host()->size());
  gpu::load_elementwise();
}

bool ThreeStepAllReduce::suits(const CollectiveCall& call) const noexcept {
  if (call.kind != CallKind::AllReduce) return false;
  if (is_half(call.dtype)) return room_.memory == SlotMemory::Pinned;
  return ThreeSteps::suits(call.dtype, call.op);
}

std::size_t ThreeStepAllReduce::shared_count(const CollectiveCall& call) const noexcept {
  const std::size_t unit = ThreeSteps::kAlignment * ranks();
  return call.count * element_bytes(call.dtype) <= kWholeBytes ? 0 : call.count / unit * unit;
}

std::unique_ptr<StagedCall> ThreeStepAllReduce::make_call(StagingOwner& owner,
                                                          const CollectiveCall& call) const {
  CollectiveCall middle = call;
  middle.pre_scale = 1;  // the first step does it
  const int all = steps_.host()->size() * steps_.counterparts()->size();
  if (is_half(call.dtype)) {
    middle.contributors = all;
  } else if (call.op == ReduceOp::Average) {  // of all ranks, not of the hosts
    middle.op = ReduceOp::Sum;
    middle.post_scale /= all;
  }
  auto staged = std::make_unique<StagedCall>(owner, steps_.counterparts(), middle, steps_.host());
  const std::size_t element = input_element_bytes(middle);
  const std::size_t shared = shared_count(call);
  const std::size_t wanted = std::max(shared / ranks() / kSharesWanted, kSmallestShare / element);
  const std::size_t share = std::min(wanted, owner.out_lane().slot_bytes() / element) /
                            ThreeSteps::kAlignment * ThreeSteps::kAlignment;
  for (std::size_t begin = 0; begin < shared; begin += share * ranks())
    staged->add_slice(begin, std::min(share, (shared - begin) / ranks()));
  const std::size_t fits = owner.out_lane().slot_bytes() / element;
  for (std::size_t begin = shared; begin < call.count; begin += fits)
    staged->add_slice(begin, std::min(fits, call.count - begin));
  return staged;
}

std::vector<ThreeSteps::Share> ThreeStepAllReduce::shares_of(const CollectiveCall& call,
                                                             const StagedSlice& slice) const {
  const std::size_t stride = slice.begin < shared_count(call) ? slice.count : 0;
  std::vector<ThreeSteps::Share> shares;
  for (std::size_t r = 0; r < ranks(); ++r) shares.push_back({r * stride, slice.count});
  return shares;
}

void ThreeStepAllReduce::enqueue(StagingOwner& owner, const CollectiveCall& call,
                                 StagedCall& staged, gpu::StreamView stream) {
  auto& slices = staged.slices();
  auto* output = static_cast<std::byte*>(call.output);
  const auto position = static_cast<std::size_t>(steps_.host()->rank());
  const std::size_t element = element_bytes(call.dtype);
  OutLane& out = owner.out_lane();
  InLane& in = owner.in_lane();
  const bool half = is_half(call.dtype);
  peers_.set_timeout(call.timeout.count() > 0 ? call.timeout
                                              : steps_.host()->timeout_or(session_timeout_));
  std::size_t done = 0;
  try {
    ready_.record(stream);
    stream_.wait(ready_);
    for (std::size_t step = 0; step < slices.size() + kAhead; ++step) {
      if (step < slices.size()) {
        StagedSlice& slice = slices[step];
        const auto shares = shares_of(call, slice);
        std::byte* const share = output + (slice.begin + shares[position].begin) * element;
        std::byte* const sums = half ? room_.sums.data() + step % 2 * out.slot_bytes() : share;
        if (half && step >= 2) stream_.wait(taken_out_[step % 2]);
        reduce(call, slice, shares, sums);
        reduced_.record(stream_);
        out.wait(reduced_);
        staged.copy_out(slice, sums);
        if (half) taken_out_[step % 2].record(out.stream());
        staged.copy_in(slice, share);
        done = step + 1;
        brought_in_[step % brought_in_.size()].record(in.stream());
      }
      if (step >= kAhead) {
        stream_.wait(brought_in_[(step - kAhead) % brought_in_.size()]);
        const StagedSlice& slice = slices[step - kAhead];
        ThreeSteps::gather(peers_, shares_of(call, slice), output + slice.begin * element,
                           call.dtype, stream_);
      }
    }
    staged.wait_for(stream_);
    ended_.record(stream_);
    stream.wait(ended_);
  } catch (const Error& error) {
    staged.enqueued(error.status(), done);
    throw;
  }
  staged.enqueued();
}

void ThreeStepAllReduce::reduce(const CollectiveCall& call, const StagedSlice& slice,
                                ThreeSteps::Shares shares, std::byte* sums) {
  const void* input =
      static_cast<const std::byte*>(call.input) + slice.begin * element_bytes(call.dtype);
  DType dtype = call.dtype;
  if (is_half(dtype)) {
    const std::size_t count = shares.back().begin + shares.back().count;
    gpu::widen_halves(input, dtype, room_.widened.as<float>(), count, stream_);
    input = room_.widened.data();
    dtype = DType::Float32;
  }
  const ReduceOp op = call.op == ReduceOp::Average ? ReduceOp::Sum : call.op;
  ThreeSteps::reduce(peers_, shares, input, sums, dtype, op, stream_,
                     {call.pre_scale, 1.0});
}

}  // namespace tersum::runtime
