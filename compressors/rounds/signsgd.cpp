// signsgd: each element's sign, by majority of the ranks.
//
// Operator   Each rank votes with the sign of its gradient g; with momentum b > 0 (Signum) with that
//            of m = b m + (1 - b) g. The result is 1 or -1, whatever the magnitudes are; a tie gives
//            (-1)^(element + step), so that ties cancel out.
//            A rank whose elements are all 0 does not vote; if none does, the result is 0.
// Source     Bernstein et al., "signSGD: compressed optimisation for non-convex problems", ICML 2018
//            (arXiv 1802.04434); "signSGD with majority vote is communication efficient and fault
//            tolerant", ICLR 2019 (arXiv 1810.05291).
// Rounds     1. to the owners of shares     2. from them to all
//            Both: byte 0: 0, 1 if nobody votes, 2 if a gradient has an infinity or a NaN;
//                  byte 1: a bit for each element, 1 = negative, first one in the lowest bit
// Bias       neither: the magnitude is lost. Choose the learning rate accordingly
#include <algorithm>
#include <limits>

#include "compressors/kernels/convert.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/methods.hpp"
#include "compressors/recipe.hpp"
#include "compressors/rounds/method.hpp"
#include "compressors/rounds/owners.hpp"
#include "compressors/text.hpp"

namespace tersum::compressors {
namespace {

enum class Ballot : std::uint8_t { Votes = 0, Abstains = 1, Unusable = 2 };

class Votes final : public ShareCodec {
 public:
  Votes(std::span<const float> input, int ranks, std::uint64_t step, std::span<float> sum,
        const CompressorTraits& traits)
      : input_(input), ranks_(ranks), step_(step), sum_(sum), traits_(traits) {
    if (!all_finite(DType::Float32, input.data(), input.size()))
      own_ = Ballot::Unusable;
    else if (std::ranges::all_of(input, [](float x) { return x == 0; }))
      own_ = Ballot::Abstains;
  }

  std::size_t bytes_there(std::size_t count) const override { return 1 + (count + 7) / 8; }
  std::size_t bytes_back(std::size_t count) const override { return bytes_there(count); }

  void encode(std::size_t first, std::size_t count, std::byte* out) override {
    out[0] = static_cast<std::byte>(own_);
    kernels::pack_signs(input_.data() + first, out + 1, count);
  }

  void add(std::size_t count, std::span<const std::byte> message) override {
    const Ballot ballot = ballot_of(message);
    negative_.resize(count);
    if (ballot == Ballot::Unusable) result_ = ballot;
    if (ballot != Ballot::Votes) return;
    if (result_ == Ballot::Abstains) result_ = ballot;
    ++voters_;
    for (std::size_t i = 0; i < count; ++i)
      negative_[i] += std::to_integer<int>(message[1 + i / 8]) >> (i % 8) & 1;
  }

  void encode_result(std::size_t count, std::byte* out) override {
    std::fill_n(out, bytes_back(count), std::byte{0});
    out[0] = static_cast<std::byte>(result_);
    for (std::size_t i = 0; i < count && result_ == Ballot::Votes; ++i)
      if (2 * negative_[i] + static_cast<int>((i + step_) % 2) > voters_)
        out[1 + i / 8] |= static_cast<std::byte>(1u << (i % 8));
  }

  void decode_result(std::size_t first, std::size_t count,
                     std::span<const std::byte> message) override {
    const Ballot ballot = ballot_of(message);
    const float magnitude = ballot == Ballot::Votes      ? static_cast<float>(ranks_)
                            : ballot == Ballot::Abstains ? 0.0f
                                                         : std::numeric_limits<float>::quiet_NaN();
    kernels::unpack_signs(message.data() + 1, magnitude, sum_.data() + first, count);
  }

 private:
  Ballot ballot_of(std::span<const std::byte> message) const {
    if (message[0] > static_cast<std::byte>(Ballot::Unusable))
      refuse_payload(traits_, "its first byte is neither 0, 1 nor 2");
    return static_cast<Ballot>(message[0]);
  }

  const std::span<const float> input_;
  const int ranks_;
  const std::uint64_t step_;
  const std::span<float> sum_;
  const CompressorTraits& traits_;
  Ballot own_ = Ballot::Votes, result_ = Ballot::Abstains;
  int voters_ = 0;
  std::vector<int> negative_;
};

class SignSgd final : public RoundsMethod, public HasRecipe {
 public:
  explicit SignSgd(double momentum)
      : RoundsMethod({.name = "signsgd",
                      .wire_id = wire_id::kSignSgd,
                      .bias = Bias::Neither,
                      .feeds_back = false,
                      .keeps_gradients = momentum > 0,
                      .counts_ranks = true,
                      .defines_update = true},
                     "signsgd:momentum=" + number_text(momentum)),
        momentum_(static_cast<float>(momentum)) {}

  std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const override {
    if (momentum_ == 0) return nullptr;
    return std::make_unique<StepBuffers>(1, element_count(shape), nullptr);
  }

  Rounds exchange(Contribution part) const override {
    const std::size_t count = part.input.size();
    std::span<const float> voice = part.input;
    if (momentum_ > 0) {
      StepBuffers& state = buffers(part, count);
      const std::span<float> velocity(state.next(0, 0), count);
      kernels::multiply(state.current(0, 0), momentum_, velocity.data(), count);
      kernels::add_scaled(velocity.data(), 1 - momentum_, part.input.data(), count);
      voice = velocity;
    }
    Votes votes(voice, part.ranks, part.context.step, part.sum, traits());
    for (Rounds rounds = reduce_by_owners(part, count, votes, traits()); rounds.next();)
      co_yield rounds.round();
    if (momentum_ == 0) co_return;
    StepBuffers& state = buffers(part, count);
    kernels::zero_nonfinite(state.next(0, 0), count);
    state.mark_written(0, count);
  }

  void describe(Recipe& recipe) const override { recipe.vote_momentum = momentum_; }

 private:
  float momentum_;
};

}  // namespace

std::shared_ptr<const Compressor> make_signsgd(SpecParameters& parameters) {
  return std::make_shared<SignSgd>(parameters.get_double("momentum", 0, 0, 0.9999));
}

}  // namespace tersum::compressors
