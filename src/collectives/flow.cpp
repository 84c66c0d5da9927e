// Each piece goes through the stages of Pipeline::run(). A stage works some pieces behind the one
// before it, and waits only for what other ranks do in earlier stages. So no ranks wait in a circle.
#include "src/collectives/flow.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <deque>
#include <functional>
#include <optional>
#include <string>
#include <utility>

#include "compressors/kernels/streams.hpp"
#include "src/collectives/reduce.hpp"
#include "transport/base/copy.hpp"

namespace tersum::runtime {
namespace {

/// Under way from one rank in one stage. Inside a host few, so that they are still in the cache when
/// their turn comes. Between hosts twice what a connection's window holds.
constexpr std::size_t kNearPieces = 2, kFarBytes = 8 << 20;
/// Between hosts each message costs some packets more. Only pieces that are passed on must be short.
constexpr std::size_t kFarPieceBytes = 1 << 20;
/// Accumulators of so many bytes stay in the fastest cache.
constexpr std::size_t kAccumulatorBytes = 8 * 1024;
/// What is kept of a larger output would push the pieces out of the cache.
constexpr std::size_t kCachedOutputBytes = 4 << 20;

class Pipeline {
 public:
  Pipeline(Operation& op, const Flow& flow, std::vector<Route> routes);
  Task<> run();

 private:
  /// One piece of one route, while it is under way.
  struct Leg {
    const Route& route;
    std::uint64_t hop;
    std::size_t first, bytes;
    std::vector<Transfer> terms = {}, sends = {};
    std::optional<Transfer> result = {};
    std::vector<std::byte*> slots = {};
    bool has_backup = false;

    const std::byte* input() const noexcept { return route.input + first; }
    std::byte* output() const noexcept { return route.output + first; }
  };

  std::span<Leg> behind(std::size_t step, std::size_t lag);
  void begin(std::size_t piece);
  void begin_sum(Leg& leg);
  const std::byte* term_to_send(Leg& leg);
  Task<> add(Leg& leg);
  const std::byte* add_terms(Leg& leg, std::byte* to);
  void sum_floats(const Leg& leg, std::span<const std::byte* const> terms, int divisor,
                  std::byte* sum, std::byte* copy, std::byte* backup) const;
  void expect_result(Leg& leg);
  void spread(Leg& leg, const std::byte* result);
  Task<> pass_on(Leg& leg);
  Task<> end(Leg& leg);

  std::byte* room_for_backup(Leg& leg);
  /// A caller's is a part of more.
  bool is_backup_large() const noexcept {
    return output_bytes_ > kCachedOutputBytes || flow_.call.backup != nullptr;
  }
  std::byte* writable(Leg& leg);
  std::byte* take_slot(Leg& leg);
  void free_slots(Leg& leg, std::size_t keep);
  std::size_t bytes_of(const Leg& leg, bool is_sum) const noexcept {
    return is_sum ? leg.bytes / element_ * arithmetic_.accumulator_bytes() : leg.bytes;
  }
  void check_length(int sender, std::size_t got, std::size_t wanted) const;

