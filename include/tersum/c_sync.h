/* Part of the C interface: models that are kept together by rarer, later or smaller meetings than one
 * all-reduce in every step. Include tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include "tersum/c_communicator.h"

#ifdef __cplusplus
extern "C" {
#endif

/** Keeps the models of all ranks together. One thread at a time. In every step:
 *   tersum_sync_before_update(sync);   when the gradients are there
 *   ...                                the optimizer changes the parameters
 *   tersum_sync_after_update(sync);
 * Parameters and gradients are read and written inside these calls alone. All ranks make the same
 * calls. After a failure go on from a checkpoint. */
typedef struct tersum_sync tersum_sync_t;

/** One tensor of the model, in memory that stays where it is: that of the host, or, if
 * tersum_sync_takes() says so, for all tensors that of the current GPU. Start from zeros. */
typedef struct tersum_sync_parameter {
  const char* key; /**< unique name: "conv1.weight". Copied */
  void* data;
  void* gradient;       /**< of the same type and size; NULL if the method averages no gradients */
  size_t count;         /**< elements */
  tersum_dtype_t dtype; /**< fp32, fp16 or bf16; for "bsp" all that gradients may be */
  const size_t* shape;  /**< the tensor's sizes, for compressors that look at them */
  size_t dimensions;    /**< how many these are; 0: a vector */
} tersum_sync_parameter_t;

/** Counters since the start. */
typedef struct tersum_sync_statistics {
  size_t size;          /**< sizeof(tersum_sync_statistics_t), set by the caller */
  uint64_t steps;       /**< steps that have ended */
  uint64_t meetings;    /**< of this rank with others, but for those about gradients */
  uint64_t sent_bytes;  /**< bytes that this rank has sent */
  uint64_t dense_bytes; /**< what a dense fp32 all-reduce in every step would have sent */
} tersum_sync_statistics_t;

/** *gpu_memory = 1 if `method` takes parameters on a GPU in this build; *gradients = 1 if it averages
 * gradients in some steps; else 0. */
TERSUM_API int tersum_sync_takes(const char* method, int* gpu_memory, int* gradients);

/** Keeps parameters[count] together by `method`: "diloco:steps=100|qint:bits=4+ef".
 * docs/reference/sync.md has all methods. Blocks until all ranks have called it; their parameters
 * become those of rank 0. Free it with tersum_sync_destroy(). */
TERSUM_API int tersum_sync_create(tersum_comm_t* comm, const tersum_sync_parameter_t* parameters,
                                  size_t count, const char* method, tersum_sync_t** sync);

/** When the gradients are there, before the optimizer uses them: averages them, if the method says
 * so. */
TERSUM_API int tersum_sync_before_update(tersum_sync_t* sync);

/** When the optimizer has changed the parameters: meets other ranks, if it is time to. */
TERSUM_API int tersum_sync_after_update(tersum_sync_t* sync);

/** Ends what is under way, and gives all ranks the average of their parameters: before the model is
 * evaluated or saved. All ranks call it, with "adpsgd" and "asp" after any number of steps. Training can
 * go on afterwards. */
TERSUM_API int tersum_sync_average(tersum_sync_t* sync);

/** *gradients = 1 if the next tersum_sync_before_update() looks at the gradients, *parameters = 1 if the
 * next tersum_sync_after_update() looks at the parameters; else 0. */
TERSUM_API int tersum_sync_needs(const tersum_sync_t* sync, int* gradients, int* parameters);

/** Changes the steps between meetings, from the next one on. All ranks call it in the same step. */
TERSUM_API int tersum_sync_set_steps(tersum_sync_t* sync, uint64_t steps);

/** For parameters on a GPU: later calls work on them after what `stream`, a cudaStream_t, has; at first
 * that is CUDA's default stream. When a call returns, that work has ended. */
TERSUM_API int tersum_sync_set_stream(tersum_sync_t* sync, void* stream);

/** Copies what this rank needs beside its parameters to go on from a checkpoint to buffer[capacity].
 * *bytes is its size; with `buffer` NULL that is all. Between steps. TERSUM_INVALID_ARGUMENT if the
 * capacity is too small, TERSUM_UNSUPPORTED for "adpsgd", "ssp" and "asp". */
TERSUM_API int tersum_sync_save(const tersum_sync_t* sync, void* buffer, size_t capacity,
                                size_t* bytes);

/** Restores it on the same rank, when the parameters are those of then. All ranks call it, and
 * it blocks. If they have saved in different steps, all go on from the highest, and the
 * parameters may change. */
TERSUM_API int tersum_sync_load(tersum_sync_t* sync, const void* data, size_t bytes);

/** Counters since the start. Set statistics->size first. */
TERSUM_API int tersum_sync_get_statistics(const tersum_sync_t* sync,
                                          tersum_sync_statistics_t* statistics);

/** Frees it; NULL is allowed. What is under way ends on all ranks: call tersum_sync_average() first. */
TERSUM_API int tersum_sync_destroy(tersum_sync_t* sync);

#ifdef __cplusplus
}
#endif
