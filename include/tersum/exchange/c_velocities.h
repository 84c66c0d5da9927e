/* Part of the C interface: undoing the momentum that a compressor has applied. Include
 * tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include "tersum/c_exchange.h"

#ifdef __cplusplus
extern "C" {
#endif

/** A compressor with momentum m returns the velocity v' = m v + g. This object keeps each last v,
 * and turns v' into v' - m v, from which SGD with the same momentum computes v' again. One thread
 * may use it at a time. On a GPU its calls take effect in their order, whatever their streams. */
typedef struct tersum_velocities tersum_velocities_t;

/** Starts with velocities of zero for gradients[count], which lie where their results will. Those
 * whose momenta[count] is 0 get none. Free it with tersum_velocities_destroy(). */
TERSUM_API int tersum_velocities_create(const tersum_gradient_t* gradients, const double* momenta,
                                        size_t count, tersum_velocities_t** velocities);

/** Turns a gradient's `result` from a velocity into a gradient, in place, once in a step. Call it
 * also for gradients without momentum: they stay as they are, but may hold an infinity or a NaN.
 * `stream` is a cudaStream_t for GPU memory, which gets the work, and NULL for host memory. */
TERSUM_API int tersum_velocities_subtract(tersum_velocities_t* velocities, size_t index,
                                          void* result, void* stream);

/** Ends a step, whose velocities become the last ones. If one of its results was not finite, all
 * old velocities stay, as in the compressors. It waits for a GPU only if the step had results both
 * there and in host memory. */
TERSUM_API int tersum_velocities_commit(tersum_velocities_t* velocities);

/** Ends a step, and keeps the old velocities. */
TERSUM_API int tersum_velocities_rollback(tersum_velocities_t* velocities);

/** Keeps the last velocities of gradients[count] for tersum_velocities_return(). Between steps. A
 * mark that outlasts two steps takes memory for a third copy. */
TERSUM_API int tersum_velocities_mark(tersum_velocities_t* velocities, const size_t* gradients,
                                      size_t count);

/** Gives gradients[count] the velocities of their marks, if they have any. Between steps. */
TERSUM_API int tersum_velocities_return(tersum_velocities_t* velocities, const size_t* gradients,
                                        size_t count);

/** Multiplies the last and the marked velocities, as tersum_exchange_scale_residuals() does. */
TERSUM_API int tersum_velocities_scale(tersum_velocities_t* velocities, double factor);

/** Copies a gradient's last velocity to `values` in host memory, in the gradient's dtype. With
 * `marked` it copies the marked one, if there is one. Blocks. */
TERSUM_API int tersum_velocities_get(tersum_velocities_t* velocities, size_t index, int marked,
                                     void* values);

/** Overwrites a gradient's last velocity by such `values`, or by zeros if that is NULL. Blocks. */
TERSUM_API int tersum_velocities_set(tersum_velocities_t* velocities, size_t index,
                                     const void* values);

/** Frees the velocities; NULL is allowed. */
TERSUM_API int tersum_velocities_destroy(tersum_velocities_t* velocities);

#ifdef __cplusplus
}
#endif
