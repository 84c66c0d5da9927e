"""Provides collectives and compressed gradient averaging between JAX processes, also in `jit`.

Each process is a separate JAX program with its own devices. See docs/reference/jax.md.

Importing it divides the host's GPUs among its ranks, which share them if they are too few. If
CUDA_VISIBLE_DEVICES names as many GPUs as the host has ranks, each rank gets one of them. With any
other number, or with JAX's option `jax_cuda_visible_devices`, Tersum chooses nothing.

Before each collective, and before a step's first gradient leaves, one small all-gather checks that
all ranks are making the same call.

Example:

    optimizer = optax.chain(tersum.jax.average_gradients("preset:lean"), optax.adamw(1e-3))
"""

from ._collectives import all_gather, all_reduce, all_to_all, barrier, broadcast, reduce_scatter
from ._job import init, rank, shutdown, size
from ._transformation import (
    AverageState,
    average_gradients,
    load_state_dict,
    state_dict,
    statistics,
)

__all__ = [
    "AverageState",
    "all_gather",
    "all_reduce",
    "all_to_all",
    "average_gradients",
    "barrier",
    "broadcast",
    "init",
    "load_state_dict",
    "rank",
    "reduce_scatter",
    "shutdown",
    "size",
    "state_dict",
    "statistics",
]
