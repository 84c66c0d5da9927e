// A slice that one rank has started finishes, whatever holds the credit of the others.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "src/exchange_support.hpp"
#include "tersum/rounds.hpp"

namespace tersum::test {
namespace {

/// A method from outside that passes its sum down the ranks, and then from rank 0 to all. In its
/// first round only the last two ranks talk.
class Chain final : public RoundsCompressor {
 public:
  static constexpr std::uint16_t kWireId = 0x8125;

  Chain() {
    traits_.name = "chain";
    traits_.wire_id = kWireId;
    traits_.aggregation = Aggregation::Rounds;
    traits_.block_count = 0;
  }
  const CompressorTraits& traits() const noexcept override { return traits_; }
  std::string spec() const override { return "chain"; }

  Rounds exchange(Contribution part) const override {
    std::ranges::copy(part.input, part.sum.begin());
    const auto sum = std::as_writable_bytes(part.sum);
    for (int from = part.ranks - 1; from > 0; --from) {
      Mail mail;
      if (part.rank == from) mail.send(from - 1, sum);
      if (part.rank == from - 1) mail.receive(from, sum.size());
      co_yield mail.round();
      for (std::size_t i = 0; i < part.sum.size() && part.rank == from - 1; ++i)
        part.sum[i] += static_cast<float>(float_at(DType::Float32, mail.from(from).data(), i));
    }
    Mail mail;
    for (int to = 1; to < part.ranks && part.rank == 0; ++to) mail.send(to, sum);
    if (part.rank > 0) mail.receive(0, sum.size());
    co_yield mail.round();
    if (part.rank > 0) std::ranges::copy(mail.from(0), sum.begin());
    part.take_off_share();
  }

 private:
  CompressorTraits traits_;
};

constexpr std::size_t kProbe = 0, kBlocker = 1;

ExchangeOptions credit_for_one_slice(const std::string& spec) {
  ExchangeOptions options = compressing(spec);
  options.bucket_bytes = options.credit_bytes = 1;
  options.slice_bytes = 1 << 20;
  return options;
}

/// Each rank in turn is ahead: it starts the probe, while the others' credit is held by a slice that
/// it submits only when the probe has arrived. Ranks of unequal speed come to that state by chance.
void expect_progress(World& world, const ExchangeOptions& options, std::optional<int> owner = {},
                     std::size_t count = 600) {
  Model model{gradient("probe", count), gradient("blocker", 600)};
  model[kProbe].owner = owner;
  model[kBlocker].shape = {20, 30};
  if (count == 600) model[kProbe].shape = {20, 30};
  const int ranks = static_cast<int>(world.size());
  each_rank(ranks, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, options);
    for (int ahead = 0; ahead < ranks; ++ahead) {
      Tensors tensors = gradients_of(model, rank, 0);
      if (rank != ahead) exchange.submit(kBlocker, tensors[kBlocker].data());
      const auto ended = succeeds(exchange.submit(kProbe, tensors[kProbe].data()));
      if (!ended) exchange.rollback();
      ASSERT_TRUE(ended) << *options.compressor << ", rank " << ahead << " of " << ranks;
      if (rank == ahead) exchange.submit(kBlocker, tensors[kBlocker].data());
      exchange.commit();
    }
  });
}

TEST(ExchangeProgress, EveryMethodEndsWhicheverRankIsAhead) {
  for (const int ranks : {3, 4, 5}) {
    World world = make_world(ranks);
    for (const CompressorEntry& entry : compressor_entries())
      expect_progress(world, credit_for_one_slice(entry.name));
    expect_progress(world, credit_for_one_slice("gtopk+ef"));
  }
}

TEST(ExchangeProgress, APlugInsFirstRoundMaySkipRanks) {
  static const bool is_registered =
      (register_compressor({"chain", Chain::kWireId, "passes the sum down the ranks",
                            [](SpecParameters&) { return std::make_shared<const Chain>(); }}),
       true);
  ASSERT_TRUE(is_registered);
  for (const int ranks : {2, 3, 4, 5}) {
    World world = make_world(ranks);
    expect_progress(world, credit_for_one_slice("chain"));
    expect_progress(world, credit_for_one_slice("chain+ef"), ranks - 1);
  }
}

TEST(ExchangeProgress, HostsOwnersAndEmptySlicesEnd) {
  for (const std::string hosts : {"abc", "aabb", "aaabb", "aabcc"}) {
    World world = make_hosts(hosts);
    for (const std::string spec : {"none", "fp16", "lean", "qint+ef", "topk+ef", "gtopk+ef"}) {
      SCOPED_TRACE(hosts);
      ExchangeOptions options = credit_for_one_slice(spec);
      options.residuals_by_host = options.relay_sums = true;
      for (const std::size_t count : {0UL, 1UL, spec == "none" ? 40'000UL : 600UL}) {
        expect_progress(world, options, {}, count);
        expect_progress(world, options, 1, count);
      }
    }
    ExchangeOptions over_senders = credit_for_one_slice("topk");
    over_senders.over_senders = true;
    expect_progress(world, over_senders);
  }
}

TEST(ExchangeProgress, ASliceOfSkippedGradientsEnds) {
  for (const std::string spec : {"none", "lean", "gtopk+ef"}) {
    World world = make_hosts("aabb");
    Model model{gradient("skipped", 600), gradient("a", 600), gradient("b", 600)};
    each_rank(4, [&](int rank) {
      GradientExchange exchange(world[static_cast<std::size_t>(rank)], model,
                                credit_for_one_slice(spec));
      Tensors tensors = gradients_of(model, rank, 0);
      const std::size_t first = rank % 2 == 0 ? 1 : 2;
      const Work work = exchange.submit(first, tensors[first].data());
      exchange.submit(3 - first, tensors[3 - first].data());
      exchange.skip_rest();
      EXPECT_TRUE(succeeds(work)) << spec;
      exchange.commit();
    });
  }
}

}  // namespace
}  // namespace tersum::test
