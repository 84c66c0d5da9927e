/* Tersum's C interface: sums, all-gathers and messages that travel compressed. Conventions: tersum.h.
 *
 * tersum_all_reduce(), tersum_reduce_scatter(), tersum_reduce_scatter_v(), tersum_all_gather() and
 * messages take a spec in tersum_call_options_t::compressor. With "none" they are exact. With NULL,
 * TERSUM_SUM_COMPRESSOR decides for sums and averages of 64 KiB or more between hosts. A compressed
 * sum of GPU memory blocks until it is done. With `detached` it returns at once, and its stream does
 * not wait for it. CallOptions in tersum/communicator.hpp has the rules.
 *
 * tersum_delta_all_gather() loses nothing: it sends what has changed. */
#pragma once

#include "tersum/c_communicator.h"

#ifdef __cplusplus
extern "C" {
#endif

/** The bytes in which `count` elements travel to one rank under the spec `compressor`. For methods
 * whose size depends on the values it is the upper bound; tersum_comm_sent_bytes() has what was
 * sent. TERSUM_INVALID_ARGUMENT for a spec or dtype that such a call would refuse. */
TERSUM_API int tersum_compressed_bytes(const char* compressor, size_t count, tersum_dtype_t dtype,
                                       size_t* bytes);

/** An all-gather that remembers. DeltaGather in tersum/named_calls.hpp has the rules. */
typedef struct tersum_delta tersum_delta_t;

/** Where the tensors are, and where the copies are kept. */
typedef enum tersum_delta_place {
  TERSUM_DELTA_HOST = 0,   /**< both are in host memory */
  TERSUM_DELTA_PINNED = 1, /**< tensors are on the current GPU, and copies in pinned memory */
  TERSUM_DELTA_DEVICE = 2  /**< both are on the current GPU */
} tersum_delta_place_t;

/** Of one rank, so far. */
typedef struct tersum_delta_statistics {
  size_t size;               /**< set it to sizeof(tersum_delta_statistics_t) */
  uint64_t sent_bytes;       /**< to other ranks, without the transport's headers */
  uint64_t link_sent_bytes;  /**< those of them that went to other hosts */
  uint64_t capacity_bytes;   /**< what each host may keep; 0 inside one host */
  uint64_t remembered_bytes; /**< what each host keeps */
  uint64_t mended_pieces;    /**< failed their hash here, and came again whole */
  uint64_t cpu_bytes;        /**< weights, masks and differences that the CPU has passed over */
} tersum_delta_statistics_t;

/** All ranks call it; it blocks. keys[count] get their memory now: bytes[count] are the sizes of
 * their whole results. Both may be NULL if count is 0. `local_ranks`: the processes on this host that
 * keep such copies; 0: those of this job, or all that the launcher has started there.
 * On a GPU, a call works through at most `round_bytes` of a share at a time. That can only lower
 * the usual size, 0 leaves it, and the rank with the least decides.
 * Give it back with tersum_delta_destroy(). */
TERSUM_API int tersum_delta_create(tersum_comm_t* comm, const char* const* keys,
                                   const size_t* bytes, size_t count, int local_ranks,
                                   tersum_delta_place_t place, size_t round_bytes,
                                   tersum_delta_t** delta);

/** Collects input[bytes] of all ranks in output[bytes * ranks]. Between hosts only travels what has
 * changed since the last call with this key. With `work` NULL it blocks.
 * Tensors on a GPU are ready behind all that is in `stream` (a cudaStream_t) now, and when the work
 * is done, any stream may use the output. For host memory `stream` is NULL. */
TERSUM_API int tersum_delta_all_gather(tersum_delta_t* delta, const char* key, const void* input,
                                       void* output, size_t bytes, void* stream,
                                       tersum_work_t** work);

/** Lets each host keep at most `bytes` of copies. It can only lower that limit, and frees nothing.
 * Keys that do not fit then travel whole, without a warning. All ranks give the same number. */
TERSUM_API int tersum_delta_limit(tersum_delta_t* delta, uint64_t bytes);

/** One of the contiguous tensors that a framework lays end to end as its input of an all-gather. */
typedef struct tersum_delta_shard {
  const void* data;
  size_t count; /**< of elements */
  tersum_dtype_t dtype;
  tersum_dtype_t sent_as; /**< `dtype`, or fp16 or bf16 to which fp32 is rounded to nearest */
} tersum_delta_shard_t;

/** Finds out on all ranks whether an all-gather that has started early has sent the present weights.
 *
 * It compares sent[bytes] with shards[shard_count], which lie in the memory that `delta` takes. In
 * host memory it does that before it returns, and on a GPU by one kernel in `stream`. If any bit or
 * the length differs, it raises votes[0] to at least `if_changed`. A NaN that is cast may count as
 * changed. Then votes[count] get their maxima over `voters`, whose other ranks may take part by
 * tersum_all_reduce() with TERSUM_INT64 and TERSUM_MAX. The votes lie in host memory, and belong to
 * the call until its work is done. With `work` NULL it blocks. */
TERSUM_API int tersum_delta_vote(tersum_delta_t* delta, const void* sent, size_t bytes,
                                 const tersum_delta_shard_t* shards, size_t shard_count,
                                 void* stream, int64_t if_changed, tersum_comm_t* voters,
                                 int64_t* votes, size_t count, tersum_work_t** work);

TERSUM_API int tersum_delta_get_statistics(const tersum_delta_t* delta,
                                           tersum_delta_statistics_t* statistics);

/** Frees the copies. Pending calls end with TERSUM_ABORTED. NULL is allowed. */
TERSUM_API int tersum_delta_destroy(tersum_delta_t* delta);

/** Finds how many more bytes each host may keep in `place`, from the budget that also bounds the
 * copies of a tersum_delta_t. `taken` is what each host already keeps there, such as their
 * remembered_bytes. All ranks call it; it blocks, and the host with the least memory decides. */
TERSUM_API int tersum_share_room(tersum_comm_t* comm, tersum_delta_place_t place, uint64_t taken,
                                 uint64_t* bytes);

/** Pinned memory of the kind in which a tersum_delta_t keeps this rank's share. */
typedef struct tersum_share tersum_share_t;

/** Pins *data[bytes] for the current GPU. A forked child does not get these pages. It may fail with
 * TERSUM_OUT_OF_MEMORY. Give it back with tersum_share_destroy(). */
TERSUM_API int tersum_share_create(size_t bytes, tersum_share_t** share, void** data);

/** Frees the memory, which no stream may use any more. NULL is allowed. */
TERSUM_API int tersum_share_destroy(tersum_share_t* share);

#ifdef __cplusplus
}
#endif
