#include "src/device/named/box_rounds.hpp"

#include <algorithm>
#include <cstdint>

#include "cuda/collectives/rank_sum.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "src/collectives/collectives.hpp"

namespace tersum::runtime {
namespace {

constexpr std::size_t kSeatAlignment = 256;

/// The bytes of a tensor that go to one rank, or come from one.
struct Stretch {
  std::size_t begin = 0, bytes = 0;

  /// What a round moves of it, if earlier ones have moved `done` bytes.
  Stretch next(std::size_t done, std::size_t most) const {
    return {begin + done, std::min(most, bytes - std::min(bytes, done))};
  }
};
using Stretches = std::vector<Stretch>;  // by rank

Stretches stretches_of(const std::vector<std::size_t>& rows, const TensorTerms& terms) {
  Stretches all;
  for (std::size_t begin = 0; const std::size_t count : rows) {
    all.push_back({begin, count * terms.row_elements() * element_bytes(terms.dtype)});
    begin += all.back().bytes;
  }
  return all;
}

std::size_t longest_of(const Stretches& all) {
  return std::ranges::max(all, {}, &Stretch::bytes).bytes;
}

class BoxRounds {
 public:
  BoxRounds(Operation& op, const NamedRun& run, const CallStream& stream, const PeerBoxes& boxes)
      : op_(op),
        run_(run),
        stream_(stream),
        boxes_(boxes),
        rank_(static_cast<std::size_t>(op.rank())),
        ranks_(boxes.of_rank.size()),
        seat_(PeerBoxes::kRoundBytes / ranks_ / kSeatAlignment * kSeatAlignment),
        input_(JoinedTensors::inputs_of(run)),
        output_(JoinedTensors::outputs_of(run, op.rank())) {}

  Task<> run();

 private:
  Task<> gather(Stretches parts);
  Task<> reduce(Stretches shares);
  Task<> trade(Stretches sent, Stretches received);
  Task<> meet();

  /// The place in the box of `owner` for what concerns `rank`.
  std::byte* seat(std::size_t owner, std::size_t rank) const {
    return boxes_.of_rank[owner] + rank * seat_;
  }
  void copy(std::byte* to, std::size_t owner, const std::byte* from, std::size_t bytes) const;
  void offer(std::byte* to, Stretch part, std::size_t readers) const;
  void offer_to_each(const Stretches& parts, std::size_t done) const;
  void fetch(Stretch part, std::size_t owner, const std::byte* from) const;
  void add_up(std::byte* to, std::size_t bytes) const;

