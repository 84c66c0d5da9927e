// The methods are those of compressors/rounds, whose files state them. What is as large as a gradient is
// computed on the device; scales and thin factors on the host.
#include "cuda/twins/rounds.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <functional>
#include <limits>

#include "compressors/rounds/low_rank.hpp"
#include "compressors/rounds/thc.hpp"
#include "compressors/wire/partition.hpp"
#include "compressors/wire/wire_ids.hpp"
#include "cuda/twins/demo.hpp"
#include "cuda/twins/feedback.hpp"
#include "cuda/twins/passes.cuh"
#include "cuda/twins/room.hpp"
#include "cuda/twins/round_passes.hpp"

namespace tersum::gpu::twins {
namespace {

using compressors::element_count;
using compressors::StepBuffers;
using Part = DeviceContribution;
using Shape = std::span<const std::size_t>;

/// A round in which nothing travels: after it the host can read what it has fetched.
constexpr Messages kWait{};
constexpr float kNoNumber = std::numeric_limits<float>::quiet_NaN();

/// Of an array on the device; known after the next round.
class Measure {
 public:
  static std::size_t bytes(std::size_t count) {
    return aligned(groups_of(count, kMeasured) * sizeof(Moments));
  }

  Measure(Part& part, std::span<const float> x)
      : runs_(part, groups_of(x.size(), kMeasured)), count_(static_cast<double>(x.size())) {
    measure(part.stream, x.data(), x.size(), runs_.device);
    runs_.fetch();
  }
  /// Infinity if there is a NaN, too.
  float largest() const {
    std::uint32_t bits = 0;
    for (const Moments& run : runs_.host) bits = std::max(bits, run.largest);
    return std::bit_cast<float>(std::min(bits, 0x7f800000u));
  }
  double squared_norm() const { return sum(&Moments::squares); }
  double deviation() const {
    if (count_ == 0) return 0;
    const double mean = sum(&Moments::sum) / count_;
    return std::sqrt(std::max(0.0, squared_norm() / count_ - mean * mean));
  }

 private:
  double sum(float Moments::*what) const {
    double all = 0;
    for (const Moments& run : runs_.host) all += run.*what;
    return all;
  }

  Mirror<Moments> runs_;
  double count_;
};

[[noreturn]] void refuse(const std::string& method, const std::string& what) {
  throw Error(Code::Protocol, method + " payload: " + what);
}

SliceContext from_element(SliceContext context, std::size_t first) {
  context.offset = first;
  return context;
}

/// Takes the room of the elements on the host.
Rounds sum_as_it_is(Part& part) {
  const std::span values(take<float>(part.host_room, part.input.size()), part.input.size());
  copy(part.stream, values.data(), part.input.data(), values.size_bytes());
  co_yield Reduce(values);
  copy(part.stream, part.sum.data(), values.data(), values.size_bytes());
}

/// As compressors::reduce_by_owners(), for messages of `head` bytes and some bits an element.
struct Owners {
  std::string method;
  std::size_t count;
  int ranks;
  std::size_t head;
  unsigned bits_there, bits_back;
  std::function<void(std::size_t first, std::size_t count, std::uint8_t* message)> encode = {};
  std::function<void()> encoded = [] {};
  std::function<void(const Inbox&, std::uint8_t* result, std::uint32_t* fault)> add = {};
  std::function<void(std::size_t first, std::size_t count, const std::uint8_t* result,
                     std::uint32_t* fault)>
      decode = {};

  std::size_t first(int rank) const {
    return std::min(count, compressors::Partition{groups_of(count, 8), ranks}.offset(rank) * 8);
  }
  std::size_t size(int rank) const { return first(rank + 1) - first(rank); }
  std::size_t bytes(int owner, unsigned bits) const {
    return head + groups_of(size(owner) * bits, 8);
  }
  /// Where the message of a rank is among those of all. No share is longer than the first.
  std::size_t place(int rank, unsigned bits) const {
    return static_cast<std::size_t>(rank) * aligned(bytes(0, bits));
  }
  /// On either side.
  std::size_t room() const {
    return 2 * place(ranks, bits_there) + place(ranks, bits_back) + aligned(1);
  }

