// Methods with rounds through the exchange: gradients with a shape, ranks that disagree, ranks that
// leave in the middle.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "src/exchange_support.hpp"

namespace tersum::test {
namespace {

/// Matrices, a convolution and biases, in few slices.
Model shaped_model(DType dtype = DType::Float32) {
  Model model;
  for (const std::vector<std::size_t>& shape :
       {std::vector<std::size_t>{40, 30}, {30}, {16, 8, 3, 3}, {16}, {64, 70}}) {
    std::size_t count = 1;
    for (const std::size_t size : shape) count *= size;
    model.push_back(gradient("layer" + std::to_string(model.size()), count, dtype));
    model.back().shape = shape;
  }
  return model;
}

TEST(ExchangeInRounds, GradientsWithAShapeEqualTheSerialReference) {
  for (int ranks = 1; ranks <= 5; ++ranks) {
    World world = make_world(ranks);
    for (const DType dtype : {ranks == 2 ? DType::BFloat16 : DType::Float32})
      for (const std::string spec :
           {"powersgd:rank=2+ef", "acpsgd:rank=2+ef+momentum=0.9", "atomo:rank=2", "demo:k=100"}) {
        const Model model = shaped_model(dtype);
        ExchangeOptions options = compressing(spec);
        options.slice_bytes = 1 << 20;  // all in one
        const auto results = train(world, model, options, 3);
        for (std::size_t g = 0; g < model.size(); ++g) {
          SerialExchange serial(spec, model[g], ranks, 42);
          for (std::uint64_t step = 0; step < 3; ++step) {
            const Bytes expected = serial.step(each_of(gradients_of_all(model, ranks, step), g));
            for (const auto& of_rank : results)
              EXPECT_EQ(of_rank[step][g], expected) << spec << " " << model[g].key << " " << step;
          }
        }
      }
  }
}

TEST(ExchangeInRounds, PowerSgdSendsItsFactorsOnly) {
  Model model{gradient("w", 100 * 200)};
  model[0].shape = {100, 200};
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    GradientExchange exchange(world[static_cast<std::size_t>(rank)], model,
                              compressing("powersgd:rank=4+ef"));
    Tensors tensors = gradients_of(model, rank, 0);
    run_step(exchange, {0}, tensors);
    EXPECT_EQ(exchange.statistics().sent_bytes, 4u * 4 * (100 + 200));
  });
}

TEST(ExchangeInRounds, ShapesMustAgree) {
  World world = make_world(2);
  each_rank(2, [&](int rank) {
    Model model{gradient("w", 6000)};
    model[0].shape = {rank == 0 ? 60u : 100u, rank == 0 ? 100u : 60u};
    const auto make = [&](const std::string& spec) {
      return thrown_by([&] {
        GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing(spec));
      });
    };
    const Status status = make("powersgd");
    EXPECT_EQ(status.code(), Code::Mismatch);
    for (const char* words : {"gradient w shape=60x100", "gradient w shape=100x60"})
      EXPECT_NE(status.message().find(words), std::string::npos) << status.message();
    EXPECT_TRUE(make("topk").is_ok());  // which does not look at shapes
    model[0].shape = {60, 60};
    const Status wrong = make("powersgd");
    EXPECT_EQ(wrong.code(), Code::InvalidArgument);
    EXPECT_NE(wrong.message().find("gradient w has 6000 elements, but its shape is 60x60"),
              std::string::npos)
        << wrong.message();
  });
}

// One of them has nothing to say, and must still hear of it.
TEST(ExchangeInRounds, RanksThatSkipAloneFindOut) {
  const Model model{gradient("w", 5000)};
  for (const std::string spec : {"terngrad", "cltk+ef", "signsgd"}) {
    World world = make_world(2);
    each_rank(2, [&](int rank) {
      GradientExchange exchange(world[static_cast<std::size_t>(rank)], model, compressing(spec));
      Tensors tensors = gradients_of(model, rank, 0);
      if (rank == 0) exchange.submit(0, tensors[0].data());
      exchange.skip_rest();
      EXPECT_EQ(thrown_by([&] { exchange.wait_all(); }).code(), Code::Mismatch) << spec;
      exchange.rollback();
      run_step(exchange, {0}, tensors);
    });
  }
}

// What a method has posted must outlive it.
TEST(ExchangeInRounds, ARankThatLeavesInTheMiddleEndsTheStep) {
  const Model model{gradient("w", 200'000), gradient("v", 100'000)};
  for (const std::string spec : {"gtopk:ratio=0.1+ef", "thc+ef", "oktopk:ratio=0.1+ef"}) {
    World world = make_world(3);
    each_rank(3, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      GradientExchange exchange(world[r], model, compressing(spec));
      Tensors tensors = gradients_of(model, rank, 0);
      exchange.submit(0, tensors[0].data());
      if (rank == 2) {
        exchange.rollback();
      } else {
        exchange.submit(1, tensors[1].data());
        EXPECT_FALSE(thrown_by([&] { exchange.wait_all(); }).is_ok()) << spec;
        exchange.rollback();
      }
      tensors = gradients_of(model, rank, 0);
      run_step(exchange, {1, 0}, tensors);
      for (const float value : as_floats(DType::Float32, tensors[0]))
        ASSERT_TRUE(std::isfinite(value));
    });
  }
}

}  // namespace
}  // namespace tersum::test
