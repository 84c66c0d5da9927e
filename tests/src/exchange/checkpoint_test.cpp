// Checkpoints: a saved exchange goes on with the same bits; anything else is refused and changes
// nothing.
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <string>
#include <vector>

#include "harness/marks.hpp"
#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

constexpr int kSavedRanks = 3;

class Checkpoint : public ::testing::TestWithParam<std::string> {};
INSTANTIATE_TEST_SUITE_P(Of, Checkpoint, ::testing::ValuesIn(registered_specs()),
                         [](const auto& test) { return spec_name(test.param); });

MARK_ONLY(kLong, "*_momentum_0_9");
TEST_P(Checkpoint, GoesOnWithTheSameBitsInAnotherJob) {
  const Model model = odd_model();
  const ExchangeOptions options = compressing(GetParam());
  World world = make_world(kSavedRanks);
  const auto expected = train(world, model, options, 5);
  std::vector<Bytes> saved(kSavedRanks);
  World first = make_world(kSavedRanks);
  each_rank(kSavedRanks, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(first[r], model, options);
    for (std::uint64_t step = 0; step < 3; ++step) {
      Tensors tensors = gradients_of(model, rank, step);
      run_step(exchange, backward_order(model), tensors);
    }
    saved[r] = exchange.save();
    EXPECT_EQ(saved[r], exchange.save());
  });
  first.clear();
  World second = make_world(kSavedRanks);
  each_rank(kSavedRanks, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(second[r], model, options);
    // It has lived a little already: all of that is replaced.
    Tensors other = gradients_of(model, rank, 77);
    run_step(exchange, backward_order(model), other);
    exchange.load(saved[r]);
    EXPECT_EQ(exchange.save(), saved[r]);
    for (std::uint64_t step = 3; step < 5; ++step) {
      Tensors tensors = gradients_of(model, rank, step);
      run_step(exchange, backward_order(model), tensors);
      EXPECT_EQ(tensors, expected[r][step]) << "step " << step;
    }
  });
}

/// An exchange of one rank with a state worth saving.
struct Alone {
  explicit Alone(const ExchangeOptions& options = compressing("topk:ratio=0.1+ef"),
                 Model gradients = odd_model())
      : model(std::move(gradients)), exchange(world[0], model, options) {
    step(0);
  }
  Tensors step(std::uint64_t number) {
    Tensors tensors = gradients_of(model, 0, number);
    run_step(exchange, backward_order(model), tensors);
    return tensors;
  }
  World world = make_world(1);
  Model model;
  GradientExchange exchange;
};

/// load() must refuse, name the reason, and change nothing.
void refused(Alone& alone, const Bytes& bytes, const std::string& word) {
  const Bytes before = alone.exchange.save();
  const Status status = thrown_by([&] { alone.exchange.load(bytes); });
  EXPECT_EQ(status.code(), Code::InvalidArgument) << status.to_string();
  EXPECT_NE(status.message().find(word), std::string::npos)
      << "'" << word << "' is missing in: " << status.message();
  EXPECT_EQ(alone.exchange.save(), before);
}

MARK(kLong);
TEST_P(Checkpoint, KeepsItsStatesWhenNamesGainOrLoseWrappers) {
  const auto named = [](const std::string& first, const std::string& block) {
    Model model = odd_model();
    for (std::size_t g = 0; g < model.size(); ++g) {
      model[g].key = first + "layer" + std::to_string(g / 4) + (g < 4 ? block : "") + ".weight" +
                     std::to_string(g);
    }
    return model;
  };
  const Model before = named("_orig_mod.", ""), after = named("", "._checkpoint_wrapped_module");
  const ExchangeOptions options = compressing(GetParam());
  World world = make_world(kSavedRanks);
  each_rank(kSavedRanks, [&](int rank) {
    Communicator& own = world[static_cast<std::size_t>(rank)];
    GradientExchange old(own, before, options), renamed(own, after, options),
        back(own, before, options);
    for (std::uint64_t step = 0; step < 3; ++step) {
      Tensors tensors = gradients_of(before, rank, step);
      run_step(old, backward_order(before), tensors);
    }
    renamed.load(old.save());
    back.load(renamed.save());
    EXPECT_EQ(back.save(), old.save());
  });
}

