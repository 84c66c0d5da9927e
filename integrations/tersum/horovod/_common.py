"""Gathers the names that the modules for TensorFlow and Keras have in common."""
# ruff: noqa: F401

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
