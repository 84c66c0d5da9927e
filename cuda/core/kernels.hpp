// Kernels that are on the device before they are needed.
#pragma once

namespace tersum::gpu {

/// Brings the kernels of device compressors and gathers onto the current device; collectives bring
/// their own when a group is made. CUDA loads a kernel when it is first launched, and a stream that
/// waits for the host keeps it from doing so: whoever has streams wait for works that launch
/// kernels calls this first. Quick when all are loaded. Blocks; any thread.
void load_kernels();

/// The same for the kernels of the one source file that has `kernel`.
void load_module(const void* kernel);

// A kernel of each source file, which is a module of its own: one leads to all the others.
const void* cast_kernel();
const void* elementwise_kernel();
const void* elias_fano_kernel();
const void* gather_kernel();
const void* kernel_copy_kernel();
const void* lean_kernel();
const void* narrow_lean_kernel();
const void* qint_kernel();
const void* randomk_kernel();
const void* sign_kernel();
const void* sparse_kernel();
const void* topk_candidates_kernel();
const void* topk_kernel();
const void* twins_kernel();

}  // namespace tersum::gpu
