/* Part of the C interface: the state that an exchange keeps from step to step, and from plan to plan.
 * Include tersum/tersum.h, which says what holds for all functions. GradientExchange in C++ has the
 * same calls, and tersum/gradient_exchange.hpp says more about them. */
#pragma once

#include "tersum/exchange/c_fetch.h"

#ifdef __cplusplus
extern "C" {
#endif

/* ---- the loss scale, and velocities ---- */

/** Says by which factor the loss of the next steps is multiplied. Call it on all ranks, before a
 * step's first submit. If the factor has changed, it commits, and rescales all state. */
TERSUM_API int tersum_exchange_set_loss_scale(tersum_exchange_t* exchange, double scale);

/** Copies the last committed velocity of a gradient with `undoes_momentum` to `values` in host memory,
 * in the gradient's dtype. It is equal on all ranks, and no part of tersum_exchange_save(). */
TERSUM_API int tersum_exchange_get_velocity(const tersum_exchange_t* exchange, size_t index,
                                            void* values);

/** Overwrites it by such `values`, or by zeros for NULL. Call it after a load, which sets it to zero. */
TERSUM_API int tersum_exchange_set_velocity(tersum_exchange_t* exchange, size_t index,
                                            const void* values);

/* ---- steps whose results the program throws away ---- */

/** Where an exchange stands. */
typedef struct tersum_exchange_progress {
  size_t size;        /**< sizeof(tersum_exchange_progress_t), set by the caller */
  uint64_t unapplied; /**< the steps that have begun since tersum_exchange_mark() */
  double loss_scale;  /**< of the state; 0 until it is reported, and after a load */
  int is_open;        /**< 1: the last step has all its gradients, and is not committed yet */
  int has_copy;       /**< 1: tersum_exchange_load_copy() is possible */
  int was_used;       /**< 1: there is something that the next plan takes over */
} tersum_exchange_progress_t;

/** Set progress->size first. Never blocks. */
TERSUM_API int tersum_exchange_get_progress(const tersum_exchange_t* exchange,
                                            tersum_exchange_progress_t* progress);

/** Says that the program has used the results of all steps so far. tersum_exchange_rollback() undoes
 * one open step after that, and tersum_exchange_load_copy() any number. */
TERSUM_API int tersum_exchange_mark(tersum_exchange_t* exchange);

/** Says that only of gradients[count] in the open step. tersum_exchange_save_committed() and
 * tersum_exchange_fetch() then include that step for them, after which it cannot be undone for them. */
TERSUM_API int tersum_exchange_mark_only(tersum_exchange_t* exchange, const size_t* gradients,
                                         size_t count);

/** While `is_on` is 1, a commit that would overwrite the marked state copies it to host memory first. */
TERSUM_API int tersum_exchange_keep_copy(tersum_exchange_t* exchange, int is_on);

/** Returns to that copy, on all ranks. It may block as tersum_exchange_load() does. */
TERSUM_API int tersum_exchange_load_copy(tersum_exchange_t* exchange);

/** While `is_held` is 1, the gradients in flight neither time out nor warn of a stall. It is for those
 * that are sent on a guess, which other ranks may not share. Never blocks. */
TERSUM_API int tersum_exchange_hold_deadlines(tersum_exchange_t* exchange, int is_held);

/* ---- going on without state ---- */

/** *remembers is 1 if a compressor keeps values from step to step, so that each result must be applied
 * once. *can_drop is 0 if these values define the update, as those of dgc and demo do. */
TERSUM_API int tersum_exchange_describe_state(const tersum_exchange_t* exchange, int* remembers,
                                              int* can_drop);

/** Commits. From then on, an unbiased codec goes on without error feedback. Other gradients that had
 * state travel in 8 bits, or uncompressed if their spec was finer. Blocks until all ranks have called it.
 * TERSUM_INVALID_STATE unless it can drop its state. */
TERSUM_API int tersum_exchange_drop_state(tersum_exchange_t* exchange);

/** After that: writes to values[count] of the gradient what to add to it in the next applied update.
 * *is_owed is 0 if there is nothing. Ask again for the update after it. */
TERSUM_API int tersum_exchange_take_owed(tersum_exchange_t* exchange, size_t index, float* values,
                                         int* is_owed);

/* ---- other plans. No other thread may use the exchange meanwhile, except for its counters ---- */

/** Makes an exchange without a plan. Free it with tersum_exchange_destroy(). */
TERSUM_API int tersum_exchange_create_empty(tersum_exchange_t** exchange);

/** Does what tersum_exchange_release() does, and then makes a plan as tersum_exchange_create() does.
 * The old state reaches it by tersum_exchange_restore(). */
TERSUM_API int tersum_exchange_replan(tersum_exchange_t* exchange, tersum_comm_t* comm,
                                      const tersum_gradient_t* gradients, size_t gradient_count,
                                      const tersum_exchange_options_t* options);

/** Commits, keeps the state in host memory until the next submit, and frees the plan. If the state is
 * offered, it first does what tersum_exchange_withdraw_state() does. */
TERSUM_API int tersum_exchange_release(tersum_exchange_t* exchange, int64_t linger_ms);

/** Frees the plan with its state, and returns when nothing uses the gradients in flight any more. */
TERSUM_API int tersum_exchange_close(tersum_exchange_t* exchange);

/** Keeps copies of the saved states data[count] of bytes[count], in place of what was kept: this rank's
 * alone, or those of all ranks. */
TERSUM_API int tersum_exchange_keep(tersum_exchange_t* exchange, const void* const* data,
                                    const size_t* bytes, size_t count);

/** Returns copies of the states that are kept. */
TERSUM_API int tersum_exchange_get_kept(const tersum_exchange_t* exchange,
                                        tersum_states_t** states);

/** Gives the plan what is kept, as a load does, or with `takes_over` as tersum_exchange_take_over()
 * does. Any rescaling since then is applied again. */
TERSUM_API int tersum_exchange_restore(tersum_exchange_t* exchange, int takes_over);

/** Drops what is kept. The next plan starts without state, unless this one is used again. */
TERSUM_API int tersum_exchange_forget(tersum_exchange_t* exchange);

#ifdef __cplusplus
}
#endif
