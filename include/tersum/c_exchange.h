/* Part of the C interface: exchange of a model's gradients, step by step. Include tersum/tersum.h,
 * which says what holds for all functions. */
#pragma once

#include "tersum/c_communicator.h"
#include "tersum/exchange/c_gradient.h"

#ifdef __cplusplus
extern "C" {
#endif

/** Exchanges the gradients of one model, step by step: submit each gradient once, in any order,
 * from any thread; wait for each where it is needed; then commit. The first submit after the last
 * one of a step commits by itself: nobody has to wait in between. */
typedef struct tersum_exchange tersum_exchange_t;

/** Settings of one exchange. Start from TERSUM_EXCHANGE_OPTIONS_INIT. 0 and NULL mean: as the
 * communicator's settings say. */
typedef struct tersum_exchange_options {
  size_t size;                  /**< sizeof(tersum_exchange_options_t) */
  const char* compressor;       /**< TERSUM_COMPRESSOR */
  const char* compressor_rules; /**< TERSUM_COMPRESSOR_RULES */
  const char* policy;           /**< TERSUM_POLICY */
  size_t compress_min_bytes; /**< TERSUM_COMPRESS_MIN_BYTES; 1: compresses gradients of any size */
  size_t bucket_bytes;       /**< TERSUM_BUCKET_BYTES */
  size_t slice_bytes;        /**< TERSUM_SLICE_BYTES */
  size_t credit_bytes;       /**< TERSUM_CREDIT_BYTES */
  const uint64_t* seed;      /**< TERSUM_SEED. Copied */
  tersum_op_t op;            /**< TERSUM_AVERAGE, which is 0, or TERSUM_SUM */
  int allow_integers;        /**< 1: gradients may be integers, which are refused otherwise */
  int in_place;              /**< 1: results get no copy; a gradient that fails holds anything */
  double momentum; /**< the optimizer's, which compressors take over: tersum_exchange_momentum() */
  /** In place of bucket_bytes: how many gradients each of bucket_count buckets has, from the last in
   * the forward pass to the first. Copied. */
  const size_t* buckets;
  size_t bucket_count;
  /** 1: the ranks of a host add their gradients up also before a compressor with state or with rounds
   * gets them, unless it counts ranks. Loading and tersum_exchange_take_over() are then collective. */
  uint64_t residuals_by_host;
  /** 1: the other hosts add up a gradient that has an owner, and encode the sum again. The owner
   * then receives one payload, not one from each host, and its result has more noise. It takes
   * effect from three hosts on, with quantisers that keep no state. */
  uint64_t relay_sums;
  /** 1: if all ranks share a host, their GPUs add up uncompressed gradients that have an owner, as
   * they always do in a job of several hosts. That takes GPU memory, and spares pinned memory. */
  uint64_t sums_on_gpus;
  /** 1: the rounds are no training steps, as in a benchmark. tersum-status and the metrics do not
   * count them, and nobody is advised on the compressor. */
  uint64_t is_probe;
} tersum_exchange_options_t;

#define TERSUM_EXCHANGE_OPTIONS_INIT                                                             \
  {                                                                                              \
    sizeof(tersum_exchange_options_t), NULL, NULL, NULL, 0, 0, 0, 0, NULL, TERSUM_AVERAGE, 0, 0, \
        0, NULL, 0, 0, 0, 0, 0                                                                   \
  }

/** One gradient of a bucket that is handed over. */
typedef struct tersum_submission {
  size_t gradient; /**< index in the list given at creation */
  void* data;      /**< its elements, as they were registered */
} tersum_submission_t;

/** Counters since the exchange was made. */
typedef struct tersum_exchange_statistics {
  size_t size;               /**< sizeof(tersum_exchange_statistics_t), set by the caller */
  uint64_t steps;            /**< steps that have ended */
  uint64_t sent_bytes;       /**< bytes that this rank has sent */
  uint64_t dense_bytes;      /**< what a dense fp32 all-reduce would have sent */
  uint64_t slices;           /**< slices exchanged */
  uint64_t overdrawn_slices; /**< started beyond the credit, because another rank had started */
  uint64_t link_sent_bytes;  /**< the part of sent_bytes that has gone to other hosts */
} tersum_exchange_statistics_t;

/** Makes an exchange of gradients[gradient_count]. Blocks until all ranks have called it. They give
 * equal gradients and options, or all get TERSUM_MISMATCH. `options` may be NULL. The exchange
 * works on after tersum_comm_destroy(). Free it with tersum_exchange_destroy(). */
TERSUM_API int tersum_exchange_create(tersum_comm_t* comm, const tersum_gradient_t* gradients,
                                      size_t gradient_count,
                                      const tersum_exchange_options_t* options,
                                      tersum_exchange_t** exchange);

/** Index of the gradient `key` in the list given at creation. */
TERSUM_API int tersum_exchange_index(const tersum_exchange_t* exchange, const char* key,
                                     size_t* index);

/** Hands data[count] of a gradient over. When its exchange has ended, `data` holds the average (or
 * sum) over all ranks; if it fails, `data` is unchanged. Leave the memory alone until then.
 * - Never blocks. Wait with tersum_exchange_wait() or tersum_exchange_wait_all().
 * - `work` may be NULL; otherwise free *work with tersum_work_free().
 * - `stream` is a cudaStream_t for GPU memory, NULL for host memory. */
TERSUM_API int tersum_exchange_submit(tersum_exchange_t* exchange, size_t index, void* data,
                                      void* stream, tersum_work_t** work);

/** Hands the gradients of bucket[count] over at once. *work, which may be NULL, ends when all of them
 * have; tersum_exchange_wait() waits for one. All are in host memory, or all on the GPU. Otherwise as
 * tersum_exchange_submit(). After an error none has been handed over. */
TERSUM_API int tersum_exchange_submit_bucket(tersum_exchange_t* exchange,
                                             const tersum_submission_t* bucket, size_t count,
                                             void* stream, tersum_work_t** work);

/** Says that the gradients which have not been submitted have no values in this step: parameters that
 * were not used. All ranks must skip the same ones, or the step ends with TERSUM_MISMATCH. A
 * residual waits for its parameter's next gradient. Never blocks. */
TERSUM_API int tersum_exchange_skip_rest(tersum_exchange_t* exchange);

/** Waits for one gradient of this step and returns its outcome. TERSUM_INVALID_STATE if it was not
 * submitted. TERSUM_TIMEOUT as in tersum_work_wait() without limit. */
TERSUM_API int tersum_exchange_wait(tersum_exchange_t* exchange, size_t index);

/** Waits for all gradients that were submitted in this step and returns the first failure.
 * TERSUM_TIMEOUT as in tersum_exchange_wait(). */
TERSUM_API int tersum_exchange_wait_all(tersum_exchange_t* exchange);

/** Ends the step: waits for pending gradients, then keeps the residuals of error feedback. Fails if
 * a gradient was not submitted or has failed; after a failure call tersum_exchange_rollback(). */
TERSUM_API int tersum_exchange_commit(tersum_exchange_t* exchange);

/** Discards the step: ends pending gradients, then restores the residuals from before. All ranks
 * must discard the same step. */
TERSUM_API int tersum_exchange_rollback(tersum_exchange_t* exchange);

/** Copies the compressors' states and the step number of this rank to buffer[capacity], for a
 * checkpoint. *bytes is their size; with `buffer` NULL that is all. Call it between steps.
 * TERSUM_INVALID_ARGUMENT if the capacity is too small. */
TERSUM_API int tersum_exchange_save(const tersum_exchange_t* exchange, void* buffer,
                                    size_t capacity, size_t* bytes);

/** Restores what tersum_exchange_save() gave on the same rank. Gradients are known by their names:
 * all else may be different now. Call it between steps. TERSUM_INVALID_ARGUMENT, and no change, if the
 * bytes do not fit. Where hosts keep the residuals, it blocks until all ranks have called it. */
TERSUM_API int tersum_exchange_load(tersum_exchange_t* exchange, const void* data, size_t bytes);

/** The same from what all ranks have saved: data[count] of bytes[count], in any order. Now there may
 * be more ranks or fewer. */
TERSUM_API int tersum_exchange_load_all(tersum_exchange_t* exchange, const void* const* data,
                                        const size_t* bytes, size_t count);

/** For jobs that ranks leave and join: what this process has saved, in a job of whatever size, as
 * whatever rank. Call it before the first step. What the ranks owed that have left is lost. With
 * residuals_by_host all ranks call it, and a newcomer gives 0 bytes. */
TERSUM_API int tersum_exchange_take_over(tersum_exchange_t* exchange, const void* data,
                                         size_t bytes);

/** Multiplies all that error feedback owes, and the velocities. Between steps, on all ranks. */
TERSUM_API int tersum_exchange_scale_residuals(tersum_exchange_t* exchange, double factor);

/** *has_state is 0 if no compressor remembers anything. A checkpoint then needs no
 * tersum_exchange_save(): with tersum_exchange_set_step() the run goes on with the same bits. */
TERSUM_API int tersum_exchange_has_state(const tersum_exchange_t* exchange, int* has_state);

/** The next step has this number, which random draws and warm-ups depend on. Between steps, with the
 * same number on all ranks. */
TERSUM_API int tersum_exchange_set_step(tersum_exchange_t* exchange, uint64_t step);

/** Momentum that a gradient's compressor applies. If it is not 0, the optimizer must not apply its
 * own. */
TERSUM_API int tersum_exchange_momentum(const tersum_exchange_t* exchange, size_t index,
                                        double* momentum);

/** Counters since the exchange was made. Set statistics->size first. */
TERSUM_API int tersum_exchange_get_statistics(const tersum_exchange_t* exchange,
                                              tersum_exchange_statistics_t* statistics);

/** Equal on all ranks, and for equal gradients and options. */
TERSUM_API int tersum_exchange_plan_hash(const tersum_exchange_t* exchange, uint64_t* hash);

/** Frees an exchange; NULL is allowed. Call tersum_exchange_wait_all() first. No thread may use the
 * exchange any more. */
TERSUM_API int tersum_exchange_destroy(tersum_exchange_t* exchange);

/* ---- checkpoints, and residuals by name ---- */

/** A view of one rank's checkpoint of an exchange, of any release. Any thread may use it. */
typedef struct tersum_checkpoint tersum_checkpoint_t;

/** What a checkpoint says about itself. */
typedef struct tersum_checkpoint_info {
  size_t size;   /**< sizeof(tersum_checkpoint_info_t), set by the caller */
  uint64_t step; /**< the number of the next step */
  int rank;      /**< who has saved it */
  int ranks;     /**< among how many */
  int sums;      /**< 1: the exchange summed. 0: it averaged, or the format (1 or 2) does not say */
  int has_state; /**< 0: no compressor remembered anything */
} tersum_checkpoint_info_t;

/** What error feedback has yet to send of one gradient, as an addend to one rank's next gradient. */
typedef struct tersum_residual {
  const char* key;     /**< the gradient's name */
  const float* values; /**< in host memory */
  size_t count;        /**< of the values */
} tersum_residual_t;

/** Reads data[bytes], which must stay until tersum_checkpoint_destroy(). TERSUM_INVALID_ARGUMENT
 * unless they are intact: see tersum_last_error_reason(). */
TERSUM_API int tersum_checkpoint_open(const void* data, size_t bytes,
                                      tersum_checkpoint_t** checkpoint);

/** Set info->size first. */
TERSUM_API int tersum_checkpoint_get_info(const tersum_checkpoint_t* checkpoint,
                                          tersum_checkpoint_info_t* info);

/** (*residuals)[*count], in memory of the checkpoint: those of the gradients whose state is one
 * array. Over all ranks' checkpoints they add up to all that was owed. TERSUM_INVALID_ARGUMENT for
 * formats 1 and 2, which name no gradients. */
TERSUM_API int tersum_checkpoint_residuals(tersum_checkpoint_t* checkpoint,
                                           const tersum_residual_t** residuals, size_t* count);

/** Frees the view; NULL is allowed. */
TERSUM_API int tersum_checkpoint_destroy(tersum_checkpoint_t* checkpoint);

/** Changes the checkpoint data[bytes] so that it loads at `step`, and with its residuals alone. It is
 * for ranks that have saved in different steps: all of them do it. Formats 1 and 2 are refused. */
TERSUM_API int tersum_checkpoint_move_to_step(void* data, size_t bytes, uint64_t step);

/** This rank's residuals become residuals[count], and those of other gradients zero. Compressors
 * without error feedback take none. Otherwise as tersum_exchange_load(); the step's number stays. */
TERSUM_API int tersum_exchange_set_residuals(tersum_exchange_t* exchange,
                                             const tersum_residual_t* residuals, size_t count);

/** As tersum_exchange_commit(), but gradients[count] keep their residuals from before the step. */
TERSUM_API int tersum_exchange_commit_without(tersum_exchange_t* exchange, const size_t* gradients,
                                              size_t count);

/** As tersum_exchange_save() before the current step, or at the mark if tersum_exchange_keep_copy()
 * has made a copy. It neither waits for that step nor ends it. */
TERSUM_API int tersum_exchange_save_committed(const tersum_exchange_t* exchange, void* buffer,
                                              size_t capacity, size_t* bytes);

/** Drops all that compressors remember, and counts the steps from 0. Between steps, on all ranks. */
TERSUM_API int tersum_exchange_reset(tersum_exchange_t* exchange);

#ifdef __cplusplus
}
#endif
