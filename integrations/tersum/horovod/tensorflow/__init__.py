"""Provides horovod.tensorflow on Tersum.

Example:

    hvd.init()
    with tf.GradientTape() as tape:
        loss = ...
    gradients = hvd.DistributedGradientTape(tape).gradient(loss, model.trainable_variables)
"""

# ruff: noqa: F401, F403
from .._common import *
from . import compression, elastic, util
from ._gradients import (
    DistributedGradientTape,
    DistributedOptimizer,
    PartialDistributedGradientTape,
)
from ._sessions import BroadcastGlobalVariablesHook, broadcast_object_fn
from .mpi_ops import (
    allgather,
    allreduce,
    alltoall,
    broadcast,
    broadcast_,
    broadcast_global_variables,
    broadcast_variables,
    grouped_allgather,
    grouped_allreduce,
    grouped_reducescatter,
    join,
    local_rank_op,
    local_size_op,
    process_set_included_op,
    rank_op,
    reducescatter,
    size_op,
)
from .sync_batch_norm import SyncBatchNormalization
from .util import _executing_eagerly