TEST(Checkpoint, DamagedBytesAreRefused) {
  Alone alone;
  const Bytes good = alone.exchange.save();
  refused(alone, {}, "cut off");
  for (std::size_t length : {std::size_t{1}, std::size_t{39}, good.size() / 2, good.size() - 1}) {
    Bytes shorter(good.begin(), good.begin() + static_cast<std::ptrdiff_t>(length));
    refused(alone, shorter, length < 64 ? "cut off" : "damaged");
  }
  Bytes longer = good;
  longer.push_back(std::byte{0});
  refused(alone, longer, "damaged");
  Bytes magic = good;
  magic[3] ^= std::byte{1};
  refused(alone, magic, "no checkpoint");
  alone.exchange.load(good);
}

TEST(Checkpoint, EveryChangedByteIsRefusedAndChangesNothing) {
  Alone alone;
  const Bytes good = alone.exchange.save();
  for (std::size_t i = 0; i < good.size(); i += i < 64 ? 1 : 97) {
    Bytes bad = good;
    bad[i] ^= std::byte{1} << i % 8;
    ASSERT_EQ(thrown_by([&] { alone.exchange.load(bad); }).code(), Code::InvalidArgument) << i;
    ASSERT_EQ(alone.exchange.save(), good) << i;
  }
}

TEST(Checkpoint, RanksThatAreAtDifferentStepsAfterALoadFindOut) {
  const Model model = odd_model();
  for (const int loading : {0, 1}) {
    World world = make_world(2);
    each_rank(2, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GradientExchange exchange(world[r], model, compressing("topk:ratio=0.1+ef"));
      Tensors tensors = gradients_of(model, rank, 0);
      run_step(exchange, backward_order(model), tensors);
      const Bytes saved = exchange.save();
      run_step(exchange, backward_order(model), tensors);
      if (rank == loading) exchange.load(saved);  // back to step 1, alone
      const Status status = outcome(exchange.submit(0, tensors[0].data()));
      EXPECT_EQ(status.code(), Code::Mismatch) << status.to_string();
      EXPECT_NE(status.message().find("step 1"), std::string::npos) << status.message();
      EXPECT_NE(status.message().find("step 2"), std::string::npos) << status.message();
    });
  }
}

TEST(Checkpoint, OfAnotherOperatorIsRefused) {
  Alone alone;
  ExchangeOptions sums = compressing("topk:ratio=0.1+ef");
  sums.op = ReduceOp::Sum;
  refused(alone, Alone(sums).exchange.save(), "another operator");
}

/// What is owed comes out of another plan with another number of ranks: its order, slices and
/// compressor are new, and one gradient has gone.
TEST(Checkpoint, NothingOwedIsLostInAnotherPlan) {
  const Model model = odd_model();
  for (const ReduceOp op : {ReduceOp::Average, ReduceOp::Sum})
    for (const char* spec : {"topk:ratio=0.1+ef", "qint:bits=2+ef", "sign+ef"}) {
      ExchangeOptions options = compressing(spec);
      options.op = op;
      std::vector<Bytes> saved(kSavedRanks);
      std::vector<std::vector<float>> owed(model.size());
      World first = make_world(kSavedRanks);
      each_rank(kSavedRanks, [&](int rank) {
        const auto r = static_cast<std::size_t>(rank);
        GradientExchange exchange(first[r], model, options);
        Tensors tensors = gradients_of(model, rank, 0);
        run_step(exchange, backward_order(model), tensors);
        saved[r] = exchange.save();
        if (rank != 0) return;
        const auto inputs = gradients_of_all(model, kSavedRanks, 0);
        for (std::size_t g = 0; g < model.size(); ++g) {
          owed[g] = as_floats(DType::Float32,
                              reduced(DType::Float32, op, each_of(inputs, g), model[g].count));
          const auto got = as_floats(DType::Float32, tensors[g]);
          for (std::size_t i = 0; i < got.size(); ++i) owed[g][i] -= got[i];
        }
      });
      Model others(model.rbegin(), model.rend() - 1);
      for (std::size_t g = 0; g < others.size(); ++g) others[g].position = static_cast<int>(g);
      options.compressor = "topk:ratio=1+ef";
      options.slice_bytes = 4096;
      const std::vector<std::span<const std::byte>> all(saved.begin(), saved.end());
      for (const int ranks : {1, 2, 4, -3, -4}) {  // below 0: each brings its own, and some are new
        World world = make_world(std::abs(ranks));
        each_rank(std::abs(ranks), [&](int rank) {
          GradientExchange exchange(world[static_cast<std::size_t>(rank)], others, options);
          if (ranks > 0)
            exchange.load(all);
          else if (rank < kSavedRanks)
            exchange.take_over(all[static_cast<std::size_t>(kSavedRanks - 1 - rank)]);
          Tensors zeros;
          for (const Gradient& gradient : others) zeros.emplace_back(gradient.count * 4);
          run_step(exchange, backward_order(others), zeros);
          for (std::size_t g = 0; g < others.size(); ++g) {
            const auto got = as_floats(DType::Float32, zeros[g]);
            const auto& expected = owed[model.size() - 1 - g];
            for (std::size_t i = 0; i < got.size(); ++i)
              ASSERT_NEAR(got[i], expected[i], 1e-4) << spec << " " << others[g].key << " " << i;
          }
        });
      }
    }
}

