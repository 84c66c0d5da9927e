/* Part of the C interface: what Horovod's interface and other frameworks stand on. Collectives that
 * meet by name, which tersum/named_calls.hpp describes, ranks that come and go, and timeouts that
 * follow a framework's. Include tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include "tersum/c_communicator.h"

#ifdef __cplusplus
extern "C" {
#endif

/** Makes named calls. Any thread may use it. */
typedef struct tersum_named tersum_named_t;

/** What a named call does: one of the values below. Values never change. */
typedef int tersum_named_kind_t;
enum {
  TERSUM_NAMED_ALL_REDUCE = 0,
  TERSUM_NAMED_ADASUM = 1,
  TERSUM_NAMED_ALL_GATHER = 2,
  TERSUM_NAMED_BROADCAST = 3,
  TERSUM_NAMED_ALL_TO_ALL = 4,
  TERSUM_NAMED_REDUCE_SCATTER = 5,
  TERSUM_NAMED_BARRIER = 6
};

/** One tensor of a call, dense and in C's order. */
typedef struct tersum_named_tensor {
  const void* input; /**< of a broadcast: of the root only */
  void* output;      /**< may be the input; all-gather, all-to-all and reduce-scatter ignore it */
  tersum_dtype_t dtype;
  size_t dimensions;   /**< 0: one element */
  const size_t* shape; /**< shape[dimensions] */
} tersum_named_tensor_t;

/** A call. Start from zeros, and set what the call needs. */
typedef struct tersum_named_call {
  size_t size;      /**< sizeof(tersum_named_call_t) */
  const char* name; /**< by which it meets the calls of other ranks */
  tersum_named_kind_t kind;
  const tersum_named_tensor_t* tensors; /**< tensors[count]: all or none of them are exchanged */
  size_t count;
  tersum_op_t op;       /**< of an all-reduce or reduce-scatter */
  int root;             /**< of a broadcast */
  double pre_scale;     /**< factor of every input of a reduction; 0: none */
  double post_scale;    /**< factor of every result of a reduction; 0: none */
  const size_t* splits; /**< of an all-to-all: rows for each rank; NULL: the same number for all */
  int priority;         /**< the lowest goes first */
  const char* remark;   /**< what else must agree between ranks, in words; may be NULL */
  /** Of an all-reduce or reduce-scatter: a spec, or "none". NULL: TERSUM_SUM_COMPRESSOR decides. */
  const char* compressor;
} tersum_named_call_t;

/** All ranks of `comm` call it; it blocks. Free it with tersum_named_destroy(). */
TERSUM_API int tersum_named_create(tersum_comm_t* comm, tersum_named_t** named);

/** Starts a call on host memory. It runs when all ranks have made a call of this name. Free *work with
 * tersum_work_free(), and leave the tensors' memory alone until the work is done.
 * TERSUM_INVALID_ARGUMENT if a call of this name is pending on this rank. */
TERSUM_API int tersum_named_start(tersum_named_t* named, const tersum_named_call_t* call,
                                  tersum_work_t** work);

/** The same for tensors on a GPU that are ready behind all that is in `stream` (a cudaStream_t; NULL
 * is the default stream). See NamedCalls::start() in tersum/named_calls.hpp. */
TERSUM_API int tersum_named_start_on_gpu(tersum_named_t* named, const tersum_named_call_t* call,
                                         void* stream, tersum_work_t** work);

/** This rank makes no more calls until all ranks have joined, which ends the work. With `everything` 1
 * the others can go on with all collectives without it, with 0 with all-reduces only. */
TERSUM_API int tersum_named_join(tersum_named_t* named, int everything, tersum_work_t** work);

/** As NamedCalls::set_match_timeout(). 0: no limit, which is the default. */
TERSUM_API int tersum_named_set_match_timeout(tersum_named_t* named, int64_t timeout_ms);

/** Result `tensor` of a call that makes memory for its results, and has succeeded: *data, 64-byte
 * aligned, and rows[size of the communicator], which came from each rank (of a reduce-scatter: went
 * there). The memory lives until tersum_work_free(). */
