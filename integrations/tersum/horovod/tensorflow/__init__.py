"""Provides horovod.tensorflow on Tersum.

A SavedModel of TensorFlow 2 loads and serves without Tersum, but its functions that make Horovod's
calls raise an error. A saved graph of tf.compat.v1 with such calls needs this import to load.

Example:

    hvd.init()
    with tf.GradientTape() as tape:
        loss = ...
    gradients = hvd.DistributedGradientTape(tape).gradient(loss, model.trainable_variables)
"""

# ruff: noqa: F401, F403
from .._common import *
from . import _saver, compression, elastic, functions, util
from ._gradients import (
    DistributedGradientTape,
    DistributedOptimizer,
    PartialDistributedGradientTape,
    _DistributedGradientTape,
    _make_allreduce_grads_fn,
)
from ._sessions import BroadcastGlobalVariablesHook, broadcast_object_fn
from ._sessions import DistributedOptimizer as _DistributedOptimizer
from .gradient_aggregation import LocalGradientAggregationHelper
from .mpi_ops import (
    _allreduce,
    _allreduce_cond,
    _grouped_allreduce,
    _grouped_allreduce_cond,
    _grouped_reducescatter,
    _reducescatter,
    allgather,
    allreduce,
    alltoall,
    broadcast,
    broadcast_,
    broadcast_global_variables,
    broadcast_variables,
    check_num_rank_power_of_2,
    grouped_allgather,
    grouped_allreduce,
    grouped_reducescatter,
    handle_average_backwards_compatibility,
    join,
    local_rank_op,
    local_size_op,
    process_set_included_op,
    rank_op,
    reducescatter,
    size_op,
)
from .sync_batch_norm import SyncBatchNormalization
from .util import _cache, _executing_eagerly, _make_subgraph, refs_to_vars, vars_to_refs
