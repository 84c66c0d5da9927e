/* Part of the C interface: communicators, collectives, and handles on pending operations. Include
 * tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include "tersum/c_base.h"

#ifdef __cplusplus
extern "C" {
#endif

/** A fixed group of ranks. Any thread may use it. All ranks must make the calls on it in the same
 * order. */
typedef struct tersum_comm tersum_comm_t;

/** An operation that runs in the background. Every operation ends: by success, by failure, at its
 * deadline, or with its communicator. Any thread may use the handle, and it may outlive the
 * communicator. */
typedef struct tersum_work tersum_work_t;

/* ---- communicators ---- */

/** Bytes of a ticket, with its end. */
#define TERSUM_TICKET_BYTES 128

/** Writes a ticket: text that says where the ranks of a new job meet. Call it in the process that
 * becomes rank 0; it listens on a free port from then on. Hand the text to the other ranks, and set
 * TERSUM_TICKET to it on all of them. It holds a secret. `config` may be NULL. */
TERSUM_API int tersum_ticket_create(const tersum_config_t* config,
                                    char ticket[TERSUM_TICKET_BYTES]);

/** Joins the job that `config` (NULL: the environment) and the launcher's variables describe.
 * Without a launcher the job has one rank. Blocks until all ranks have joined, at most
 * TERSUM_JOIN_TIMEOUT_MS. Free the communicator with tersum_comm_destroy(). */
TERSUM_API int tersum_connect(const tersum_config_t* config, tersum_comm_t** comm);

/** This process's rank in the group, 0 .. size - 1. */
TERSUM_API int tersum_comm_rank(const tersum_comm_t* comm, int* rank);
/** Number of ranks of the group. */
TERSUM_API int tersum_comm_size(const tersum_comm_t* comm, int* size);
/** The rank in the whole job of this group's `rank`. */
TERSUM_API int tersum_comm_world_rank(const tersum_comm_t* comm, int rank, int* world_rank);

/** Makes a new group of the ranks that give the same `color`, ordered by (key, rank). All ranks of
 * `comm` must call it; it blocks. With color < 0 this rank joins none, and *group is NULL. */
TERSUM_API int tersum_comm_split(tersum_comm_t* comm, int color, int key, tersum_comm_t** group);

/** Settings of one call. Start from TERSUM_CALL_OPTIONS_INIT. */
typedef struct tersum_call_options {
  size_t size;        /**< sizeof(tersum_call_options_t) */
  double pre_scale;   /**< factor of every input element (floating dtypes only); 0: none */
  double post_scale;  /**< factor of every result element (floating dtypes only); 0: none */
  int64_t timeout_ms; /**< deadline of this call in milliseconds; 0: TERSUM_TIMEOUT_MS */
  void* stream;       /**< cudaStream_t for GPU memory; NULL for host memory */
  int stream_ordered; /**< 1 if you never query the work: it is returned as done, and
                       * tersum_comm_status() reports errors. See CallOptions::stream_ordered in
                       * tersum/communicator.hpp. */
  int tag;            /**< of messages and of tersum_comm_create_group(), 0 or more. Messages with
                       * different tags do not wait for each other. */
  int may_spoil;      /**< 1: a failed call may leave anything in the output, which saves large
                       * calls in host memory a copy. 0: it is as it was. */
  const char* compressor; /**< spec for sums, all-gathers and messages, or NULL: c_compressed.h */
  int detached;           /**< 1: a compressed sum of GPU memory does not block: c_compressed.h */
} tersum_call_options_t;

#define TERSUM_CALL_OPTIONS_INIT \
  { sizeof(tersum_call_options_t), 1.0, 1.0, 0, NULL, 0, 0, 0, NULL, 0 }

/** Makes a new group of `count` ranks of this one, in their order. These ranks alone call it, with the
 * same list; it blocks. Groups can be made at the same time in several threads if their members or
 * options->tag differ. If a member does not come, the others get TERSUM_TIMEOUT (after
 * options->timeout_ms), and `comm` stays usable. */
TERSUM_API int tersum_comm_create_group(tersum_comm_t* comm, const int* ranks, size_t count,
                                        const tersum_call_options_t* options,
                                        tersum_comm_t** group);

/** Ends all pending calls on this group, on all ranks, with TERSUM_ABORTED and `reason`. Later
 * calls fail the same way. Does not block. */
TERSUM_API int tersum_comm_abort(tersum_comm_t* comm, const char* reason);
/** Replaces TERSUM_TIMEOUT_MS for this group on this rank: for later calls, for the steps of its
 * exchanges, and for groups that are made of it later. More than a year counts as a year. */
