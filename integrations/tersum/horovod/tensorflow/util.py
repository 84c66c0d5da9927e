"""Has what programs for Horovod import from horovod.tensorflow.util."""

from .._bridges.tensorflow import tf

_executing_eagerly = tf.executing_eagerly
