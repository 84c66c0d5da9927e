#include "src/named/run.hpp"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <limits>
#include <numeric>

#include "src/collectives/reduce.hpp"

namespace tersum::runtime {
namespace {

template <class T>
void scale_all(T* values, std::size_t count, double factor) {
  constexpr auto kLeast = static_cast<double>(std::numeric_limits<T>::min());
  constexpr auto kMost = static_cast<double>(std::numeric_limits<T>::max());
  for (std::size_t i = 0; i < count; ++i) {
    const double scaled = static_cast<double>(values[i]) * factor;
    values[i] = scaled >= kMost    ? std::numeric_limits<T>::max()
                : scaled <= kLeast ? std::numeric_limits<T>::min()
                                   : static_cast<T>(scaled);
  }
}

/// Rounds towards zero.
void scale_integers(void* data, std::size_t count, DType dtype, double factor) {
  const auto scale = [&]<class T>(T) { scale_all(static_cast<T*>(data), count, factor); };
  switch (dtype) {
    case DType::Int8:
      return scale(std::int8_t{});
    case DType::UInt8:
      return scale(std::uint8_t{});
    case DType::Int16:
      return scale(std::int16_t{});
    case DType::UInt16:
      return scale(std::uint16_t{});
    case DType::Int32:
      return scale(std::int32_t{});
    case DType::UInt32:
      return scale(std::uint32_t{});
    case DType::Int64:
      return scale(std::int64_t{});
    case DType::UInt64:
      return scale(std::uint64_t{});
    default:
      return;
  }
}

/// Floats are scaled where they are summed; integers before and after, in fp64.
struct Scales {
  explicit Scales(const NamedRun& run)
      : dtype(run.pieces.front().terms.dtype),
        integers(!is_floating(dtype)),
        before(run.call.pre_scale),
        after(run.call.post_scale) {}
  double inside(double scale) const { return integers ? 1.0 : scale; }
  bool changes_input() const { return integers && before != 1.0; }
  void load(void* data, std::size_t count) const {
    if (changes_input()) scale_integers(data, count, dtype, before);
  }
  void store(void* data, std::size_t count) const {
    if (integers && after != 1.0) scale_integers(data, count, dtype, after);
  }