TERSUM_API int tersum_comm_set_timeout(tersum_comm_t* comm, int64_t timeout_ms);
/** TERSUM_OK, or the code of the error that ended this group, which becomes the last error. */
TERSUM_API int tersum_comm_status(const tersum_comm_t* comm);
/** A work that fails with the job's first timeout or lost rank, in whichever rank's call. */
TERSUM_API int tersum_comm_watch(const tersum_comm_t* comm, tersum_work_t** work);

/** Bytes that this rank has sent to others, without headers. Peer-memory calls count the least they
 * must send; graph replays count nothing. */
TERSUM_API int tersum_comm_sent_bytes(const tersum_comm_t* comm, uint64_t* bytes);

/** Frees a communicator; NULL is allowed. No thread may use it any more. Pending work ends with an
 * error. The last communicator of a job says good-bye to the other ranks, which takes at most
 * TERSUM_SHUTDOWN_TIMEOUT_MS. */
TERSUM_API int tersum_comm_destroy(tersum_comm_t* comm);
/** From now on the job says that good-bye on a thread of its own, for which only exit() waits: freeing
 * its last communicator or exchange does not block. Wait for pending work before you free them. */
TERSUM_API int tersum_comm_leave_in_background(tersum_comm_t* comm);

/* ---- collectives ---- */

/* All collectives:
 * - With `work` NULL the call blocks and returns the outcome. Otherwise it returns at once. Free
 *   *work with tersum_work_free(), and leave the buffers alone until the work is done.
 * - Counts are elements of `dtype`. A pointer may be NULL when its count is 0. `options` may be
 *   NULL.
 * - In place means input == output, unless the function says otherwise.
 * - A failed call leaves its input unchanged.
 * - Ranks that disagree about a call (collective, count, dtype, operator, root, scale) all get
 *   TERSUM_MISMATCH. */

/** Reduces input[count] of all ranks into output[count], with the same bits on all. May be in place. */
TERSUM_API int tersum_all_reduce(tersum_comm_t* comm, const void* input, void* output, size_t count,
                                 tersum_dtype_t dtype, tersum_op_t op,
                                 const tersum_call_options_t* options, tersum_work_t** work);

/** Reduces input[count * size] of all ranks; rank r gets part r in output[count]. In place: output
 * is this rank's part of input. */
TERSUM_API int tersum_reduce_scatter(tersum_comm_t* comm, const void* input, void* output,
                                     size_t count, tersum_dtype_t dtype, tersum_op_t op,
                                     const tersum_call_options_t* options, tersum_work_t** work);

/** tersum_reduce_scatter() with counts[r] elements for rank r. All ranks give the same counts, which
 * are copied. */
TERSUM_API int tersum_reduce_scatter_v(tersum_comm_t* comm, const void* input, void* output,
                                       const size_t* counts, tersum_dtype_t dtype, tersum_op_t op,
                                       const tersum_call_options_t* options, tersum_work_t** work);

/** Collects input[count] of all ranks in output[count * size], in rank order. In place: input is
 * this rank's part of output. */
TERSUM_API int tersum_all_gather(tersum_comm_t* comm, const void* input, void* output, size_t count,
                                 tersum_dtype_t dtype, const tersum_call_options_t* options,
                                 tersum_work_t** work);

/** tersum_all_gather() with counts[r] elements from rank r. All ranks give the same counts, which
 * are copied. */
TERSUM_API int tersum_all_gather_v(tersum_comm_t* comm, const void* input, void* output,
                                   const size_t* counts, tersum_dtype_t dtype,
                                   const tersum_call_options_t* options, tersum_work_t** work);

/** Copies data[count] of `root` to data[count] of all ranks. */
TERSUM_API int tersum_broadcast(tersum_comm_t* comm, void* data, size_t count, tersum_dtype_t dtype,
                                int root, const tersum_call_options_t* options,
                                tersum_work_t** work);

/** Reduces input[count] of all ranks into output[count] of `root`. Other ranks' output may be NULL.
 * In place or not. */
TERSUM_API int tersum_reduce(tersum_comm_t* comm, const void* input, void* output, size_t count,
                             tersum_dtype_t dtype, tersum_op_t op, int root,
                             const tersum_call_options_t* options, tersum_work_t** work);

/** Sends part r of input to rank r, which stores it as this rank's part of its output. Each part
 * has `count` elements. Not in place. */
TERSUM_API int tersum_all_to_all(tersum_comm_t* comm, const void* input, void* output, size_t count,
                                 tersum_dtype_t dtype, const tersum_call_options_t* options,
                                 tersum_work_t** work);

/** tersum_all_to_all() with send_counts[r] elements to rank r and receive_counts[r] elements from
 * it. Parts follow each other without gaps. Both lists are copied. */
TERSUM_API int tersum_all_to_all_v(tersum_comm_t* comm, const void* input,
                                   const size_t* send_counts, void* output,
                                   const size_t* receive_counts, tersum_dtype_t dtype,
                                   const tersum_call_options_t* options, tersum_work_t** work);

