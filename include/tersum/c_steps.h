/* Part of the C interface: the measurements of optimizer steps, which a front end reports. The
 * metrics, tersum-status and the timeline show them. Include tersum/tersum.h, which says what holds
 * for all functions. All communicators of a process share its steps, and no function here blocks. */
#pragma once

#include "tersum/c_base.h"

#ifdef __cplusplus
extern "C" {
#endif

/** What the compute stream does during a span. Values never change. */
enum {
  TERSUM_PHASE_INPUT = 0, /**< the time before a forward pass, such as data loading */
  TERSUM_PHASE_FORWARD = 1,
  TERSUM_PHASE_BACKWARD = 2,
  TERSUM_PHASE_OPTIMIZER = 3,
  TERSUM_PHASE_INPUT_AND_FORWARD = 4, /**< for a front end that cannot tell these two apart */
  TERSUM_PHASE_WAIT = 5,  /**< it is idle until a collective ends; other phases may contain this */
  TERSUM_PHASE_LOADER = 6 /**< a data loader fetches a batch; other phases may contain this */
};

/** Times are seconds of CLOCK_MONOTONIC. */
typedef struct tersum_span {
  int phase;
  double begin, end;
} tersum_span_t;

/** One rank's communication in a step. With several hosts, only bytes between hosts count. */
typedef struct tersum_step_traffic {
  double micro_batches;      /**< the backward passes */
  double sent_micro_batches; /**< those whose gradients were sent */
  double sent_bytes;
  double dense_bytes;        /**< what the rank would have sent without Tersum */
  double weight_bytes;       /**< the part of sent_bytes that is all-gathers of weights */
  double dense_weight_bytes; /**< that part of dense_bytes */
} tersum_step_traffic_t;

/** One rank's optimizer step, from the end of the previous update to the end of its own. */
typedef struct tersum_step_record {
  size_t size;
  int rank; /**< the global rank by which users know this process */
  double begin, end;
  const tersum_span_t* spans; /**< Waits must not overlap each other. */
  size_t span_count;
  tersum_step_traffic_t traffic;
  const char* job; /**< a JSON object with the job's settings for tersum-plan, or NULL */
} tersum_step_record_t;

/** Means over recent steps. Ranks report their steps to rank 0 of each communicator in the
 * background. On other ranks the figures are their own, and all waits count as exposed. */
typedef struct tersum_step_summary {
  size_t size;
  size_t steps; /**< how many steps the means cover; if 0, the other fields are unchanged */
  double compute_seconds, exposed_seconds, straggler_seconds; /**< They add up to the step time. */
  double waited_seconds;  /**< this rank's own wait, for communication and for slower ranks */
  int slowest_rank;       /**< the rank that causes most of straggler_seconds, or -1 */
  const char* bottleneck; /**< "compute-bound", "network-bound" or "straggler"; static memory */
  tersum_step_traffic_t traffic; /**< of the average rank */
} tersum_step_summary_t;

/** Counts a completed optimizer step. */
TERSUM_API int tersum_step_count(void);

/** Reports the measurements of the oldest step that has none yet. On a GPU they are known later
 * than the step's end. */
TERSUM_API int tersum_step_report(const tersum_step_record_t* step);

/** Summarises the last `steps` steps, of which it keeps 256. It omits the job's first two steps if
 * there are later ones. */
TERSUM_API int tersum_step_summarise(size_t steps, tersum_step_summary_t* summary);

#ifdef __cplusplus
}
#endif