  Operation& op_;
  const Flow flow_;
  const std::vector<Route> routes_;
  const Arithmetic arithmetic_;
  const std::size_t element_;
  bool is_far_ = false;  // there are several hosts
  std::size_t piece_bytes_ = kFlowPieceBytes;
  std::size_t pieces_ = 1;  // even of nothing: its messages tell what their sender has called
  std::size_t window_ = kNearPieces, slot_bytes_ = 0, output_bytes_ = 0;
  std::deque<std::vector<Leg>> under_way_;  // by piece, from ended_ on
  std::size_t ended_ = 0;
  std::vector<std::byte*> free_slots_;
  std::byte* before_ = nullptr;  // where the next piece of the output is kept
  std::span<std::byte> room_;    // for terms that are read from their senders' memory
};

Pipeline::Pipeline(Operation& op, const Flow& flow, std::vector<Route> routes)
    : op_(op),
      flow_(flow),
      routes_(std::move(routes)),
      arithmetic_(flow.call.dtype, flow.call.op),
      element_(element_bytes(flow.call.dtype)) {
  std::size_t longest = 0;  // the same on all ranks
  for (const Route& route : routes_) {
    longest = std::max(longest, route.count * element_);
    if (route.output != nullptr) output_bytes_ += route.count * element_;
  }
  for (int r = 1; r < op.size(); ++r) is_far_ |= op.host(r) != op.host(0);
  const auto ranks = static_cast<std::size_t>(op.size());
  // A short tensor needs short pieces, or links are idle between its sums and its results.
  const bool is_short = ranks > 2 && longest * ranks < kFarPieceBytes * 3 / 2;
  if (is_far_ && flow.relays == 0) piece_bytes_ = is_short ? kFlowBytes : kFarPieceBytes;
  pieces_ = std::max(pieces_, (longest + piece_bytes_ - 1) / piece_bytes_);
  slot_bytes_ = std::min(longest, piece_bytes_) / element_ * arithmetic_.accumulator_bytes();
  if (flow.adds) room_ = op.scratch(slot_bytes_ * ranks);
  if (is_far_)
    window_ = std::max(kNearPieces, kFarBytes / piece_bytes_ * op.connections() / (ranks - 1));
}

Task<> Pipeline::run() {
  const std::size_t summed = flow_.adds ? window_ : 0;
  const auto passed = [&](int depth) { return summed + window_ * static_cast<std::size_t>(depth); };
  const std::size_t ended = passed(flow_.relays + 1);
  for (std::size_t step = 0; ended_ < pieces_; ++step) {
    if (step < pieces_) begin(step);
    if (step == 0 && flow_.greets) co_await barrier(op_);
    for (Leg& leg : behind(step, 1))  // deputies
      if (!leg.route.terms.empty() && leg.route.sum_to != kNobody) co_await add(leg);
    for (Leg& leg : behind(step, summed))  // owners
      if (!leg.route.terms.empty() && leg.route.sum_to == kNobody) co_await add(leg);
    for (Leg& leg : behind(step, summed)) expect_result(leg);
    for (int depth = 1; depth <= flow_.relays; ++depth)
      for (Leg& leg : behind(step, passed(depth)))
        if (leg.route.depth == depth && !leg.route.result_to.empty()) co_await pass_on(leg);
    // Sockets move only in the engine's turns, and a rank alone never waits.
    const bool may_hold_up = is_far_ || op_.size() == 1;
    if (may_hold_up && pieces_ > kNearPieces && !behind(step, summed).empty()) co_await op_.pause();
    if (step < ended) continue;
    for (Leg& leg : under_way_.front()) co_await end(leg);
    under_way_.pop_front();
    ++ended_;
  }
}

/// The legs of the piece that began `lag` steps ago, if there is one.
std::span<Pipeline::Leg> Pipeline::behind(std::size_t step, std::size_t lag) {
  if (step < lag || step - lag >= pieces_) return {};
  return under_way_[step - lag - ended_];
}

void Pipeline::begin(std::size_t piece) {
  const std::size_t first = piece * piece_bytes_;
  auto& legs = under_way_.emplace_back();
  legs.reserve(routes_.size());
  for (const Route& route : routes_) {
    const std::size_t bytes = route.count * element_;
    if (piece > 0 && first >= bytes) continue;
    const std::uint64_t hop =
        2 * (piece * static_cast<std::size_t>(op_.size()) + static_cast<std::size_t>(route.number));
    legs.push_back({route, hop, first, std::min(piece_bytes_, bytes - first)});
    Leg& leg = legs.back();
    if (flow_.adds)
      begin_sum(leg);
    else if (route.result_from == kNobody)
      spread(leg, leg.input());
  }
}

void Pipeline::begin_sum(Leg& leg) {
  if (leg.route.terms.empty())
    leg.sends.push_back(
        op_.send(leg.route.sum_to, leg.hop, read_view(term_to_send(leg), 0, leg.bytes)));
  for (const auto& terms : leg.route.terms)
    for (const auto& [rank, is_sum] : terms)
      if (rank != op_.rank())
        leg.terms.push_back(op_.receive_to_read(
            rank, leg.hop, write_view(take_slot(leg), 0, bytes_of(leg, is_sum))));
}

/// In place and inside a host, one pass makes the copy of the output and the message.
const std::byte* Pipeline::term_to_send(Leg& leg) {
  if (leg.route.output != leg.route.input || is_far_ || flow_.call.may_spoil) return leg.input();
  std::byte* const room =
      element_ == sizeof(float) ? op_.room_to_send({&leg.route.sum_to, 1}, leg.bytes) : nullptr;
  if (room == nullptr) return writable(leg);  // which brings into the cache what is sent next
  const std::byte* const values[] = {leg.input()};
  sum_floats(leg, values, 1, leg.output(), room, room_for_backup(leg));
  return room;
}

void Pipeline::sum_floats(const Leg& leg, std::span<const std::byte* const> terms, int divisor,
                          std::byte* sum, std::byte* copy, std::byte* backup) const {
  const bool past_cache = is_backup_large() && !transport::prefers_fetching_ahead();
  compressors::kernels::sum_floats(
      terms, static_cast<float>(divisor), reinterpret_cast<float*>(sum), leg.bytes / sizeof(float),
      {reinterpret_cast<float*>(copy), reinterpret_cast<float*>(backup), past_cache});
}

Task<> Pipeline::add(Leg& leg) {
  const Route& route = leg.route;
  auto arriving = leg.terms.begin();
  for (const auto& terms : route.terms)
    for (const Route::Term& term : terms) {
      if (term.rank == op_.rank()) continue;
      Transfer& transfer = *arriving++;
      const std::size_t got = co_await transfer;
      check_length(term.rank, got, bytes_of(leg, term.is_sum));
    }
  const bool is_owner = route.sum_to == kNobody, is_output = is_owner && route.output != nullptr;
  std::byte* const sum = is_output ? leg.output() : take_slot(leg);
  // On this thread, whose cache has the terms: a piece takes less time than a trip to the pool.
  const std::byte* result = nullptr;
  auto adding = op_.compute(0, [&] { result = add_terms(leg, sum); });
  co_await adding;  // it has run already
  if (is_owner)
    spread(leg, result);
  else
    leg.sends.push_back(op_.send(route.sum_to, leg.hop, read_view(sum, 0, bytes_of(leg, true))));
  leg.terms.clear();  // their senders may go on
  free_slots(leg, is_output ? 0 : 1);
}

/// An owner writes results `to`, which may be where its values are; a deputy writes accumulators.
/// Returns from where they are best sent.
const std::byte* Pipeline::add_terms(Leg& leg, std::byte* to) {
  const Reduction& call = flow_.call;
  std::vector<const std::byte*> values;
  std::size_t received = 0;
  for (const auto& terms : leg.route.terms)
    for (const auto& [rank, is_sum] : terms) {
      const auto room = room_.subspan(slot_bytes_ * received, bytes_of(leg, is_sum));
      values.push_back(rank == op_.rank() ? leg.input() : leg.terms[received++].bytes(0, room));
    }
  const bool is_owner = leg.route.sum_to == kNobody;
  const bool is_output = is_owner && leg.route.output != nullptr;
  const bool in_one_row = std::all_of(leg.route.terms.begin() + 1, leg.route.terms.end(),
                                      [](const auto& terms) { return terms.size() == 1; });
  if (call.dtype == DType::Float32 && (call.op == ReduceOp::Sum || call.op == ReduceOp::Average) &&
      call.pre_scale == 1 && call.post_scale == 1 && in_one_row) {  // as gradients are
    const int divisor = is_owner && call.op == ReduceOp::Average ? op_.size() : 1;
    std::byte* const copy = is_owner ? op_.room_to_send(leg.route.result_to, leg.bytes) : nullptr;
    sum_floats(leg, values, divisor, to, copy, is_output ? room_for_backup(leg) : nullptr);
    return copy != nullptr ? copy : to;
  }
  if (is_output) writable(leg);
  alignas(64) std::array<std::byte, kAccumulatorBytes> all, host;
  const std::size_t wide = arithmetic_.accumulator_bytes(), count = leg.bytes / element_;
  for (std::size_t done = 0, n = 0; done < count; done += n) {
    n = std::min(all.size() / wide, count - done);
    auto next = values.begin();
    for (const auto& terms : leg.route.terms) {
      const bool is_first = next == values.begin();
      if (terms.front().is_sum) {
        const std::byte* const sum = *next++ + done * wide;
        is_first ? void(std::memcpy(all.data(), sum, n * wide))
                 : arithmetic_.merge(all.data(), sum, n, false);
      } else if (terms.size() == 1 && !is_first) {
        arithmetic_.combine(all.data(), *next++ + done * element_, n, call.pre_scale);
      } else {
        std::byte* const sum = is_first ? all.data() : host.data();
        arithmetic_.load(sum, *next++ + done * element_, n, call.pre_scale);
        for (std::size_t i = 1; i < terms.size(); ++i)
          arithmetic_.combine(sum, *next++ + done * element_, n, call.pre_scale);
        if (!is_first) arithmetic_.merge(all.data(), sum, n, false);
      }
    }
    if (is_owner)
      arithmetic_.store(all.data(), to + done * element_, n, op_.size(), call.post_scale);
    else
      std::memcpy(to + done * wide, all.data(), n * wide);
  }
  return to;
}

/// In place, a result comes after what lies there has been added to it.
void Pipeline::expect_result(Leg& leg) {
  const Route& route = leg.route;
  if (route.result_from == kNobody) {
    if (!flow_.adds && route.output != nullptr && route.output != route.input && leg.bytes > 0)
      transport::copy_cold(leg.input(), writable(leg), leg.bytes);
    return;
  }
  leg.result.emplace(
      op_.receive(leg.route.result_from, leg.hop + 1, write_view(writable(leg), 0, leg.bytes)));
}

void Pipeline::spread(Leg& leg, const std::byte* result) {
  for (const int to : leg.route.result_to)
    leg.sends.push_back(op_.send(to, leg.hop + 1, read_view(result, 0, leg.bytes)));
}

Task<> Pipeline::pass_on(Leg& leg) {
  Transfer& arriving = *leg.result;
  const std::size_t got = co_await arriving;
  check_length(leg.route.result_from, got, leg.bytes);
  leg.result.reset();
  spread(leg, leg.output());
}

Task<> Pipeline::end(Leg& leg) {
  if (leg.result) co_await pass_on(leg);
  for (Transfer& transfer : leg.sends) co_await transfer;
  free_slots(leg, 0);
}

/// From there the output comes back if the call fails, so fill it at once. Null if there is no need.
std::byte* Pipeline::room_for_backup(Leg& leg) {
  constexpr std::size_t kLine = 64;
  if (flow_.call.may_spoil || leg.bytes == 0 || std::exchange(leg.has_backup, true)) return nullptr;
  if (flow_.call.backup != nullptr) {
    before_ = flow_.call.backup + (leg.output() - static_cast<std::byte*>(flow_.call.output));
  } else if (before_ == nullptr) {
    std::size_t bytes = 0;
    for (const Route& route : routes_)
      if (route.output != nullptr) bytes += (route.count * element_ + kLine - 1) / kLine * kLine;
    before_ = op_.scratch(bytes).data();
  }
  op_.restore_on_failure(leg.output(), {before_, leg.bytes});
  return std::exchange(before_, before_ + (leg.bytes + kLine - 1) / kLine * kLine);
}

/// The output, once there is a copy of it. That is made while other pieces travel.
std::byte* Pipeline::writable(Leg& leg) {
  std::byte* const backup = room_for_backup(leg);
  if (backup != nullptr && is_backup_large())
    copy_to_backup(leg.output(), backup, leg.bytes);
  else if (backup != nullptr)
    transport::copy_cold(leg.output(), backup, leg.bytes);
  return leg.output();
}

std::byte* Pipeline::take_slot(Leg& leg) {
  if (free_slots_.empty()) free_slots_.push_back(op_.scratch(slot_bytes_).data());
  leg.slots.push_back(free_slots_.back());
  free_slots_.pop_back();
  return leg.slots.back();
}

/// But for the last `keep`.
void Pipeline::free_slots(Leg& leg, std::size_t keep) {
  const auto kept = leg.slots.end() - static_cast<std::ptrdiff_t>(keep);
  free_slots_.insert(free_slots_.end(), leg.slots.begin(), kept);
  leg.slots.erase(leg.slots.begin(), kept);
}

void Pipeline::check_length(int sender, std::size_t got, std::size_t wanted) const {
  if (got == wanted) return;
  throw Error(Status(Code::Protocol,
                     "rank " + std::to_string(op_.world(sender)) + " has sent " +
                         std::to_string(got) + " bytes in place of " + std::to_string(wanted),
                     {}, op_.world(sender)));
}

}  // namespace

Task<> run_flow(Operation& op, Flow flow, std::vector<Route> routes) {
  // Each rank begins with the owners behind it, so that none is everybody's first.
  const auto behind =
      std::ranges::find_if(routes, [&](const Route& route) { return route.number > op.rank(); });
  std::rotate(routes.begin(), behind, routes.end());
  Pipeline pipeline(op, flow, std::move(routes));
  co_await pipeline.run();
}

void copy_to_backup(const std::byte* from, std::byte* to, std::size_t bytes) noexcept {
  if (transport::prefers_fetching_ahead())
    transport::copy_cold(from, to, bytes);
  else
    compressors::kernels::copy_past_cache(from, to, bytes);
}

Hosts hosts_of(const Operation& op) {
  std::vector<int> ids;
  for (int r = 0; r < op.size(); ++r) ids.push_back(op.host(r));
  return {ids, op.rank()};
}

const std::byte* apart_from(Operation& op, const void* input, std::size_t input_bytes,
                            const void* output, std::size_t output_bytes) {
  const auto *in = static_cast<const std::byte*>(input),
             *out = static_cast<const std::byte*>(output);
  const std::less<> before;
  if (input_bytes == 0 || output_bytes == 0 || !before(in, out + output_bytes) ||
      !before(out, in + input_bytes))
    return in;
  return static_cast<std::byte*>(std::memcpy(op.scratch(input_bytes).data(), in, input_bytes));
}

}  // namespace tersum::runtime
