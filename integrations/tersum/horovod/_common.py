"""Gathers the names that the modules for TensorFlow and Keras have in common."""
# ruff: noqa: F401

import sys as _sys

from ._basics import (
    Adasum,
    Average,
    Max,
    Min,
    Product,
    Sum,
    gloo_enabled,
    init,
    mpi_enabled,
    mpi_threads_supported,
    shutdown,
)
from ._compression import Compression
from ._job import (
    cross_rank,
    cross_size,
    is_homogeneous,
    is_initialized,
    local_rank,
    local_size,
    rank,
    size,
)
from ._objects import allgather_object, broadcast_object
from ._timeline import start_timeline, stop_timeline
from .common.process_sets import ProcessSet, add_process_set, global_process_set, remove_process_set
from .common.util import (
    ccl_built,
    cuda_built,
    ddl_built,
    gloo_built,
    mpi_built,
    nccl_built,
    rocm_built,
)


def broadcast_global_variables(root_rank: int) -> None:
    """Broadcasts all global variables of TensorFlow 1's graph, in the session of Keras."""
    tf = _sys.modules.get("tensorflow")
    if tf is None or tf.executing_eagerly():
        raise RuntimeError(
            "hvd.broadcast_global_variables() needs a graph of TensorFlow 1: use "
            "hvd.broadcast_variables() or hvd.callbacks.BroadcastGlobalVariablesCallback"
        )
    from .tensorflow import mpi_ops

    operation = mpi_ops.broadcast_global_variables(root_rank)
    tf.compat.v1.keras.backend.get_session().run(operation)
