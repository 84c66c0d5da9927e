"""Stands for Horovod's launcher of the tf.data service."""

raise ImportError(
    "Tersum does not support horovod.tensorflow.data: start the dispatcher and the workers of "
    "tf.data.experimental.service yourself"
)