  Rounds run(Part& part) const {
    const int me = part.rank;
    const Mirror<std::uint8_t> outbox(part, place(ranks, bits_there)),
        inbox(part, outbox.host.size());
    const Mirror<std::uint8_t> results(part, place(ranks, bits_back));
    const Mirror<std::uint32_t> fault(part, 1);
    const auto message = [&](const Mirror<std::uint8_t>& box, int rank, int owner) {
      const unsigned bits = &box == &results ? bits_back : bits_there;
      return std::as_writable_bytes(box.host.subspan(place(rank, bits), bytes(owner, bits)));
    };
    std::vector<Messages::Out> out;
    std::vector<Messages::In> in;
    fault.host[0] = 0;
    fault.send();

    for (int r = 0; r < ranks; ++r) {
      encode(first(r), size(r), outbox.device + place(r, bits_there));
      if (r == me) continue;
      out.push_back({r, message(outbox, r, r)});
      in.push_back({r, message(inbox, r, me)});
    }
    outbox.fetch();
    encoded();
    co_yield Messages{out, in};

    for (const Messages::In& one : in) check(one, bytes(me, bits_there));
    std::ranges::copy(message(outbox, me, me), message(inbox, me, me).begin());
    inbox.send();
    const auto result = message(results, me, me);
    add({inbox.device, place(1, bits_there), ranks, size(me)}, results.device, fault.device);
    copy(part.stream, result.data(), results.device, result.size());
    fault.fetch();
    co_yield kWait;
    if (fault.host[0] != 0) refuse(method, "a code that stands for nothing");
    for (Messages::Out& one : out) one.bytes = result;
    for (Messages::In& one : in) one.bytes = message(results, one.from, one.from);
    co_yield Messages{out, in};

    for (const Messages::In& one : in) check(one, bytes(one.from, bits_back));
    results.send();
    for (int r = 0; r < ranks; ++r)
      decode(first(r), size(r), results.device + place(r, bits_back), fault.device);
    fault.fetch();
    co_yield kWait;
    if (fault.host[0] != 0) refuse(method, "a result that the ranks cannot have made");
  }

  void check(const Messages::In& in, std::size_t expected) const {
    if (in.bytes.size() != expected)
      refuse(method, "a message of rank " + std::to_string(in.from) + " has " +
                         std::to_string(in.bytes.size()) + " bytes, expected " +
                         std::to_string(expected));
  }
};

/// Owners who add what codes stand for; `sums` become `factor` times that.
Owners adding(const char* method, const CodeTable& table, std::size_t count, int ranks,
              tersum::Stream stream = {}, float* sums = nullptr, float factor = 1) {
  const auto bits = static_cast<unsigned>(
      std::bit_width(static_cast<unsigned>(ranks * (table.most - table.least))));
  Owners owners{method, count, ranks, 0, table.bits, bits};
  owners.add = [=](const Inbox& inbox, std::uint8_t* result, std::uint32_t* fault) {
    add_codes(stream, inbox, table, bits, result, fault);
  };
  owners.decode = [=](std::size_t first, std::size_t size, const std::uint8_t* result,
                      std::uint32_t* fault) {
    read_sums(stream, result, table, ranks, bits, factor, sums + first, size, fault);
  };
  return owners;
}

RoomSize on_both_sides(std::size_t bytes) {
  return {bytes, bytes};
}

class TernGrad final : public RoundsTwin {
 public:
  explicit TernGrad(double clip) : clip_(clip) {}

  RoomSize room(Shape shape, int ranks) const override {
    const std::size_t count = element_count(shape);
    return on_both_sides(Measure::bytes(count) + adding("", kCodes, count, ranks).room());
  }

