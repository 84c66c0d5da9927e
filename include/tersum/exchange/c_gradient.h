/* Part of the C interface: describes the gradients of an exchange, and what compression does to
 * them. Include tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include "tersum/c_base.h"

#ifdef __cplusplus
extern "C" {
#endif

/** A run of elements of one parameter in a flat gradient, such as a shard of it. */
typedef struct tersum_segment {
  const char* name;    /**< of the parameter, for the metric of quality */
  size_t count;        /**< elements */
  const size_t* shape; /**< of the tensor from which they are, in the order of its memory */
  size_t dimensions;   /**< how many sizes these are; 0: a vector */
  size_t first;        /**< the element of that tensor with which they begin */
} tersum_segment_t;

/** One gradient of the model. Start from zeros. Texts are copied.
 * 0 and NULL mean: fp32, in host memory, compressed as the settings say. */
typedef struct tersum_gradient {
  const char* key;        /**< unique name: "conv1.weight" */
  size_t count;           /**< elements */
  tersum_dtype_t dtype;   /**< 0: fp32. Integers: see allow_integers. Not bool */
  int position;           /**< place in the forward pass: 0 is needed first, the most urgent */
  const char* compressor; /**< "topk:ratio=0.01+ef" for this gradient; NULL: the settings decide */
  int on_device;          /**< 1: on the GPU that is current when the exchange is made */
  int owner; /**< 0: all ranks get the result; r + 1: only rank r, as in a reduce-scatter */
  const size_t* shape; /**< the tensor's sizes, for compressors that look at them, as lean does */
  size_t dimensions;   /**< how many these are; 0: a vector */
  /** 1: if its compressor returns the velocity v' = m v + g, the result is v' - m v, from which SGD
   * with the same momentum computes v' again. */
  int undoes_momentum;
  const tersum_segment_t* segments; /**< what a flat gradient consists of, so lean finds its rows */
  size_t segment_count;             /**< 0: it is one tensor of `shape` */
} tersum_gradient_t;

/** What compression does to the gradient of one parameter. */
typedef struct tersum_noise {
  const char* name; /**< of the segment, or else the gradient's key */
  /** The size of the compressor's error over that of the gradient, where all elements that are not
   * zero weigh alike, as they do for Adam. Above 1 the noise exceeds the gradient. */
  double ratio;
} tersum_noise_t;

/** Sets (*noise)[*count] to what this process's exchanges have found in small samples of their
 * gradients. A parameter is missing until a step with a sample of it has been followed by another.
 * It asks no other rank and waits for no step. The memory lasts until this thread's next call. */
TERSUM_API int tersum_get_noise(const tersum_noise_t** noise, size_t* count);

#ifdef __cplusplus
}
#endif
