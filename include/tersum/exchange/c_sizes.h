/* Tersum's C interface: what the library would decide and take, for a front end that plans a job.
 * Conventions: tersum.h. */
#pragma once

#include "tersum/c_compressed.h"
#include "tersum/c_exchange.h"

#ifdef __cplusplus
extern "C" {
#endif

/** Sets *id to a text that is equal for exactly the processes that the library would count as one
 * host. It follows TERSUM_HOST_ID and TERSUM_EMULATE, and otherwise tells containers apart. `rank`
 * is this process's rank in the job. The text lasts until this thread's next call. */
TERSUM_API int tersum_host_id(int rank, const char** id);

/** For a program that has just loaded UCX with UCX_MEM_EVENTS=no, and has unset it again:
 * installs UCX's memory hooks if this host and the environment allow RDMA, which is slower without
 * them. They overwrite functions of the C library, so call it before other threads start. */
TERSUM_API int tersum_rdma_install_hooks(void);

/** Sets *was_used to whether a communicator of this process has chosen RDMA since the last
 * tersum_rdma_avoid(). What UCX chooses when it carries all data does not count. */
TERSUM_API int tersum_rdma_was_used(int* was_used);

/** Makes the communicators that this process connects from now on use TCP where they would have
 * chosen RDMA. Their other ranks follow, and need not call it. */
TERSUM_API int tersum_rdma_avoid(void);

/** Describes what one group of ranks is to carry, with its tensors on GPUs. */
typedef struct tersum_load {
  size_t size;               /**< set it to sizeof(tersum_load_t) */
  const int* ranks_on_hosts; /**< [hosts]; each is 1 or more */
  size_t hosts;
  size_t slice_bytes;  /**< as in the options of an exchange, and as a limit of delta's rounds */
  size_t credit_bytes; /**< 0 stands for the usual size in both; no setting is read */

  const char* compressor; /**< of the gradients, which are reduced in place; NULL stands for none */
  uint64_t gradient_elements;
  uint64_t gradient_bytes;
  size_t exchanges; /**< They are spread over so many exchanges. The sizes hold for any number. */
  int has_owners;   /**< 1: each rank gets only its shard of the sums */
  int has_rules;    /**< 1: some gradients may have any other compressor */

  uint64_t weight_bytes; /**< of the results that a tersum_delta_t remembers; 0 if there is none */
  /** The largest tersum_row_length() of the gradients, since `lean` cuts no tile of rows. */
  uint64_t longest_row;
} tersum_load_t;

/** What a load takes. Where the ranks differ, each size is that of the rank with the most. */
typedef struct tersum_sizes {
  size_t size; /**< set it to sizeof(tersum_sizes_t) */
  uint64_t slice_bytes;
  uint64_t credit_bytes;
  /** The exchanges' buffers on a GPU. It is close for `lean`, `qint` and `none` between hosts, and an upper
   * bound otherwise. */
  uint64_t exchange_bytes;
  uint64_t state_bytes; /**< an upper bound of the compressor's state on a GPU */
  uint64_t round_bytes; /**< what one round of delta covers of a rank's share */
  uint64_t delta_bytes; /**< delta's buffers on a GPU */
  uint64_t share_bytes; /**< a rank's share of the weights, wherever it lies */
} tersum_sizes_t;

/** Sets *length to the elements of a row of a tensor with shape[dimensions], as `lean` takes it. That
 * is 0 if it has too few rows for scales of its columns. */
TERSUM_API int tersum_row_length(const size_t* shape, size_t dimensions, uint64_t* length);

/** Works the sizes out for any number of ranks. It needs no GPU and no connection, and allocates
 * none of these buffers. */
TERSUM_API int tersum_sizes_of(const tersum_load_t* load, tersum_sizes_t* sizes);

/** Says how an exchange cuts its gradients: a slice has about *slice_bytes at most, unless its
 * compressor cannot cut it, and slices of *credit_bytes may be in flight. */
TERSUM_API int tersum_exchange_get_slices(const tersum_exchange_t* exchange, uint64_t* slice_bytes,
                                          uint64_t* credit_bytes);

/** Sets buckets[i] to the number of the bucket in which gradient i travels. `count` is the number of
 * gradients. A gradient's result arrives once all ranks have submitted its whole bucket. Under the
 * policy `dear` that takes all gradients, so all get the number 0. With TERSUM_PLAN=auto, the first
 * submission of a step can change the buckets. */
TERSUM_API int tersum_exchange_get_buckets(const tersum_exchange_t* exchange, int* buckets,
                                           size_t count);

/** A preset names an intent, and Muon needs more bits than some presets send. Sets *added to the
 * rules that must come before `rules` if Muon takes the gradients `keys`[count], or to "" if these
 * keep their compressors. No setting is read. The text lasts until this thread's next call. */
TERSUM_API int tersum_rules_for_muon(const char* compressor, const char* rules,
                                     const char* const* keys, size_t count, const char** added);

/** How a tersum_delta_t has worked on this rank so far. */
typedef struct tersum_delta_rounds {
  size_t size;                 /**< set it to sizeof(tersum_delta_rounds_t) */
  uint64_t round_bytes;        /**< what one round covers of this rank's share */
  uint64_t largest_call_bytes; /**< of a call's whole result */
  uint64_t most_calls;         /**< that were in flight together */
} tersum_delta_rounds_t;

TERSUM_API int tersum_delta_get_rounds(const tersum_delta_t* delta, tersum_delta_rounds_t* rounds);

/** *is_of_plan becomes 1 if data[bytes] were saved by an exchange with the plan of this one. Only
 * then does loading keep what is no residual, such as the factors of powersgd. *has_sizes becomes 0 if
 * loading would drop a residual because its gradient has another size. */
TERSUM_API int tersum_exchange_is_of_plan(const tersum_exchange_t* exchange, const void* data,
                                          size_t bytes, int* is_of_plan, int* has_sizes);

#ifdef __cplusplus
}
#endif
