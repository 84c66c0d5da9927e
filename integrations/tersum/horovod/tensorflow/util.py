"""Has the names that programs for Horovod use to tell TensorFlow 1 from 2, or only with 1."""

from .._basics import not_built
from .._bridges.tensorflow import tf

_executing_eagerly = tf.executing_eagerly

BroadcastGlobalVariablesHook = not_built(
    "BroadcastGlobalVariablesHook", "TensorFlow 1", "use hvd.broadcast_variables()"
)
broadcast_object_fn = not_built(
    "broadcast_object_fn()", "TensorFlow 1", "use hvd.broadcast_object()"
)