  const DType dtype;
  const bool integers;
  const double before, after;
};

void copy(void* to, const void* from, std::size_t bytes) {
  if (bytes > 0 && to != from) std::memmove(to, from, bytes);
}

/// The inputs one after another; zeros for a rank that has none.
void collect(const NamedRun& run, std::span<std::byte> into) {
  if (run.is_absent) std::ranges::fill(into, std::byte{0});
  for (const NamedPiece& piece : run.pieces) {
    if (run.is_absent) break;
    copy(into.data(), piece.input, piece.terms.bytes());
    into = into.subspan(piece.terms.bytes());
  }
}
void hand_out(const NamedRun& run, std::span<const std::byte> results) {
  if (run.is_absent) return;
  for (const NamedPiece& piece : run.pieces) {
    copy(piece.output, results.data(), piece.terms.bytes());
    results = results.subspan(piece.terms.bytes());
  }
}

Task<> run_all_reduce(Operation& op, const NamedRun& run) {
  const Scales scales(run);
  const std::size_t count = run.elements();
  Reduction call{nullptr,
                 nullptr,
                 count,
                 scales.dtype,
                 run.call.op,
                 scales.inside(run.call.pre_scale),
                 scales.inside(run.call.post_scale),
                 false};
  const Algorithm algorithm = parse_algorithm(run.algorithm, count * element_bytes(scales.dtype));
  const bool adds = call.op == ReduceOp::Sum || call.op == ReduceOp::Average;
  if (!run.present.empty() && !adds) {  // zeros would count
    if (run.is_absent) co_return;
    op.narrow(run.present);
  }
  if (run.pieces.size() == 1 && !run.is_absent && !scales.changes_input()) {
    call.input = run.pieces.front().input;
    call.output = run.pieces.front().output;
    auto reduced = all_reduce(op, call, algorithm);
    co_await reduced;
    scales.store(call.output, count);
    co_return;
  }
  const auto memory = op.scratch(count * element_bytes(scales.dtype));
  auto collected = op.compute(memory.size(), [&] {
    collect(run, memory);
    scales.load(memory.data(), count);
  });
  co_await collected;
  call.input = call.output = memory.data();
  call.may_spoil = true;
  auto reduced = all_reduce(op, call, algorithm);
  co_await reduced;
  auto handed_out = op.compute(memory.size(), [&] {
    scales.store(memory.data(), count);
    hand_out(run, memory);
  });
  co_await handed_out;
}

Task<> run_adasum(Operation& op, const NamedRun& run) {
  const Arithmetic arithmetic(run.pieces.front().terms.dtype, ReduceOp::Sum);
  if (!run.present.empty()) {
    if (run.is_absent) co_return;
    op.narrow(run.present);
  }
  const std::size_t count = run.elements(), element = arithmetic.accumulator_bytes();
  const auto sums = op.scratch(count * element);
  std::vector<std::size_t> counts;
  for (std::size_t offset = 0; const NamedPiece& piece : run.pieces) {
    counts.push_back(piece.terms.elements());
    if (counts.back() > 0)
      arithmetic.load(sums.data() + offset * element, piece.input, counts.back(),
                      run.call.pre_scale);
    offset += counts.back();
  }
  auto summed = adasum(op, sums.data(), counts, element == sizeof(double));
  co_await summed;
  for (std::size_t offset = 0; const NamedPiece& piece : run.pieces) {
    const std::size_t elements = piece.terms.elements();
    if (elements > 0)
      arithmetic.store(sums.data() + offset * element, piece.output, elements, 1,
                       run.call.post_scale);
    offset += elements;
  }
}

std::vector<std::size_t> times(std::vector<std::size_t> rows, std::size_t elements) {
  for (std::size_t& count : rows) count *= elements;
  return rows;
}

Task<> run_all_gather(Operation& op, const NamedRun& run) {
  const NamedPiece& piece = run.pieces.front();
  const auto counts = times(piece.rows, piece.terms.row_elements());
  const std::size_t all = std::accumulate(counts.begin(), counts.end(), std::size_t{0});
  void* output = piece.output;
  if (run.is_absent) output = op.scratch(all * element_bytes(piece.terms.dtype)).data();
  return all_gather(op, piece.input, output, counts, piece.terms.dtype);
}

Task<> run_broadcast(Operation& op, const NamedRun& run) {
  const NamedPiece& piece = run.pieces.front();
  const std::size_t bytes = piece.terms.bytes();
  const bool is_root = op.rank() == run.call.root;
  void* data = is_root ? const_cast<void*>(piece.input) : piece.output;
  if (run.is_absent) data = op.scratch(bytes).data();
  auto copied = broadcast(op, data, bytes, run.call.root);
  co_await copied;
  if (is_root) copy(piece.output, piece.input, bytes);
}

Task<> run_all_to_all(Operation& op, const NamedRun& run) {
  const NamedPiece& piece = run.pieces.front();
  const std::size_t elements = piece.terms.row_elements();
  const auto received = times(piece.rows, elements);
  auto sent = times(piece.splits, elements);
  if (run.is_absent) sent.assign(received.size(), 0);
  void* output = piece.output;
  const std::size_t all = std::accumulate(received.begin(), received.end(), std::size_t{0});
  if (run.is_absent) output = op.scratch(all * element_bytes(piece.terms.dtype)).data();
  return all_to_all_v(op, piece.input, sent, output, received, piece.terms.dtype);
}

Task<> run_reduce_scatter(Operation& op, const NamedRun& run) {
  const Scales scales(run);
  const NamedPiece& piece = run.pieces.front();
  const std::size_t count = piece.terms.elements(), element = element_bytes(scales.dtype);
  const auto counts = times(piece.rows, piece.terms.row_elements());
  const std::size_t own = counts[static_cast<std::size_t>(op.rank())];
  Reduction call{piece.input,
                 piece.output,
                 count,
                 scales.dtype,
                 run.call.op,
                 scales.inside(run.call.pre_scale),
                 scales.inside(run.call.post_scale),
                 false};
  if (run.is_absent || scales.changes_input()) {
    const auto memory = op.scratch(count * element);
    collect(run, memory);
    scales.load(memory.data(), count);
    call.input = memory.data();
  }
  if (run.is_absent) call.output = op.scratch(own * element).data();
  auto reduced = reduce_scatter(op, call, counts);
  co_await reduced;
  scales.store(call.output, own);
}

}  // namespace

std::size_t NamedRun::elements() const {
  std::size_t sum = 0;
  for (const NamedPiece& piece : pieces) sum += piece.terms.elements();
  return sum;
}

Signature signature_of(const NamedRun& run) {
  Signature signature;
  signature.dtype = run.pieces.front().terms.dtype;
  signature.op = run.call.op;
  switch (run.call.kind) {
    case NamedKind::Adasum:
    case NamedKind::AllReduce:
      signature.kind = CallKind::AllReduce;
      signature.count = run.elements();
      break;
    case NamedKind::AllGather:
      signature.kind = CallKind::AllGatherV;
      break;
    case NamedKind::Broadcast:
      signature.kind = CallKind::Broadcast;
      signature.count = run.elements();
      signature.root = run.call.root;
      break;
    case NamedKind::AllToAll:
      signature.kind = CallKind::AllToAllV;
      break;
    case NamedKind::ReduceScatter:
      signature.kind = CallKind::ReduceScatterV;
      signature.count = run.elements();
      break;
    case NamedKind::Barrier:
      break;
  }
  return signature;
}

CollectiveCall compressed_call(const NamedRun& run, std::uint64_t draw,
                               std::chrono::milliseconds timeout) {
  const NamedPiece& piece = run.pieces.front();
  const bool scatters = run.call.kind == NamedKind::ReduceScatter;
  CollectiveCall call{.kind = scatters ? CallKind::ReduceScatterV : CallKind::AllReduce,
                      .input = piece.input,
                      .output = piece.output,
                      .count = piece.terms.elements(),
                      .dtype = piece.terms.dtype,
                      .op = run.call.op,
                      .pre_scale = run.call.pre_scale,
                      .post_scale = run.call.post_scale,
                      .may_spoil = scatters,  // Its output is the library's own.
                      .receive_counts = times(piece.rows, piece.terms.row_elements()),
                      .coding = Coding::of(run.call.compressor, piece.terms.dtype),
                      .draw = draw,
                      .timeout = timeout};
  if (!call.coding) LetterReader::refuse();
  return call;
}

Task<> run_named(Operation& op, const NamedRun& run) {
  switch (run.call.kind) {
    case NamedKind::AllReduce:
      return run_all_reduce(op, run);
    case NamedKind::Adasum:
      return run_adasum(op, run);
    case NamedKind::AllGather:
      return run_all_gather(op, run);
    case NamedKind::Broadcast:
      return run_broadcast(op, run);
    case NamedKind::AllToAll:
      return run_all_to_all(op, run);
    case NamedKind::ReduceScatter:
      return run_reduce_scatter(op, run);
    case NamedKind::Barrier:
      break;
  }
  return barrier(op);
}

}  // namespace tersum::runtime