/// Changes of gradients mean nothing to who does not know the gradients.
TEST(Checkpoint, ChangesBeginAnewInAnotherPlan) {
  for (const auto& [before, after] : std::vector<std::pair<std::string, std::string>>{
           {"qint:bits=2+ef21", "topk:ratio=1+ef"}, {"topk:ratio=0.1+ef", "topk:ratio=1+ef21"}}) {
    Alone saved(compressing(before)), loads(compressing(after));
    loads.exchange.load(saved.exchange.save());
    Tensors zeros;
    for (const Gradient& gradient : loads.model) zeros.emplace_back(gradient.count * 4);
    const Tensors expected = zeros;
    run_step(loads.exchange, backward_order(loads.model), zeros);
    EXPECT_EQ(zeros, expected) << before;
  }
}

TEST(Checkpoint, ResidualsFollowAScale) {
  Alone alone(compressing("topk:ratio=0.1+ef")), scaled(compressing("topk:ratio=0.1+ef"));
  scaled.exchange.scale_residuals(2);
  const auto next = [](Alone& one) {
    Tensors zeros;
    for (const Gradient& gradient : one.model) zeros.emplace_back(gradient.count * 4);
    run_step(one.exchange, backward_order(one.model), zeros);
    return as_floats(DType::Float32, zeros[0]);
  };
  const auto once = next(alone), twice = next(scaled);
  EXPECT_NE(std::ranges::max(once), 0);
  for (std::size_t i = 0; i < once.size(); ++i) EXPECT_EQ(twice[i], 2 * once[i]);
  for (const double factor : {0.0, -1.0, std::nan(""), HUGE_VAL})
    EXPECT_EQ(thrown_by([&] { alone.exchange.scale_residuals(factor); }).code(),
              Code::InvalidArgument);
}

TEST(Checkpoint, OfAnotherRankOrSizeIsRefused) {
  const Model model = odd_model();
  const ExchangeOptions options = compressing("topk:ratio=0.1+ef");
  World world = make_world(2);
  std::vector<Bytes> saved(2);
  each_rank(2, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    GradientExchange exchange(world[r], model, options);
    saved[r] = exchange.save();
    EXPECT_TRUE(succeeds(world[r].barrier()));
    const Status status = thrown_by([&] { exchange.load(saved[1 - r]); });
    EXPECT_EQ(status.code(), Code::InvalidArgument);
    EXPECT_NE(status.message().find("rank " + std::to_string(1 - rank) + " of 2"),
              std::string::npos)
        << status.message();
  });
  Alone alone;
  refused(alone, saved[0], "rank 0 of 2");
}

TEST(Checkpoint, IsTakenBetweenStepsOnly) {
  Alone alone;
  const Bytes good = alone.exchange.save();
  Tensors tensors = gradients_of(alone.model, 0, 1);
  alone.exchange.submit(std::size_t{0}, tensors[0].data());
  for (const Status& status : {thrown_by([&] { (void)alone.exchange.save(); }),
                               thrown_by([&] { alone.exchange.load(good); })}) {
    EXPECT_EQ(status.code(), Code::InvalidState);
    EXPECT_NE(status.message().find("commit"), std::string::npos) << status.message();
  }
  alone.exchange.rollback();
  EXPECT_EQ(alone.exchange.save(), good);
}

}  // namespace
}  // namespace tersum::test
