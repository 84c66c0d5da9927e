/* Part of the C interface: memory for gradients, for frameworks that lend their own only during a
 * call. Include tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include "tersum/c_base.h"

#ifdef __cplusplus
extern "C" {
#endif

/** Owns a piece of memory. */
typedef struct tersum_memory tersum_memory_t;

/** Makes (*data)[bytes], on the current GPU if `on_device` is 1, and else in host memory. Its
 * contents are undefined. Free it with tersum_memory_destroy(). */
TERSUM_API int tersum_memory_create(size_t bytes, int on_device, void** data,
                                    tersum_memory_t** memory);

/** Copies from[bytes] to to[bytes], which may be anybody's memory. If either is on a GPU, `stream`
 * is a cudaStream_t of the current GPU, and gets the copy. The call then blocks until that is done
 * only if `waits` is 1. Otherwise `stream` is NULL. A blocking copy from a GPU to pageable memory goes
 * on while another thread waits inside CUDA, so a tersum_read_state_t must read by this call. */
TERSUM_API int tersum_memory_copy(void* to, const void* from, size_t bytes, void* stream,
                                  int waits);

/** Frees the memory, which may wait for its GPU; NULL is allowed. */
TERSUM_API int tersum_memory_destroy(tersum_memory_t* memory);

#ifdef __cplusplus
}
#endif
