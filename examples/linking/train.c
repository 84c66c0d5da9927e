/* A trainer in C whose gradients travel while it computes. docs/guide/linking.md explains it. */
#include <stdio.h>
#include <stdlib.h>
#include <tersum/tersum.h>

#include "model.h"

static struct Model model;

/* Ends the process if a call of Tersum has failed. */
static void check(int code) {
  if (code == TERSUM_OK) return;
  (void)fprintf(stderr, "train_c: %s\n", tersum_last_error());
  exit(1);
}

/* A layer's weight has the index 2 * layer in the exchange, and its bias the next one. */
static tersum_exchange_t* create_exchange(tersum_comm_t* world) {
  const size_t shape[] = {kWidth, kWidth};
  char names[2 * kLayers][24];
  tersum_gradient_t gradients[2 * kLayers] = {0};
  for (int index = 0; index < 2 * kLayers; ++index) {
    const int is_weight = index % 2 == 0;
    (void)snprintf(names[index], sizeof names[0], is_weight ? "%d.weight" : "%d.bias", index / 2);
    gradients[index].key = names[index];
    gradients[index].count = is_weight ? kWeights : kWidth;
    gradients[index].position = index / 2;
    gradients[index].shape = is_weight ? shape : NULL;
    gradients[index].dimensions = is_weight ? 2 : 0;
  }
  tersum_exchange_options_t options = TERSUM_EXCHANGE_OPTIONS_INIT;
  options.bucket_bytes = kWeights * sizeof(float); /* This model is tiny; keep 0 for yours. */
  tersum_exchange_t* exchange = NULL;
  check(tersum_exchange_create(world, gradients, (size_t)2 * kLayers, &options, &exchange));
  return exchange;
}

/* Returns the last loss. */
static float train(tersum_exchange_t* exchange) {
  for (int step = 0;; ++step) {
    load_batch(&model);
    for (size_t layer = 0; layer < kLayers; ++layer) {
      if (step > 0) { /* Later layers' gradients of the last step may still be in flight. */
        check(tersum_exchange_wait(exchange, 2 * layer));
        check(tersum_exchange_wait(exchange, 2 * layer + 1));
        update(&model.layers[layer]);
      }
      forward(&model, (int)layer);
    }
    if (step > 0) check(tersum_exchange_commit(exchange));
    const float loss = compute_loss(&model);
    if (step == kSteps) return loss;
    for (size_t layer = kLayers; layer-- > 0;) {
      struct Layer* parameters = &model.layers[layer];
      backward(&model, (int)layer);
      check(tersum_exchange_submit(exchange, 2 * layer, parameters->weight_gradient, NULL, NULL));
      check(tersum_exchange_submit(exchange, 2 * layer + 1, parameters->bias_gradient, NULL, NULL));
    }
  }
}

int main(void) {
  tersum_comm_t* world = NULL;
  check(tersum_connect(NULL, &world));
  int rank = 0;
  check(tersum_comm_rank(world, &rank));
  initialize(&model, rank);

  tersum_exchange_t* exchange = create_exchange(world);
  const float loss = train(exchange);

  tersum_exchange_statistics_t counts = {.size = sizeof counts};
  check(tersum_exchange_get_statistics(exchange, &counts));
  printf("loss %.3f, weights %08x, sent %.2f MB in place of %.2f MB\n", loss,
         hash_of_weights(&model), (double)counts.sent_bytes / 1e6,
         (double)counts.dense_bytes / 1e6);
  check(tersum_exchange_destroy(exchange));
  check(tersum_comm_destroy(world));
  return 0;
}
