#include "src/exchange/rounds.hpp"

#include <cstring>
#include <map>
#include <memory>
#include <set>
#include <variant>

#include "compressors/kernels/convert.hpp"
#include "src/collectives/collectives.hpp"

namespace tersum::runtime {
namespace {

/// One gradient of the slice, and where its method is.
struct Lane {
  Rounds rounds;
  bool goes_on = true;

  template <class Kind>
  const Kind* round() const {
    return goes_on ? std::get_if<Kind>(&rounds.round()) : nullptr;
  }
};

/// Reductions of one kind travel as one: small ones cost latency, not bytes.
Task<> reduce_together(Operation& op, std::vector<const Reduce*> group) {
  const DType dtype = group[0]->dtype;
  std::size_t count = 0;
  for (const Reduce* one : group) count += one->count;
  const bool alone = group.size() == 1;
  auto* const data = alone ? static_cast<std::byte*>(group[0]->data)
                           : op.scratch(count * element_bytes(dtype)).data();
  const auto for_each_place = [&](const auto& copy) {
    std::byte* place = data;
    for (const Reduce* one : group) {
      const std::size_t bytes = one->count * element_bytes(dtype);
      if (!alone && bytes > 0) copy(place, one->data, bytes);
      place += bytes;
    }
  };
  for_each_place([](std::byte* place, void* own, std::size_t n) { std::memcpy(place, own, n); });
  Reduction call{.input = data, .output = data, .count = count, .dtype = dtype, .op = group[0]->op};
  call.may_spoil = true;  // the memory is the method's, and may be gone before the slice ends
  Task<> reduce = all_reduce(op, call, Algorithm::Direct);
  co_await reduce;
  for_each_place([](std::byte* place, void* own, std::size_t n) { std::memcpy(own, place, n); });
}

/// Empty messages between the ranks that have none for each other in this round. So a slice's first
/// message reaches every rank, and starts the slice there even beyond the credit.
std::vector<Transfer> announce(Operation& op, const std::vector<Lane>& lanes) {
  std::set<int> told{op.rank()}, heard{op.rank()};
  for (const Lane& lane : lanes) {
    const auto* messages = lane.round<Messages>();
    if (messages == nullptr) continue;
    for (const Messages::Out& out : messages->out) told.insert(out.to);
    for (const Messages::In& in : messages->in) heard.insert(in.from);
  }
  const std::uint64_t hop = lanes.size();  // which no lane has
  std::vector<Transfer> notices;
  for (int rank = 0; rank < op.size(); ++rank) {
    if (!told.contains(rank)) notices.push_back(op.send(rank, hop, read_view(nullptr, 0, 0)));
    if (!heard.contains(rank)) notices.push_back(op.receive(rank, hop, write_view(nullptr, 0, 0)));
  }
  return notices;
}

Task<> deliver(Operation& op, const std::vector<Lane>& lanes) {
  std::vector<Transfer> sends, receives;
  std::vector<Messages::In*> inbox;
  for (std::size_t i = 0; i < lanes.size(); ++i) {
    const auto* messages = lanes[i].round<Messages>();
    if (messages == nullptr) continue;
    for (Messages::In& in : messages->in) {
      receives.push_back(op.receive(in.from, i, write_view(in.bytes.data(), 0, in.bytes.size())));
      inbox.push_back(&in);
    }
    for (const Messages::Out& out : messages->out)
      sends.push_back(op.send(out.to, i, read_view(out.bytes.data(), 0, out.bytes.size())));
  }
  for (std::size_t i = 0; i < receives.size(); ++i) {
    Transfer& arriving = receives[i];
    const std::size_t bytes = co_await arriving;
    inbox[i]->bytes = inbox[i]->bytes.first(bytes);
  }
  for (Transfer& sending : sends) co_await sending;
}

/// fp32 sums become results of the job's type.
void store(const Operation& op, const SliceJob& job, std::span<float> sums, std::byte* results) {
  if (job.op == ReduceOp::Average)
    for (float& value : sums) value /= static_cast<float>(op.size());
  if (reinterpret_cast<std::byte*>(sums.data()) != results && !sums.empty())
    compressors::from_float(sums.data(), job.dtype, results, sums.size());
}

}  // namespace

Task<> run_rounds(Operation& op, std::vector<Rounds>& methods, const RoundsWorker& work) {
  const auto kept = std::make_shared<std::vector<Lane>>();
  op.keep(kept);  // messages lie in the coroutines' memory
  std::vector<Lane>& lanes = *kept;
  for (Rounds& rounds : methods) lanes.push_back({std::move(rounds)});
  std::vector<Transfer> notices;
  for (bool begins = true;; begins = false) {
    bool goes_on = false;
    Task<> compute = work([&] {
      for (Lane& lane : lanes) {
        lane.goes_on = lane.goes_on && lane.rounds.next();
        goes_on = goes_on || lane.goes_on;
      }
    });
    co_await compute;
    if (begins) {
      op.set_stage(Stage::Compressed);
      op.set_stage(Stage::Exchanging);
    }
    if (!goes_on) break;
    std::map<std::pair<DType, ReduceOp>, std::vector<const Reduce*>> groups;
    for (const Lane& lane : lanes)
      if (const auto* reduce = lane.round<Reduce>())
        groups[{reduce->dtype, reduce->op}].push_back(reduce);
    for (const auto& [kind, group] : groups) {
      op.begin_phase();
      Task<> reduce = reduce_together(op, group);
      co_await reduce;
    }
    op.begin_phase();
    if (begins && groups.empty()) notices = announce(op, lanes);  // a reduction reaches all
    Task<> delivery = deliver(op, lanes);
    co_await delivery;
  }
  for (Transfer& notice : notices) co_await notice;
}

Contribution contribution_of(const Operation& op, const SliceJob& job, const Piece& piece,
                             const float* input, float* sum) {
  Contribution part;
  part.input = {input, piece.count};
  part.sum = {sum, piece.count};
  part.shape = piece.part->shape;
  part.state = piece.part->state;
  part.context = piece.part->context;
  part.context.rank = encoder_of(op, job, op.rank());
  part.rank = op.rank();
  part.ranks = op.size();
  return part;
}

Task<> rounds_exchange(Operation& op, const SliceJob& job, SliceCodec& codec) {
  if (job.count() == 0) {  // all gradients are empty, or skipped: on all ranks?
    Task<> nothing = all_reduce(op, {}, Algorithm::OneShot);
    co_await nothing;
    co_return;
  }
  const auto& method = dynamic_cast<const RoundsCompressor&>(*job.compressor);
  const std::size_t count = job.count(), bytes = count * sizeof(float);
  std::span<const std::byte> elements(job.parts.front().data, job.of_hosts ? bytes : 0);
  if (!job.of_hosts) {  // A host's sums lie one after the other already.
    Task<std::span<const std::byte>> gathering = codec.gather();
    elements = co_await gathering;
  }
  const std::span<std::byte> results = codec.sums();
  const auto floats = [&] { return reinterpret_cast<float*>(op.scratch(bytes).data()); };
  const bool are_floats = job.dtype == DType::Float32;
  const float* input = reinterpret_cast<const float*>(elements.data());
  if (job.input_dtype() != DType::Float32) {
    float* const converted = floats();
    input = converted;
    auto convert = op.compute(
        bytes, [&] { compressors::to_float(job.dtype, elements.data(), converted, count); });
    co_await convert;
  }
  // Methods read their input while they write the sums: those must not be where gradients are.
  const bool fits_results =
      are_floats && job.gives_result_to(op.rank()) && results.data() != elements.data();
  float* const sums = fits_results ? reinterpret_cast<float*>(results.data()) : floats();
  std::vector<Rounds> methods;
  for (const Piece& piece : whole_parts(job))
    methods.push_back(
        method.exchange(contribution_of(op, job, piece, input + piece.at, sums + piece.at)));
  const RoundsWorker on_pool = [&](std::function<void()> step) -> Task<> {
    auto compute = op.compute(bytes, std::move(step));
    co_await compute;
  };
  Task<> rounds = run_rounds(op, methods, on_pool);
  co_await rounds;
  op.set_stage(Stage::Decompressed);
  if (job.owner != SliceJob::kAll && job.owner != op.rank()) co_return;
  auto finish = op.compute(bytes, [&] { store(op, job, {sums, count}, results.data()); });
  co_await finish;
  Task<> scatter = codec.scatter();
  co_await scatter;
}

}  // namespace tersum::runtime