  Rounds exchange(Part part) const override {
    const Measure input(part, part.input);
    co_yield kWait;
    float limit = input.largest();
    if (clip_ > 0 && std::isfinite(limit))
      limit = std::min(limit, static_cast<float>(clip_ * input.deviation()));
    float scale = limit;
    co_yield Reduce(std::span(&scale, 1), ReduceOp::Max);
    if (!(scale >= limit)) refuse("terngrad", "the maximum of all ranks is below that of one");
    if (!std::isfinite(scale))
      co_return fill(part.stream, part.sum.data(), part.sum.size(), kNoNumber);
    Owners owners = adding("terngrad", kCodes, part.sum.size(), part.ranks, part.stream,
                           part.sum.data(), scale);
    owners.encode = [&](std::size_t first, std::size_t count, std::uint8_t* codes) {
      ternarise(part.stream, part.input.data() + first, count, from_element(part.context, first),
                limit, scale, codes);
    };
    for (Rounds rounds = owners.run(part); rounds.next();) co_yield rounds.round();
  }

 private:
  static constexpr CodeTable kCodes{2, {0, 1, CodeTable::kNothing, -1}, -1, 1};
  double clip_;
};

class Thc final : public RoundsTwin {
 public:
  RoomSize room(Shape shape, int ranks) const override {
    const std::size_t all = compressors::thc::padded(element_count(shape));
    const std::size_t both = Measure::bytes(all) + adding("", kPoints, all, ranks).room();
    return {both + aligned(all * sizeof(float)), both};
  }

  Rounds exchange(Part part) const override {
    const std::size_t count = part.input.size(), all = compressors::thc::padded(count);
    const Measure input(part, part.input);
    co_yield kWait;
    auto own = static_cast<float>(std::sqrt(input.squared_norm()));
    if (!std::isfinite(own)) own = HUGE_VALF;
    float norm = own;
    co_yield Reduce(std::span(&norm, 1), ReduceOp::Max);
    if (!(norm >= own)) refuse("thc", "the maximum of all ranks is below that of one");
    if (!std::isfinite(norm) || norm == 0)
      co_return fill(part.stream, part.sum.data(), count, norm == 0 ? 0 : kNoNumber);
    const double limit = compressors::thc::kLimit * norm / std::sqrt(static_cast<double>(all));
    const SliceContext context = from_element(part.context, 0);
    float* const values = take<float>(part.device_room, all);
    turn(part.stream, part.input.data(), count, context, values, all);
    Owners owners = adding("thc", kPoints, all, part.ranks, part.stream, values);
    owners.encode = [&](std::size_t first, std::size_t size, std::uint8_t* codes) {
      round_to_points(part.stream, values + first, size, from_element(context, first), kPoints,
                      limit, codes);
    };
    owners.encoded = [&] {
      if (!part.rest.empty())
        turn_back(part.stream, values, all, context, limit, kPoints.most, 1, part.rest.data(),
                  count, true);
    };
    for (Rounds rounds = owners.run(part); rounds.next();) co_yield rounds.round();
    turn_back(part.stream, values, all, context, limit, kPoints.most, part.ranks, part.sum.data(),
              count, false);
  }

 private:
  static_assert(kTurned == compressors::thc::kRotated);
  static constexpr CodeTable kPoints{4, compressors::thc::kPoints, 0, compressors::thc::kSteps};
};

class SignSgd final : public RoundsTwin {
 public:
  explicit SignSgd(double momentum) : momentum_(static_cast<float>(momentum)) {}

  std::size_t arrays() const override { return momentum_ > 0 ? 1 : 0; }
  RoomSize room(Shape shape, int ranks) const override {
    return on_both_sides(Measure::bytes(element_count(shape)) +
                         voting(element_count(shape), ranks).room());
  }

  Rounds exchange(Part part) const override {
    std::span<const float> voice = part.input;
    float* const average = part.arrays.residual_next;  // the first array
    if (momentum_ > 0) {
      combine(part.stream, momentum_, part.arrays.residual, 1 - momentum_, voice.data(), average,
              voice.size());
      voice = {average, voice.size()};
    }
    const Measure input(part, voice);
    co_yield kWait;
    const Ballot ballot = input.largest() == 0             ? kAbstains
                          : std::isfinite(input.largest()) ? kVotes
                                                           : kUnusable;
    Owners owners = voting(voice.size(), part.ranks);
    owners.encode = [&](std::size_t first, std::size_t count, std::uint8_t* message) {
      vote(part.stream, voice.data() + first, count, ballot, message);
    };
    owners.add = std::bind_front(count_votes, part.stream, part.context.step);
    owners.decode = [&](std::size_t first, std::size_t count, const std::uint8_t* result,
                        std::uint32_t* fault) {
      read_votes(part.stream, result, part.ranks, part.sum.data() + first, count, fault);
    };
    for (Rounds rounds = owners.run(part); rounds.next();) co_yield rounds.round();
    if (momentum_ > 0 && ballot == kUnusable) zero_nonfinite(part.stream, average, voice.size());
  }

