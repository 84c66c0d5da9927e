"""Provides collectives and compressed gradient averaging between JAX processes, also in `jit`.

Each process is a separate JAX program with its own devices. See docs/reference/jax.md.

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
