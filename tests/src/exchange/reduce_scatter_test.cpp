// The gradients of sharded models: each has an owner, who alone gets its sum.
#include <gtest/gtest.h>

#include <atomic>
#include <cmath>
#include <limits>

#include "src/exchange/exchange_plan.hpp"
#include "src/hosts_support.hpp"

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

ExchangeOptions relaying(const std::string& spec, bool relays = true) {
  ExchangeOptions options = compressing(spec);
  options.relay_sums = relays;
  return options;
}

/// Each rank spends all its credit on a slice that only others can end.
TEST(ReduceScatter, EndsWhenEachOwnerStartsItsOwnSliceFirst) {
  const std::pair<std::string, bool> cases[] = {{"aa", false},   {"ab", false},  {"abc", false},
                                                {"aabb", false}, {"abcd", true}, {"aabcc", true}};
  for (const auto& [hosts, relays] : cases) {
    SCOPED_TRACE(hosts);
    const Model model = shards_for(hosts, 5000);
    ExchangeOptions options = relaying("preset:lean", relays);
    World world = make_hosts(hosts);
    const auto expected = train(world, model, options, 1);
    options.credit_bytes = 1;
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

/// What the owner of a relayed gradient gets in step 0, worked out in one thread. `inputs` has the
/// elements of each rank.
Bytes relayed(const Gradient& gradient, const std::vector<Bytes>& inputs,
              const ExchangeOptions& options) {
  const auto method = make_compressor(*options.compressor);
  const auto reducer = method->reducer() ? method->reducer() : method;
  const auto add_encoded = [&](const Compressor& with, const std::vector<float>& values,
                               std::uint32_t rank, std::vector<float>& sum) {
    const SliceContext context{*options.seed, 0, compressors::key_hash(gradient.key), 0, rank};
    Bytes payload(with.max_payload_bytes(values.size()));
    payload.resize(with.compress(values, context, nullptr, payload));
    with.decompress_add(payload, context, 1, sum);
  };
  const auto owner = static_cast<std::size_t>(gradient.owner.value_or(0));
  std::vector<float> others(gradient.count), own = as_floats(gradient.dtype, inputs[owner]);
  for (std::uint32_t rank = 0; rank < inputs.size(); ++rank)
    if (rank != owner) add_encoded(*method, as_floats(gradient.dtype, inputs[rank]), rank, others);
  if (options.op == ReduceOp::Average)
    for (std::vector<float>* values : {&others, &own})
      for (float& value : *values) value /= static_cast<float>(inputs.size());
  add_encoded(*reducer, others, kReducerRank, own);
  Bytes result(inputs[owner].size());
  for (std::size_t i = 0; i < own.size(); ++i) put(gradient.dtype, result.data(), i, own[i], 0);
  return result;
}

TEST(RelayedSums, OwnerAddsItsExactElementsToOneEncodedSumWhateverTheSlices) {
  World world = make_hosts("abcd");
  for (const char* spec : {"preset:lean", "preset:tune", "qint:bits=4+lossless"}) {
    for (const DType dtype : {DType::Float32, DType::BFloat16, DType::Float16}) {
      SCOPED_TRACE(spec + std::string(to_string(dtype)));
      const Model model = with_owners(odd_model(dtype), 4);
      ExchangeOptions options = relaying(spec);
      if (dtype == DType::BFloat16) options.op = ReduceOp::Sum, options.slice_bytes = 1 << 20;
      if (dtype == DType::Float16) options.policy = "dear", options.slice_bytes = 1024;
      const auto results = train(world, model, options, 1, true);
      std::vector<Tensors> expected = gradients_of_all(model, 4, 0);
      for (std::size_t g = 0; g < model.size(); ++g)
        expected[g % 4][g] = relayed(model[g], each_of(expected, g), options);
      for (std::size_t r = 0; r < 4; ++r) EXPECT_TRUE(results[r][0] == expected[r]) << r;
    }
  }
}

/// The bytes that each host receives from the others for one gradient of rank 0.
std::vector<std::size_t> received_by_hosts(const std::string& hosts, const Model& model,
                                           const ExchangeOptions& options) {
  std::vector<std::atomic<std::size_t>> bytes(ranks_by_host(hosts).size());
  World world =
      make_hosts(hosts, quiet(), [&](int rank, std::unique_ptr<transport::Transport> inner) {
        transport::FaultPlan plan;
        plan.on_send = [&, own = hosts[static_cast<std::size_t>(rank)]](int peer, std::size_t n) {
          const char host = hosts[static_cast<std::size_t>(peer)];
          if (host != own) bytes[static_cast<std::size_t>(host - 'a')] += n;
        };
        return transport::make_faulty_transport(std::move(inner), plan);
      });
  train(world, model, options, 1);
  return {bytes.begin(), bytes.end()};
}

TEST(ReduceScatter, UncompressedGradientsCrossTheLinkInTheirOwnType) {
  constexpr std::size_t kCount = 1 << 16;
  for (const DType dtype : {DType::BFloat16, DType::Float16, DType::Float32}) {
    const Model model = with_owners({gradient("matrix", kCount, dtype)}, 1);
    for (const std::string hosts : {"ab", "aabb"}) {
      SCOPED_TRACE(hosts + " " + std::string(to_string(dtype)));
      const auto bytes = received_by_hosts(hosts, model, compressing("none"));
      EXPECT_NEAR(static_cast<double>(bytes[0]) / kCount, static_cast<double>(element_bytes(dtype)),
                  0.05);
    }
  }
}

TEST(RelayedSums, NoHostReceivesMoreThanOnePayload) {
  const Model model = with_owners({gradient("matrix", 1 << 18, DType::BFloat16)}, 1);
  const auto payload = static_cast<double>(make_compressor("lean")->max_payload_bytes(1 << 18));
  for (const std::string hosts : {"abc", "abcdef", "aabbccd"}) {
    SCOPED_TRACE(hosts);
    ExchangeOptions options = relaying("preset:lean");
    options.slice_bytes = 1 << 17;
    const auto bytes = received_by_hosts(hosts, model, options);
    const auto others = static_cast<double>(bytes.size() - 1);
    for (std::size_t host = 0; host < bytes.size(); ++host)
      EXPECT_NEAR(static_cast<double>(bytes[host]) / payload, host == 0 ? 1 : 1 - 1 / others, 0.03);
    options.relay_sums = false;
    EXPECT_GT(static_cast<double>(received_by_hosts(hosts, model, options)[0]), others * payload);
  }
}

TEST(RelayedSums, HostsWithSeveralRanksGetTheBitsOfSingleRanks) {
  const Model model = with_owners(odd_model(DType::BFloat16), 5);
  ExchangeOptions options = relaying("preset:lean");
  World world = make_hosts("abcab");
  const auto results = train(world, model, options, 2);
  EXPECT_TRUE(results == results_by_host("abcab", model, options, 2));
  options.relay_sums = false;
  EXPECT_FALSE(results == train(world, model, options, 2));
}

TEST(RelayedSums, TwoHostsCastsAndResidualsKeepTheirBits) {
  const std::pair<std::string, std::string> cases[] = {
      {"aabb", "preset:lean"},  {"abc", "none"},          {"abc", "bf16"},
      {"abc", "fp16+lossless"}, {"abc", "none+lossless"}, {"abc", "preset:small"}};
  for (const auto& [hosts, spec] : cases) {
    const Model model = with_owners(odd_model(), 3);
    World world = make_hosts(hosts);
    EXPECT_TRUE(train(world, model, relaying(spec), 2) == train(world, model, compressing(spec), 2))
        << hosts << " " << spec;
  }
}

/// A loss scale relies on that.
TEST(RelayedSums, AnInfinityOfAnyRankReachesTheOwnerBesideASkippedGradient) {
  Model model{gradient("used", 999, DType::Float16), gradient("unused", 700, DType::Float16, 1),
              gradient("alone", 5000, DType::Float16, 2)};
  model[0].owner = model[1].owner = 0;
  model[2].owner = 1;
  World world = make_hosts("abc");
  each_rank(3, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model,
                              relaying("preset:lean"));
    for (const int faulty : {0, 1, 2, -1}) {
      Bytes used(999 * 2);
      if (rank == faulty)
        put(DType::Float16, used.data(), 500, std::numeric_limits<float>::infinity(), 0);
      exchange.submit(0, used.data());
      exchange.skip_rest();
      exchange.commit();
      if (rank != 0) continue;
      EXPECT_EQ(std::isfinite(float_at(DType::Float16, used.data(), 500)), faulty < 0);
    }
  });
}

TEST(SumsOnGpus, RanksMustAgreeOnIt) {
  World world = make_hosts("aa");
  each_rank(2, [&](int rank) {
    ExchangeOptions options;
    options.sums_on_gpus = rank > 0;
    const Status status = thrown_by([&] {
      GradientExchange(world[static_cast<std::size_t>(rank)], shards_for("aa", 10), options);
    });
    EXPECT_EQ(status.code(), Code::Mismatch);
    EXPECT_NE(status.message().find("sums_on_gpus"), std::string::npos);
  });
}

TEST(RelayedSums, RanksMustAgreeOnIt) {
  World world = make_hosts("abc");
  each_rank(3, [&](int rank) {
    const Status status = thrown_by([&] {
      GradientExchange(world[static_cast<std::size_t>(rank)], shards_for("abc", 10),
                       relaying("preset:lean", rank > 0));
    });
    EXPECT_EQ(status.code(), Code::Mismatch);
    EXPECT_NE(status.message().find("relay_sums"), std::string::npos);
  });
}

}  // namespace
}  // namespace tersum::test
