// The gradients of sharded models: each has an owner, who alone gets its sum.
#include <gtest/gtest.h>

#include "src/exchange/exchange_plan.hpp"
#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

/// A gradient for each rank.
Model shards_for(const std::string& hosts, std::size_t count) {
  Model model;
  for (std::size_t rank = 0; rank < hosts.size(); ++rank) {
    model.push_back(gradient("shard" + std::to_string(rank), count));
    model.back().owner = static_cast<int>(rank);
  }
  return model;
}

/// The owners of the slices, in the order of the ready queue; '*' for none.
std::string turns(const std::string& hosts, const Model& model) {
  ExchangeOptions options = compressing("none");
  options.slice_bytes = 4000;
  const World world = make_hosts(hosts);
  ExchangePlan plan(*world.back().state(), model, options);
  std::ranges::stable_sort(plan.slices, {}, &PlannedSlice::turn);
  std::string owners;
  for (const PlannedSlice& slice : plan.slices) {
    const std::optional<int> owner = plan.gradients[slice.gradients.front()].owner;
    owners += owner ? std::to_string(*owner) : "*";
  }
  return owners;
}

TEST(ReduceScatter, OwnersTakeTurnsHostAfterHost) {
  EXPECT_EQ(turns("ab", shards_for("ab", 3000)), "010101");
  EXPECT_EQ(turns("aabbb", shards_for("aabbb", 2000)), "0213402134");

  Model model = shards_for("ab", 2000);  // as ZeRO has them: each with a position of its own
  model[1].position = 1;
  model.push_back(gradient("whole", 3000, DType::Float32, 2));
  EXPECT_EQ(turns("ab", model), "0*10*1*");
  EXPECT_EQ(turns("aa", model), "0011***");
}

TEST(ReduceScatter, PositionsOrderTheSlicesOfEachOwner) {
  Model model{gradient("first", 10, DType::Float32, 0), gradient("other", 10, DType::Float32, 1),
              gradient("last", 10, DType::Float32, 2)};
  model[0].owner = model[2].owner = 0;
  model[1].owner = 1;
  const World world = make_hosts("ab");
  ExchangePlan plan(*world[0].state(), model, compressing("none"));
  std::ranges::sort(plan.slices, {}, &PlannedSlice::turn);
  std::string keys;
  for (const PlannedSlice& slice : plan.slices) keys += slice.keys + " ";
  EXPECT_EQ(keys, "first other last ");
}

/// Each rank spends all its credit on a slice that only others can end.
TEST(ReduceScatter, EndsWhenEachOwnerStartsItsOwnSliceFirst) {
  for (const std::string hosts : {"aa", "ab", "abc", "aabb"}) {
    SCOPED_TRACE(hosts);
    const Model model = shards_for(hosts, 5000);
    ExchangeOptions options = compressing("preset:lean");
    options.credit_bytes = 1;
    World world = make_hosts(hosts);
    const auto expected = train(world, model, compressing("preset:lean"), 1);
    each_rank(static_cast<int>(hosts.size()), [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GradientExchange exchange(world[r], model, options);
      auto order = backward_order(model);
      std::iter_swap(order.begin(), std::ranges::find(order, r));
      Tensors tensors = gradients_of(model, rank, 0);
      run_step(exchange, order, tensors);
      EXPECT_EQ(tensors, expected[r][0]);
    });
  }
}

}  // namespace
}  // namespace tersum::test