 private:
  static Owners voting(std::size_t count, int ranks) { return {"signsgd", count, ranks, 1, 1, 1}; }
  float momentum_;
};

template <class Integer>
class IntSgd final : public RoundsTwin {
 public:
  std::unique_ptr<CompressorState> make_host_state(Shape) const override {
    return std::make_unique<StepBuffers>(1, 1, nullptr);
  }
  RoomSize room(Shape shape, int) const override {
    const std::size_t count = element_count(shape), measures = 2 * Measure::bytes(count);
    return {measures + aligned((count + 1) * sizeof(Integer)),
            measures + aligned((count + 1) * sizeof(float))};
  }

  Rounds exchange(Part part) const override {
    auto& state = dynamic_cast<StepBuffers&>(*part.state);
    const double size = *state.current(0, 0), ranks = part.ranks;
    for (Rounds rounds = size > 0 ? sum_integers(part, size) : sum_as_it_is(part); rounds.next();)
      co_yield rounds.round();
    const Measure sum(part, part.sum);
    co_yield kWait;
    const double latest = sum.squared_norm() / (ranks * ranks);
    if (!std::isfinite(latest)) co_return;
    *state.next(0, 0) = static_cast<float>(size > 0 ? 0.9 * size + 0.1 * latest : latest);
    state.mark_written(0, 1);
  }

 private:
  static Rounds sum_integers(Part& part, double size) {
    const std::size_t count = part.input.size();
    const double scale = std::sqrt(static_cast<double>(count) / (2.0 * part.ranks * size));
    const double most = std::numeric_limits<Integer>::max() / part.ranks;
    if (most < 1)
      throw Error(Code::Unsupported, "intsgd: sums of " + std::to_string(part.ranks) +
                                         " ranks do not fit 8 bits; take bits=32");
    const Measure input(part, part.input);
    co_yield kWait;
    const Mirror<Integer> numbers(part, count + 1);
    const bool finite = std::isfinite(input.largest());
    if (finite) {
      to_integers(part.stream, part.input.data(), count, from_element(part.context, 0), scale, most,
                  numbers.device);
      copy(part.stream, numbers.host.data(), numbers.device, count * sizeof(Integer));
    } else {
      std::ranges::fill(numbers.host, Integer{0});
    }
    numbers.host[count] = !finite;
    co_yield Reduce(numbers.host);
    numbers.send();
    from_integers(part.stream, numbers.device, count, scale, part.sum.data());
  }
};

/// With `alternates` it is acpsgd.
class PowerSgd final : public RoundsTwin {
 public:
  PowerSgd(std::size_t rank, bool alternates) : rank_(rank), alternates_(alternates) {}

  std::unique_ptr<CompressorState> make_host_state(Shape shape) const override {
    const compressors::MatrixShape matrix(shape, rank_);
    return matrix.rank == 0 ? nullptr : std::make_unique<StepBuffers>(1, matrix.factors(), nullptr);
  }
  RoomSize room(Shape shape, int) const override {
    const compressors::MatrixShape matrix(shape, rank_);
    if (matrix.rank == 0) return {0, aligned(element_count(shape) * sizeof(float))};
    return on_both_sides(aligned(rank_ * matrix.rows * sizeof(float)) +
                         aligned(rank_ * matrix.columns * sizeof(float)));
  }