  Operation& op_;
  const NamedRun& run_;
  const CallStream& stream_;
  const PeerBoxes& boxes_;
  const std::size_t rank_, ranks_;
  const std::size_t seat_;  // bytes of a round for each rank
  const JoinedTensors input_, output_;
};

/// `from` is memory of the rank `owner`.
void BoxRounds::copy(std::byte* to, std::size_t owner, const std::byte* from,
                     std::size_t bytes) const {
  stream_.launch([&](gpu::StreamView stream) {
    gpu::copy_by_kernel(stream, to, from, bytes,
                        owner == rank_ ? boxes_.own_blocks : boxes_.peer_blocks);
  });
}

/// Copies a part of the input into the box, where so many other ranks will read it.
void BoxRounds::offer(std::byte* to, Stretch part, std::size_t readers) const {
  input_.each(part.begin, part.bytes, [&](std::byte* from, std::size_t place, std::size_t bytes) {
    copy(to + place, rank_, from, bytes);
  });
  op_.group().count_sent(readers * part.bytes);
}

void BoxRounds::offer_to_each(const Stretches& parts, std::size_t done) const {
  for (std::size_t rank = 0; rank < ranks_; ++rank)
    offer(seat(rank_, rank), parts[rank].next(done, seat_), rank == rank_ ? 0 : 1);
}

/// Copies from the box of `owner` into a part of the output.
void BoxRounds::fetch(Stretch part, std::size_t owner, const std::byte* from) const {
  output_.each(part.begin, part.bytes, [&](std::byte* to, std::size_t place, std::size_t bytes) {
    copy(to, owner, from + place, bytes);
  });
}

/// Combines what all ranks have offered to this one, in the order of the ranks.
void BoxRounds::add_up(std::byte* to, std::size_t bytes) const {
  std::byte* const inbox = boxes_.of_rank[rank_] + PeerBoxes::kRoundBytes;
  for (std::size_t step = 0; step < ranks_; ++step) {  // Not all read the same GPU at once.
    const std::size_t owner = (rank_ + step) % ranks_;
    copy(inbox + owner * seat_, owner, seat(owner, rank_), bytes);
  }
  const gpu::RankRuns runs{inbox, seat_, inbox + rank_ * seat_, op_.rank(), op_.size()};
  const DType dtype = run_.pieces.front().terms.dtype;
  stream_.launch([&](gpu::StreamView stream) {
    gpu::reduce_runs(runs, to, bytes / element_bytes(dtype), dtype, run_.call.op,
                     {run_.call.pre_scale, run_.call.post_scale}, stream);
  });
}

/// Returns when the kernels of all ranks have ended.
Task<> BoxRounds::meet() {
  Task<> drained = stream_.drain(op_);
  co_await drained;
  op_.begin_phase();
  Task<> met = barrier(op_);
  co_await met;
}

/// The input of each rank becomes its part of every output.
Task<> BoxRounds::gather(Stretches parts) {
  const NamedPiece& piece = run_.pieces.front();
  for (std::size_t done = 0; done < longest_of(parts); done += PeerBoxes::kRoundBytes) {
    const Stretch own{0, parts[rank_].bytes};
    offer(seat(rank_, 0), own.next(done, PeerBoxes::kRoundBytes), ranks_ - 1);
    Task<> offered = meet();
    co_await offered;
    for (std::size_t step = piece.input == piece.output ? 1 : 0; step < ranks_; ++step) {
      const std::size_t owner = (rank_ + step) % ranks_;
      fetch(parts[owner].next(done, PeerBoxes::kRoundBytes), owner, seat(owner, 0));
    }
    Task<> fetched = meet();
    co_await fetched;
  }
}

/// Each rank combines its share. In an all-reduce the others then fetch that.
Task<> BoxRounds::reduce(Stretches shares) {
  for (std::size_t done = 0; done < longest_of(shares); done += seat_) {
    offer_to_each(shares, done);
    Task<> offered = meet();
    co_await offered;
    const std::size_t bytes = shares[rank_].next(done, seat_).bytes;
    if (run_.call.kind == NamedKind::AllReduce) {
      add_up(seat(rank_, rank_), bytes);
      op_.group().count_sent((ranks_ - 1) * bytes);
      Task<> added = meet();
      co_await added;
      for (std::size_t step = 0; step < ranks_; ++step) {
        const std::size_t owner = (rank_ + step) % ranks_;
        fetch(shares[owner].next(done, seat_), owner, seat(owner, owner));
      }
    } else if (bytes > 0) {
      add_up(output_.tensors.front().data() + done, bytes);
    }
    Task<> fetched = meet();
    co_await fetched;
  }
}

Task<> BoxRounds::trade(Stretches sent, Stretches received) {
  // No rank knows what the others send to each other.
  const auto room = op_.scratch(sizeof(std::int64_t));
  auto* const longest = reinterpret_cast<std::int64_t*>(room.data());
  *longest = static_cast<std::int64_t>(longest_of(sent));
  const Reduction maximum{longest, longest, 1, DType::Int64, ReduceOp::Max};
  Task<> agreed = all_reduce(op_, maximum, Algorithm::Auto);
  co_await agreed;
  for (std::size_t done = 0; done < static_cast<std::size_t>(*longest); done += seat_) {
    offer_to_each(sent, done);
    Task<> offered = meet();
    co_await offered;
    for (std::size_t step = 0; step < ranks_; ++step) {
      const std::size_t owner = (rank_ + step) % ranks_;
      fetch(received[owner].next(done, seat_), owner, seat(owner, rank_));
    }
    Task<> fetched = meet();
    co_await fetched;
  }
}

Task<> BoxRounds::run() {
  const NamedPiece& piece = run_.pieces.front();
  Stretches parts = stretches_of(piece.rows, piece.terms);
  const NamedKind kind = run_.call.kind;
  if (kind == NamedKind::AllToAll) return trade(stretches_of(piece.splits, piece.terms), parts);
  if (kind == NamedKind::Broadcast) {
    parts.resize(ranks_);
    parts[static_cast<std::size_t>(run_.call.root)].bytes = input_.bytes;
  } else if (kind == NamedKind::AllReduce) {
    const std::size_t share = (input_.bytes / ranks_ / kSeatAlignment + 1) * kSeatAlignment;
    for (std::size_t rank = 0; rank < ranks_; ++rank)
      parts.push_back(Stretch{0, input_.bytes}.next(rank * share, share));
  }
  const bool reduces = kind == NamedKind::AllReduce || kind == NamedKind::ReduceScatter;
  return reduces ? reduce(parts) : gather(parts);
}

}  // namespace

Task<> run_through_boxes(Operation& op, const NamedRun& run, const CallStream& stream,
                         const PeerBoxes& boxes) {
  BoxRounds rounds(op, run, stream, boxes);
  Task<> all = rounds.run();
  co_await all;
}

}  // namespace tersum::runtime
