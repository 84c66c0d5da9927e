/* Part of the C interface: encoded gradients that wait in host memory for the link. Include
 * tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include "tersum/c_exchange.h"

#ifdef __cplusplus
extern "C" {
#endif

/** From now on, submitted gradients are encoded at once, and their payloads wait in host memory for
 * the link. The caller bounds that memory. Call it between steps, on all ranks. *is_on becomes 0,
 * and nothing changes, unless the exchange is in place, spans hosts, quantises without state, and
 * all its gradients have an owner and are not relayed. */
TERSUM_API int tersum_exchange_let_payloads_wait(tersum_exchange_t* exchange, int* is_on);

/** Asks for the memory of a gradient that has been submitted in this step. The caller may free it
 * when *work has ended. If tersum_exchange_waiting() then says that the gradient lacks memory, call
 * tersum_exchange_give_memory() before you wait for it. Otherwise the result, if this rank gets one,
 * is already in the old memory. Never blocks. Free *work with tersum_work_free(). */
TERSUM_API int tersum_exchange_set_aside(tersum_exchange_t* exchange, size_t index,
                                         tersum_work_t** work);

/** Describes a gradient whose payloads wait in host memory. */
typedef struct tersum_waiting_gradient {
  size_t bucket;    /**< the gradients of a bucket are decoded together, once all have memory */
  size_t bytes;     /**< the most host memory that its payloads take; the same on all ranks */
  int lacks_memory; /**< 1: its result waits for tersum_exchange_give_memory() */
  int has_arrived;  /**< 1: the link has carried all of its bucket, from and to this rank */
} tersum_waiting_gradient_t;

/** Finds how far a gradient is whose work of tersum_exchange_set_aside() has ended. */
TERSUM_API int tersum_exchange_waiting(const tersum_exchange_t* exchange, size_t index,
                                       tersum_waiting_gradient_t* waiting);

/** Gives a gradient that lacks memory the place for its result. `data` and `stream` are as for
 * tersum_exchange_submit(). Never blocks. */
TERSUM_API int tersum_exchange_give_memory(tersum_exchange_t* exchange, size_t index, void* data,
                                           void* stream);

#ifdef __cplusplus
}
#endif
