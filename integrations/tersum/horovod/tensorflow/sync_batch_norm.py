"""Defines batch normalization over the batches of all ranks."""

from __future__ import annotations

from typing import Any

from .. import _job
from .._basics import Sum
from .._bridges import without_autograph
from .._bridges.tensorflow import tf
from .mpi_ops import allreduce


class SyncBatchNormalization(tf.keras.layers.BatchNormalization):
    """BatchNormalization that trains with the mean and variance of all ranks' batches.

    The batches may differ in size, and masked positions do not count. It takes the arguments of
    tf.keras.layers.BatchNormalization. Once Horovod is imported, Keras loads it without
    `custom_objects`, also in place of the deprecated layer of this name in tf-keras.
    """

    def __init__(self, fused: bool | None = False, **kwargs: Any) -> None:
        if fused is not False:
            raise ValueError("SyncBatchNormalization cannot be fused: pass fused=False")
        if hasattr(self, "_fused_batch_norm"):  # Only tf-keras has that argument.
            kwargs["fused"] = False
        super().__init__(**kwargs)

    @without_autograph
    def _moments(self, inputs: Any, *arguments: Any, **options: Any) -> tuple[Any, Any]:
        mean, variance = super()._moments(inputs, *arguments, **options)
        if _job.size() == 1:
            return mean, variance
        # The variance is a difference of large numbers, so they travel with 64 bits.
        own_mean, own_variance = tf.cast(mean, tf.float64), tf.cast(variance, tf.float64)
        moments = tf.stack([tf.ones_like(own_mean), own_mean, own_variance + own_mean**2])
        size = tf.cast(tf.size(inputs, tf.int64), tf.float64)
        # It is the last argument: the second in Keras 3, and the fourth in tf-keras.
        mask = options.get("mask", arguments[-1] if len(arguments) in (1, 3) else None)
        if mask is not None:
            size = tf.math.multiply_no_nan(tf.reduce_mean(tf.cast(mask, tf.float64)), size)
        weighted = tf.math.multiply_no_nan(moments, size)
        # The layers' own names may differ between ranks, so their calls are numbered.
        name = None if tf.executing_eagerly() else "SyncBatchNormalization"
        count, *sums = tf.unstack(allreduce(weighted, op=Sum, name=name), 3)
        joint_mean, squares = (tf.math.divide_no_nan(total, count) for total in sums)
        joint_variance = tf.maximum(squares - joint_mean**2, 0)
        return tf.cast(joint_mean, mean.dtype), tf.cast(joint_variance, variance.dtype)