TERSUM_API int tersum_named_result(const tersum_work_t* work, size_t tensor, void** data,
                                   size_t* rows);

/** For a call on a GPU: puts a copy of that result to the GPU memory `to` into `stream`, a stream of
 * the current device. Its memory is freed when that is done, so each can be taken once. */
TERSUM_API int tersum_named_take_result(const tersum_work_t* work, size_t tensor, void* to,
                                        void* stream);

/** Of tersum_named_join(), when it has ended: the rank that has joined last. */
TERSUM_API int tersum_named_last_joined(const tersum_work_t* work, int* rank);

/** Bytes that this rank has sent for its calls, without headers. */
TERSUM_API int tersum_named_sent_bytes(const tersum_named_t* named, uint64_t* bytes);

/** Frees it; NULL is allowed. Pending calls end with TERSUM_ABORTED. */
TERSUM_API int tersum_named_destroy(tersum_named_t* named);

/* ---- ranks that come and go ---- */

/** A process's place in an elastic job whose program recovers by itself. It gets a new communicator
 * for each epoch; only one group of ranks ever does. Unlike tersum_elastic_t it neither copies state
 * nor agrees on steps: a call that fails on one rank may have succeeded on another. One thread at a
 * time, but for tersum_membership_abort(). */
typedef struct tersum_membership tersum_membership_t;

/** Listens. `listen` and `join` are those of tersum_elastic_options_t; NULL or "" stand for
 * TERSUM_ELASTIC_LISTEN and TERSUM_ELASTIC_JOIN, which tersum-run --elastic sets. `config` may be
 * NULL. Free it with tersum_membership_destroy(). */
TERSUM_API int tersum_membership_create(const char* listen, const char* join, int min_ranks,
                                        const tersum_config_t* config,
                                        tersum_membership_t** membership);

/** Gives the communicator of the next epoch, in which older members have lower ranks. Destroy the last
 * one first. It blocks until the living members have called it, and are at least the largest
 * `min_ranks` of any; at the job's start until all ranks of its tersum-run are there. If that one
 * runs all ranks of the job, it ends those that wait in vain, and newcomers wait without limit. After
 * any error but TERSUM_INVALID_ARGUMENT this process has left the job. */
TERSUM_API int tersum_membership_next(tersum_membership_t* membership, int64_t timeout_ms,
                                      tersum_comm_t** comm);

/** *has_news is 1 if newcomers wait or a member is lost, else 0. Ranks learn that at different times:
 * let one of them tell all to call tersum_membership_next(). */
TERSUM_API int tersum_membership_has_news(tersum_membership_t* membership, int* has_news);

/** Ends tersum_membership_next() with TERSUM_ABORTED, now and later. Any thread. */
TERSUM_API int tersum_membership_abort(tersum_membership_t* membership);

/** Leaves the job, and frees it; NULL is allowed. */
TERSUM_API int tersum_membership_destroy(tersum_membership_t* membership);

/* ---- groups of a framework ---- */

/** As tersum_comm_set_timeout(), for a group that stands for a framework's process group.
 * - Groups that are made of `comm` from now on follow its later timeouts too, until they get their
 *   own. So do the groups that exchanges and the library's other objects make for themselves.
 * - Unless the environment sets TERSUM_HEARTBEAT_TIMEOUT_MS, this rank's heartbeat timeout becomes
 *   the longest timeout of such groups in the job, and at least 5 s. */
TERSUM_API int tersum_comm_lead_timeouts(tersum_comm_t* comm, int64_t timeout_ms);

/** For a front end that is about to send gradients by plain collectives, because nothing has named
 * a compressor. If TERSUM_AUTO names one, rank 0 logs once that TERSUM_COMPRESSOR is the variable
 * to set. A gradient exchange does that by itself. Never blocks. */
TERSUM_API int tersum_comm_warn_of_auto(const tersum_comm_t* comm);

#ifdef __cplusplus
}
#endif
