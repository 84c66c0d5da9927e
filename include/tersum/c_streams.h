/* Tersum's C interface: what a front end needs to order CUDA streams without linking CUDA itself.
 * Conventions: tersum.h. */
#pragma once

#include "tersum/c_communicator.h"

#ifdef __cplusplus
extern "C" {
#endif

/** Makes a non-blocking cudaStream_t of high priority on the current GPU. It lives as long as the
 * process, so keep it and use it again. TERSUM_UNSUPPORTED without a GPU. */
TERSUM_API int tersum_stream_create(void** stream);

/** Sets *answer to 1 if NVLink joins the two GPUs with these indices, and else to 0. Makes no
 * context. TERSUM_UNSUPPORTED without a GPU. */
TERSUM_API int tersum_has_nvlink(int device, int other, int* answer);

/** Says that kernels of another library, such as NCCL, wait for other ranks on this GPU. Gradient
 * exchanges, in any group of this job, then launch no further kernel that waits. Those that are
 * made afterwards are faster. One rank's word is enough. Never blocks. */
TERSUM_API int tersum_comm_share_device(tersum_comm_t* comm);

/** Holds `stream` (a cudaStream_t of the current device) until the operation has ended and
 * `callback` has returned. So the callback can end the process before any kernel has read the
 * result of a failed operation. It is called as by tersum_work_on_complete(). Never blocks.
 * For calls on GPU memory whose end the stream waits for anyway. */
TERSUM_API int tersum_work_guard(const tersum_work_t* work, void* stream,
                                 void (*callback)(void* context, int code, const char* message),
                                 void* context);

#ifdef __cplusplus
}
#endif
