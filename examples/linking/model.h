/* A small perceptron that learns to reverse its input. It stands for your model, knows nothing of
 * Tersum, and compiles as C and as C++. */
#pragma once

#include <math.h>
#include <stdint.h>
#include <string.h>

enum { kLayers = 3, kWidth = 64, kWeights = kWidth * kWidth, kBatch = 16, kSteps = 300 };

struct Layer {
  float weight[kWeights], bias[kWidth];
  float weight_gradient[kWeights], bias_gradient[kWidth];
};

struct Model {
  struct Layer layers[kLayers];
  float activations[kLayers + 1][kBatch][kWidth];
  float errors[kLayers + 1][kBatch][kWidth]; /* The loss's derivatives by the activations. */
  uint32_t random_state;
};

/* Returns a number from -1 to 1. */
static inline float draw(struct Model* model) {
  model->random_state = model->random_state * 1664525U + 1013904223U;
  return (float)(model->random_state >> 8U) / 8388608.0F - 1;
}

/* All ranks get the same weights, and then each draws its own samples. */
static inline void initialize(struct Model* model, int rank) {
  memset(model, 0, sizeof *model);
  for (int layer = 0; layer < kLayers; ++layer) {
    for (int i = 0; i < kWeights; ++i) model->layers[layer].weight[i] = draw(model) / 5;
  }
  model->random_state += 7919U * (uint32_t)rank;
}

static inline void load_batch(struct Model* model) {
  for (int sample = 0; sample < kBatch; ++sample) {
    for (int i = 0; i < kWidth; ++i) model->activations[0][sample][i] = draw(model) / 2;
  }
}

static inline void forward(struct Model* model, int layer) {
  const struct Layer* parameters = &model->layers[layer];
  for (int sample = 0; sample < kBatch; ++sample) {
    const float* input = model->activations[layer][sample];
    for (int row = 0; row < kWidth; ++row) {
      float sum = parameters->bias[row];
      for (int i = 0; i < kWidth; ++i) sum += parameters->weight[row * kWidth + i] * input[i];
      model->activations[layer + 1][sample][row] = tanhf(sum);
    }
  }
}

/* Returns half the squared error, averaged over the batch, and prepares the backward pass. */
static inline float compute_loss(struct Model* model) {
  float loss = 0;
  for (int sample = 0; sample < kBatch; ++sample) {
    for (int i = 0; i < kWidth; ++i) {
      const float error =
          model->activations[kLayers][sample][i] - model->activations[0][sample][kWidth - 1 - i];
      model->errors[kLayers][sample][i] = error / (float)kBatch;
      loss += error * error / (float)(2 * kBatch);
    }
  }
  return loss;
}

static inline void backward(struct Model* model, int layer) {
  struct Layer* parameters = &model->layers[layer];
  memset(parameters->weight_gradient, 0, sizeof parameters->weight_gradient);
  memset(parameters->bias_gradient, 0, sizeof parameters->bias_gradient);
  memset(model->errors[layer], 0, sizeof model->errors[layer]);
  for (int sample = 0; sample < kBatch; ++sample) {
    const float* input = model->activations[layer][sample];
    for (int row = 0; row < kWidth; ++row) {
      const float output = model->activations[layer + 1][sample][row];
      const float error = model->errors[layer + 1][sample][row] * (1 - output * output);
      parameters->bias_gradient[row] += error;
      for (int i = 0; i < kWidth; ++i) {
        parameters->weight_gradient[row * kWidth + i] += error * input[i];
        model->errors[layer][sample][i] += error * parameters->weight[row * kWidth + i];
      }
    }
  }
}

/* Takes a step of SGD. */
static inline void update(struct Layer* layer) {
  for (int i = 0; i < kWeights; ++i) layer->weight[i] -= 0.2F * layer->weight_gradient[i];
  for (int i = 0; i < kWidth; ++i) layer->bias[i] -= 0.2F * layer->bias_gradient[i];
}

/* Returns a hash of the weights, which is the same on all ranks. */
static inline uint32_t hash_of_weights(const struct Model* model) {
  uint32_t hash = 2166136261U;
  for (int layer = 0; layer < kLayers; ++layer) {
    for (int i = 0; i < kWeights; ++i) {
      uint32_t bits = 0;
      memcpy(&bits, &model->layers[layer].weight[i], sizeof bits);
      hash = (hash ^ bits) * 16777619U;
    }
  }
  return hash;
}