  Rounds exchange(Part part) const override {
    const compressors::MatrixShape shape(part.shape, rank_);
    if (shape.rank == 0) {
      for (Rounds rounds = sum_as_it_is(part); rounds.next();) co_yield rounds.round();
      co_return fill(part.stream, part.rest.data(), part.rest.size(), 0);
    }
    auto& state = dynamic_cast<StepBuffers&>(*part.state);
    const Mirror<float> left(part, rank_ * shape.rows), right(part, rank_ * shape.columns);
    const Factors factors{shape.rows, shape.columns, rank_, left.device, right.device};
    const bool sends_left = !alternates_ || part.context.step % 2 == 0;
    std::copy_n(state.current(0, 0), left.host.size(), left.host.data());
    std::copy_n(state.current(0, left.host.size()), right.host.size(), right.host.data());
    if (sends_left) {
      compressors::fill_empty_columns(right.host.data(), shape.columns, rank_, part.context);
      if (alternates_) compressors::orthonormalise(right.host.data(), shape.columns, rank_);
      right.send();
      multiply_right(part.stream, part.input.data(), factors);
      left.fetch();
      co_yield Reduce(left.host);
    } else {
      compressors::fill_empty_columns(left.host.data(), shape.rows, rank_, part.context);
    }
    const bool sends_right = !alternates_ || !sends_left;
    if (sends_right) compressors::orthonormalise(left.host.data(), shape.rows, rank_);
    left.send();
    if (sends_right) {
      multiply_left(part.stream, part.input.data(), factors);
      right.fetch();
      co_yield Reduce(right.host);
      right.send();
    }
    multiply_factors(part.stream, factors, part.sum.data(), part.rest.data(), part.ranks);
    std::ranges::copy(left.host, state.next(0, 0));
    std::ranges::copy(right.host, state.next(0, left.host.size()));
    state.mark_written(0, shape.factors());
  }

 private:
  std::size_t rank_;
  bool alternates_;
};

class WithFeedback final : public RoundsTwin {
 public:
  WithFeedback(std::unique_ptr<RoundsTwin> base, const Feedback& feedback)
      : base_(std::move(base)), feedback_(feedback) {}

  std::size_t arrays() const override { return feedback_.arrays; }
  std::unique_ptr<CompressorState> make_host_state(Shape shape) const override {
    return base_->make_host_state(shape);
  }
  bool has_small_residual() const override { return feedback_.kind == Feedback::kSmall; }
  RoomSize room(Shape shape, int ranks) const override {
    const RoomSize own = base_->room(shape, ranks);
    return {own.device + feedback_.room_bytes(element_count(shape)), own.host};
  }

  Rounds exchange(Part part) const override {
    const std::size_t count = part.input.size();
    std::byte* const room = take<std::byte>(part.device_room, feedback_.room_bytes(count));
    const Carry carry{part.stream, part.input.data(), count, part.context,
                      feedback_,   part.arrays,       room};
    part.input = part.rest = {to_send(carry), count};
    for (Rounds rounds = base_->exchange(part); rounds.next();) co_yield rounds.round();
    carry_rest(carry);
  }

 private:
  std::unique_ptr<RoundsTwin> base_;
  Feedback feedback_;
};

std::unique_ptr<RoundsTwin> make_method(const Recipe& recipe) {
  namespace id = compressors::wire_id;
  switch (const std::uint16_t method = recipe.method->traits().wire_id) {
    case id::kPowerSgd:
    case id::kAcpSgd:
      return std::make_unique<PowerSgd>(recipe.rank, method == id::kAcpSgd);
    case id::kTernGrad:
      return std::make_unique<TernGrad>(recipe.clip);
    case id::kSignSgd:
      return std::make_unique<SignSgd>(recipe.vote_momentum);
    case id::kThc:
      return std::make_unique<Thc>();
    case id::kDemo:
      return make_demo(recipe);
    case id::kIntSgd:
      if (recipe.bits == 8) return std::make_unique<IntSgd<std::int8_t>>();
      return std::make_unique<IntSgd<std::int32_t>>();
    default:
      return make_sparse_rounds(recipe);
  }
}

}  // namespace

std::unique_ptr<RoundsTwin> RoundsTwin::make(const Compressor& compressor) {
  const auto recipe = recipe_for_gpu(compressor);
  auto twin = recipe ? make_method(*recipe) : nullptr;
  if (!twin || recipe->residual == Recipe::Residual::None) return twin;
  return std::make_unique<WithFeedback>(std::move(twin), Feedback::of(*recipe));
}

}  // namespace tersum::gpu::twins
