/* Part of the C interface: jobs whose ranks may be started and killed at any time. ElasticJob in
 * tersum/elastic_job.hpp describes each call and its errors. Include tersum/tersum.h, which says what
 * holds for all functions. */
#pragma once

#include "tersum/c_exchange.h"
#include "tersum/c_sync.h"

#ifdef __cplusplus
extern "C" {
#endif

/** Averages gradients over whichever ranks are there. One thread at a time, but for
 * tersum_elastic_abort(). In every step:
 *   tersum_elastic_begin_step(job, &step);
 *   tersum_elastic_submit(job, 0, index, gradient, NULL);    for each gradient
 *   tersum_elastic_finish_step(job, &step);                  if step.member_count > 0: the update */
typedef struct tersum_elastic tersum_elastic_t;

/** How a process gets into the job. Start from zeros, and set `size`. Texts are copied. */
typedef struct tersum_elastic_options {
  size_t size;        /**< sizeof(tersum_elastic_options_t) */
  const char* listen; /**< "host:port" of this process; NULL: a free port */
  const char* join;   /**< addresses of members, comma-separated; NULL: TERSUM_ROOT, or a new job */
  int min_ranks;      /**< with fewer the job waits for more; 0: 1 */
  /** Points *data to the program's state, of *bytes bytes, for a newcomer. It is copied before the
   * call on the job returns. Returns 0, or else this rank leaves the job with TERSUM_ABORTED. */
  int (*save)(void* user, const void** data, size_t* bytes);
  /** Replaces the program's state by what `save` has given on a member. Returns the same. */
  int (*load)(void* user, const void* data, size_t bytes);
  void* user;
  /** NULL, or it gives a hash of the state, and returns the same. Then the program replays steps. */
  int (*hash)(void* user, uint64_t* hash);
  int64_t grace_ms; /**< after so long a step goes on without the slowest ranks; 0: never */
  /** NULL, or it spares a copy of the state: `save` then only sets *bytes, and this function is
   * called next, and writes the state into so many zero bytes at `data`. Returns the same. */
  int (*write)(void* user, void* data, size_t bytes);
} tersum_elastic_options_t;

/** Who makes a step, or has made it. */
typedef struct tersum_elastic_step {
  uint64_t number; /**< how many steps of the job have counted before it */
  uint64_t epoch;  /**< grows when the members change */
  uint64_t id;     /**< of this process; another one after it was refused */
  /** Ids by rank, the oldest first. Valid until the next step is begun or finished. */
  const uint64_t* members;
  size_t member_count;
  const uint64_t* late; /**< after the step: whose gradients count in a later one. Valid as long */
  size_t late_count;
  int is_over; /**< before the step: it is only replayed here. Submit zeros, and make the update */
} tersum_elastic_step_t;

/** Listens; the first tersum_elastic_begin_step() joins. `config` may be NULL. Free the job with
 * tersum_elastic_destroy(). */
TERSUM_API int tersum_elastic_create(const tersum_elastic_options_t* options,
                                     const tersum_config_t* config, tersum_elastic_t** job);

/** The same for a member of several ranks: those of `member`, which all call it. */
TERSUM_API int tersum_elastic_create_member(const tersum_elastic_options_t* options,
                                            tersum_comm_t* member, const tersum_config_t* config,
                                            tersum_elastic_t** job);

/** Where this process listens, as "host:port". Valid as long as the job. */
TERSUM_API int tersum_elastic_address(const tersum_elastic_t* job, const char** address);

/** Declares gradients[count] that are averaged together, before the first step.
 * *exchange is their number: 0, 1, ... `options` may be NULL. */
TERSUM_API int tersum_elastic_add_exchange(tersum_elastic_t* job,
                                           const tersum_gradient_t* gradients, size_t count,
                                           const tersum_exchange_options_t* options,
                                           size_t* exchange);

/** As tersum_exchange_momentum(), for gradient `index` of an exchange. */
TERSUM_API int tersum_elastic_momentum(const tersum_elastic_t* job, size_t exchange, size_t index,
                                       double* momentum);

/** Between steps, when the program's state is whole. Lets newcomers in. All ranks get the same
 * members, among which to divide the step's work. */
TERSUM_API int tersum_elastic_begin_step(tersum_elastic_t* job, tersum_elastic_step_t* step);

/** A hash of what must be equal on all ranks. Who differs from most gets TERSUM_MISMATCH. */
TERSUM_API int tersum_elastic_set_check(tersum_elastic_t* job, uint64_t hash);

/** The next step to be finished waits for ranks that are slow or behind, too. */
TERSUM_API int tersum_elastic_wait_for_all(tersum_elastic_t* job);

/** Hands a gradient over, until the step is finished. Never blocks. GPU memory is read once the
 * present work of `stream` (a cudaStream_t) is done. For host memory `stream` is NULL. */
TERSUM_API int tersum_elastic_submit(tersum_elastic_t* job, size_t exchange, size_t index,
                                     void* data, void* stream);

/** In place of all submits: this rank has nothing for the step, and makes no update. */
TERSUM_API int tersum_elastic_skip(tersum_elastic_t* job, size_t exchange);

/** Blocks until the gradients hold the average of step->members. If there are none, the step has not
 * counted here, and the gradients are unchanged. */
TERSUM_API int tersum_elastic_finish_step(tersum_elastic_t* job, tersum_elastic_step_t* step);

/** As tersum_sync_create(), before the job's first step. Each sync round is a step of the job. */
TERSUM_API int tersum_sync_create_elastic(tersum_elastic_t* job,
                                          const tersum_sync_parameter_t* parameters, size_t count,
                                          const char* method, tersum_sync_t** sync);

/** The step that was finished last, as a sync round does it. All zeros if another one has begun. */
TERSUM_API int tersum_elastic_finished_step(tersum_elastic_t* job, tersum_elastic_step_t* step);

/** As tersum_exchange_get_velocity() and tersum_exchange_set_velocity(). Velocities are equal on all
 * ranks, so they belong into the state for newcomers. The callbacks may call these. */
TERSUM_API int tersum_elastic_get_velocity(const tersum_elastic_t* job, size_t exchange,
                                           size_t index, void* values);
TERSUM_API int tersum_elastic_set_velocity(tersum_elastic_t* job, size_t exchange, size_t index,
                                           const void* values);

/** Multiplies the residuals and velocities of an exchange before its next step. */
TERSUM_API int tersum_elastic_scale_residuals(tersum_elastic_t* job, size_t exchange,
                                              double factor);

/** *has_state is 0 if no compressor remembers anything between steps. */
TERSUM_API int tersum_elastic_has_state(const tersum_elastic_t* job, int* has_state);

/** Between steps: points *data to this rank's residuals and step numbers, of *bytes bytes. They are
 * valid until the next call that takes the job. */
TERSUM_API int tersum_elastic_save(tersum_elastic_t* job, const void** data, size_t* bytes);

/** Between steps, on the first member: gets what tersum_elastic_save() gives on each of the others, as
 * tersum_elastic_gather() gets its parts. *count is 0 elsewhere, or unless all can be had. */
TERSUM_API int tersum_elastic_fetch(tersum_elastic_t* job, const void* const** data,
                                    const size_t** bytes, size_t* count);

/** Restores `count` results of tersum_elastic_save(): data[i], of bytes[i] bytes. */
TERSUM_API int tersum_elastic_load(tersum_elastic_t* job, const void* const* data,
                                   const size_t* bytes, size_t count, int of_this_rank);

/** Between steps: gives own[own_bytes] to all members that call it. It gets *count parts:
 * (*data)[i], of (*bytes)[i] bytes. They are valid until the next call that takes the job. */
TERSUM_API int tersum_elastic_gather(tersum_elastic_t* job, const void* own, size_t own_bytes,
                                     const void* const** data, const size_t** bytes, size_t* count);

/** Between steps: hands this rank's residuals to one that stays, and leaves. */
TERSUM_API int tersum_elastic_leave(tersum_elastic_t* job);

/** Ends a call that waits with TERSUM_ABORTED, and all later ones. Any thread. */
TERSUM_API int tersum_elastic_abort(tersum_elastic_t* job);

/** Counters of this rank, over all exchanges and epochs. Set statistics->size first. */
TERSUM_API int tersum_elastic_get_statistics(const tersum_elastic_t* job,
                                             tersum_exchange_statistics_t* statistics);

/** Frees it; NULL is allowed. If it has not left, the others go on as if its process had died. */
TERSUM_API int tersum_elastic_destroy(tersum_elastic_t* job);

#ifdef __cplusplus
}
#endif
