/* Part of the C interface: rank 0 fetches the other ranks' state, to write a checkpoint alone.
 * Include tersum/tersum.h, which says what holds for all functions.
 *
 * A thread of the library answers on each other rank. So their programs make no call, and may be
 * anywhere: in a barrier, in the next step, or in tersum_fetch_finish() at their end. */
#pragma once

#include "tersum/c_exchange.h"

#ifdef __cplusplus
extern "C" {
#endif

/** How long rank 0 waits for the other ranks. NULL and 0 stand for the defaults. */
typedef struct tersum_fetch_deadlines {
  int64_t silence_ms; /**< for a sign of life from a rank. Default: 10 s */
  int64_t total_ms;   /**< for all answers. Default: as long as they keep arriving */
} tersum_fetch_deadlines_t;

/** A list of saved states. Free it with tersum_states_destroy(). */
typedef struct tersum_states tersum_states_t;

/** Finds the number of states, and what they lack. *missing is "" if they lack nothing, and lives as
 * long as `states`. */
TERSUM_API int tersum_states_describe(const tersum_states_t* states, size_t* count,
                                      const char** missing);

/** Finds the state at `index`. (*data)[*bytes] lives as long as `states`. */
TERSUM_API int tersum_states_get(const tersum_states_t* states, size_t index, const void** data,
                                 size_t* bytes);

/** Frees the list; NULL is allowed. */
TERSUM_API int tersum_states_destroy(tersum_states_t* states);

/* ---- the state of an exchange ---- */

/** Lets rank 0 fetch this exchange's state. Blocks until all ranks have called it, unless there is
 * no state or only one rank. After tersum_exchange_destroy(), a rank keeps that state until rank 0
 * has destroyed its exchange too. */
TERSUM_API int tersum_exchange_offer_state(tersum_exchange_t* exchange);

/** Returns what this rank should write to a checkpoint. It needs
 * tersum_exchange_offer_state(), and is not collective. The states are those of this rank's last
 * commit, so an open step is left out. So are the steps that tersum_exchange_load_copy() would undo then.
 *
 * The first state is this rank's own, as tersum_exchange_save() gives it. On rank 0 there follow
 * those of the other ranks. With three ranks or more, one merged state of all ranks replaces these
 * if they would not fit the memory that is free, or if `is_exact` is 0 and the compressors remember
 * only residuals. If a rank does not answer, or memory lacks, the call succeeds with the first state
 * alone, and tersum_states_describe() gives the reason. TERSUM_OUT_OF_MEMORY if not even that fits.
 *
 * All states are as they would be after tersum_exchange_scale_residuals() with `factor`. Pass the
 * factor that the next step begins with, or 1: a rank that has applied it already then gives the
 * same bits. */
TERSUM_API int tersum_exchange_fetch(tersum_exchange_t* exchange, int is_exact, double factor,
                                     const tersum_fetch_deadlines_t* deadlines,
                                     tersum_states_t** states);

/** Does what tersum_fetch_finish() does, for this exchange alone. */
TERSUM_API int tersum_exchange_withdraw_state(tersum_exchange_t* exchange, int64_t linger_ms);

/** Returns the states that this rank must load, by tersum_exchange_load() if that is one state of
 * this job's size, and else by tersum_exchange_load_all(). Blocks until all ranks have called it.
 *
 * data[count] of bytes[count] are the states that this rank has read, of any ranks of an earlier
 * job. The count may be 0, and several ranks may have read the same. Each residual arrives once.
 * With the same number of ranks, each gets its own state if all of these are there. If states are
 * absent, the rest is merged, and tersum_states_describe() names the absent ranks.
 *
 * *holder is the rank whose states were chosen. It is -1, and the list is empty, if no rank has any.
 * TERSUM_INVALID_ARGUMENT on all ranks if a state is damaged. */
TERSUM_API int tersum_hand_out(tersum_comm_t* comm, const void* const* data, const size_t* bytes,
                               size_t count, int* holder, tersum_states_t** states);

/* ---- any other state ---- */

/** Lets rank 0 ask the other ranks for bytes. One thread at a time may use it. */
typedef struct tersum_fetcher tersum_fetcher_t;

/** Takes one rank's answer. It lives until the tersum_read_state_t returns. */
typedef struct tersum_reply tersum_reply_t;

/** Answers `question` by tersum_reply_set() or tersum_reply_refuse(). It runs in a thread of the
 * library, and may block for up to half the communicator's timeout. It must read a GPU's memory by
 * tersum_memory_copy(), and rank 0 gives up on it if that stands still for 5 s. */
typedef void (*tersum_read_state_t)(void* user, uint64_t question, tersum_reply_t* reply);

/** Copies data[bytes], in host memory, as the answer. */
TERSUM_API int tersum_reply_set(tersum_reply_t* reply, const void* data, size_t bytes);

/** Says why there is no answer. */
TERSUM_API int tersum_reply_refuse(tersum_reply_t* reply, const char* reason);

/** Blocks until all ranks have called it. Free the fetcher with tersum_fetcher_destroy(). */
TERSUM_API int tersum_fetcher_create(tersum_comm_t* comm, tersum_read_state_t read, void* user,
                                     tersum_fetcher_t** fetcher);

/** On rank 0: makes all other ranks call `read`, and gives up the question before. Never blocks. */
TERSUM_API int tersum_fetcher_ask(tersum_fetcher_t* fetcher, uint64_t question,
                                  const tersum_fetch_deadlines_t* deadlines);

/** On rank 0: blocks until the answer of `rank` has arrived, and returns it as a list of one. If it
 * fails, the error says why, and the question is given up. The fetcher stays usable. */
TERSUM_API int tersum_fetcher_receive(tersum_fetcher_t* fetcher, int rank,
                                      tersum_states_t** states);

/** *has_ended becomes 1 if this rank will not call `read` again, because rank 0 has destroyed its
 * fetcher or has left. On rank 0 it is always 1. */
TERSUM_API int tersum_fetcher_has_ended(tersum_fetcher_t* fetcher, int* has_ended);

/** Frees the fetcher; NULL is allowed. This rank answers no more. It waits for a running `read`. */
TERSUM_API int tersum_fetcher_destroy(tersum_fetcher_t* fetcher);

/* ---- the end ---- */

/** Ends all fetching in this process. Call it before the process ends, so that rank 0 can write a
 * last checkpoint. Rank 0 says that it asks no more. The other ranks go on answering until it has
 * done so, has left, or waits for them in a call, but at most for `linger_ms`. From 10 s on, that
 * time begins anew with each request. */
TERSUM_API int tersum_fetch_finish(int64_t linger_ms);

#ifdef __cplusplus
}
#endif