/** Sends data[count] to `peer`, which is another rank. The n-th send to a peer meets its n-th
 * receive from this rank with the same tag; counts and dtypes must agree. */
TERSUM_API int tersum_send(tersum_comm_t* comm, const void* data, size_t count,
                           tersum_dtype_t dtype, int peer, const tersum_call_options_t* options,
                           tersum_work_t** work);
/** For tersum_receive(): whoever sends first. */
#define TERSUM_ANY_RANK (-1)
/** The other side of tersum_send(). From TERSUM_ANY_RANK it takes the next message with this tag, and
 * tersum_work_source() tells whose it was. Receives that come after it, with this tag, wait for it.
 */
TERSUM_API int tersum_receive(tersum_comm_t* comm, void* data, size_t count, tersum_dtype_t dtype,
                              int peer, const tersum_call_options_t* options, tersum_work_t** work);

/** One end of a message, for tersum_send_receive(). */
typedef struct tersum_message {
  void* data;           /**< what is sent, and stays as it is; or where it goes */
  size_t count;         /**< elements */
  tersum_dtype_t dtype; /**< of the elements */
  int peer;             /**< the rank at the other end, which may be this one */
  int sending;          /**< 1: to the peer; 0: from it */
} tersum_message_t;

/** Sends and receives messages[count] at once: none waits for another one, but those to the same peer
 * keep their order. They meet those of tersum_send() and tersum_receive(), too. What this rank sends
 * to itself it receives in the same call. All are in host memory, or all in GPU memory. */
TERSUM_API int tersum_send_receive(tersum_comm_t* comm, const tersum_message_t* messages,
                                   size_t count, const tersum_call_options_t* options,
                                   tersum_work_t** work);

/** Ends when all ranks have called it. With a stream in `options`: later work in the stream starts
 * when the streams of all ranks have reached the barrier. */
TERSUM_API int tersum_barrier(tersum_comm_t* comm, const tersum_call_options_t* options,
                              tersum_work_t** work);

/* ---- pending operations ---- */

/** *done = 1 once the operation has succeeded or failed; else 0. Does not block. */
TERSUM_API int tersum_work_done(const tersum_work_t* work, int* done);

/** Blocks until the operation has ended, at most timeout_ms milliseconds; negative: without limit.
 * - Returns the operation's outcome with *done = 1.
 * - Returns TERSUM_OK with *done = 0 if it is still pending. It goes on; wait again.
 * - Without limit, `done` may be NULL. An error with *done = 0 means that the gradient cannot
 *   leave ahead of others that were not submitted. The last error names them. */
TERSUM_API int tersum_work_wait(const tersum_work_t* work, int64_t timeout_ms, int* done);

/** Makes `stream` (a cudaStream_t of the current device) wait for the operation instead of the
 * host. By default one stream can wait so; further calls block like tersum_work_wait(). See
 * Work::wait_on() in tersum/work.hpp. TERSUM_UNSUPPORTED without a GPU, and while the stream is
 * captured into a graph. After TERSUM_TIMEOUT the stream does not wait. */
TERSUM_API int tersum_work_wait_on(const tersum_work_t* work, void* stream);

/** TERSUM_OK while the operation is pending and after success. After a failure its code; the
 * failure becomes the last error. Does not block. */
TERSUM_API int tersum_work_status(const tersum_work_t* work);

/** Calls callback(context, code, message) once when the operation has ended. After a success the code
 * is TERSUM_OK and the message "". The callback runs on the engine's thread, or at once on this one
 * if the operation has ended already. It must neither block nor throw. */
TERSUM_API int tersum_work_on_complete(const tersum_work_t* work,
                                       void (*callback)(void* context, int code,
                                                        const char* message),
                                       void* context);

/** The same on another thread, which may block, wait for other operations, and take locks. There are
 * a few threads, and one more whenever all of them block. It fails if no thread can start. */
TERSUM_API int tersum_work_then(const tersum_work_t* work,
                                void (*callback)(void* context, int code, const char* message),
                                void* context);

/** Blocks until the tersum_work_then() callbacks of all ended works have returned, at most timeout_ms;
 * TERSUM_TIMEOUT if they have not. For programs that take away what these use before they exit. */
TERSUM_API int tersum_finish_callbacks(int64_t timeout_ms);

/** Of a tersum_receive(): the rank that has sent the message, in the group. -1 while that is open,
 * and for other operations. */
TERSUM_API int tersum_work_source(const tersum_work_t* work, int* rank);

/** How far the operation has come. Does not block. */
TERSUM_API int tersum_work_stage(const tersum_work_t* work, tersum_stage_t* stage);

/** Frees the handle; NULL is allowed. A pending operation goes on and still uses its buffers. */
TERSUM_API int tersum_work_free(tersum_work_t* work);

#ifdef __cplusplus
}
#endif
