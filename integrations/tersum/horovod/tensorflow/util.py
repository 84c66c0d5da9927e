"""Has the name with which programs for Horovod tell graphs from eager execution."""

from .._bridges.tensorflow import tf

_executing_eagerly = tf.executing_eagerly
