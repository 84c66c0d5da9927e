// A trainer in C++ whose gradients travel while it computes. docs/guide/linking.md explains it.
#include <cstdio>
#include <exception>
#include <memory>
#include <string>
#include <tersum/tersum.hpp>
#include <vector>

#include "model.h"

namespace {

void train(Model& model) {
  const tersum::Communicator world = tersum::Communicator::connect();
  initialize(&model, world.rank());

  std::vector<tersum::Gradient> gradients;
  for (int layer = 0; layer < kLayers; ++layer) {
    const std::string name = std::to_string(layer);
    gradients.push_back(
        {.key = name + ".weight", .count = kWeights, .position = layer, .shape = {kWidth, kWidth}});
    gradients.push_back({.key = name + ".bias", .count = kWidth, .position = layer});
  }
  tersum::ExchangeOptions options;
  options.bucket_bytes = sizeof(Layer::weight);  // This model is tiny; keep the default for yours.
  tersum::GradientExchange exchange(world, gradients, options);

  float loss = 0;
  for (int step = 0; step <= kSteps; ++step) {
    load_batch(&model);
    for (int layer = 0; layer < kLayers; ++layer) {
      if (step > 0) {  // Later layers' gradients of the last step may still be in flight.
        exchange.wait(std::to_string(layer) + ".weight");
        exchange.wait(std::to_string(layer) + ".bias");
        update(&model.layers[layer]);
      }
      forward(&model, layer);
    }
    if (step > 0) exchange.commit();
    loss = compute_loss(&model);
    if (step == kSteps) break;
    for (int layer = kLayers - 1; layer >= 0; --layer) {
      backward(&model, layer);
      exchange.submit(std::to_string(layer) + ".weight", model.layers[layer].weight_gradient);
      exchange.submit(std::to_string(layer) + ".bias", model.layers[layer].bias_gradient);
    }
  }

  const tersum::ExchangeStatistics counts = exchange.statistics();
  std::printf("loss %.3f, weights %08x, sent %.2f MB in place of %.2f MB\n", loss,
              hash_of_weights(&model), static_cast<double>(counts.sent_bytes) / 1e6,
              static_cast<double>(counts.dense_bytes) / 1e6);
}

}  // namespace

int main() {
  const auto model = std::make_unique<Model>();  // Its gradients must outlive the exchange.
  try {
    train(*model);
    return 0;
  } catch (const std::exception& error) {
    (void)std::fprintf(stderr, "train_cpp: %s\n", error.what());
    return 1;
  }
}
