"""Provides horovod.keras on Tersum, for Keras 3 on TensorFlow, JAX or PyTorch, and for tf-keras.

Example:

    hvd.init()
    model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam()), "mse")
    model.fit(x, y, callbacks=[hvd.callbacks.BroadcastGlobalVariablesCallback(0)])
"""

# ruff: noqa: F401, F403
from .._common import *
from . import _patches, callbacks, elastic
from ._collectives import (
    allgather,
    allreduce,
    broadcast,
    broadcast_global_variables,
    broadcast_variables,
    reducescatter,
)
from ._optimizer import DistributedOptimizer, PartialDistributedOptimizer, load_model

_patches.install()
