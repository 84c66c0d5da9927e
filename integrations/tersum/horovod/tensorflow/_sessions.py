"""Defines what only programs for tf.compat.v1 use: an optimizer, and a hook for sessions."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from .._bridges import tensorflow as bridge
from .._bridges import without_autograph
from .._bridges.tensorflow import tf
from .._host.options import Options
from .._host.plan import Plan
from .._host.reducer import Reducer
from .._host.sources import Source, source_of
from .._objects import broadcast_object
from ..common.process_sets import global_process_set
from ..keras._reducing import WithReducer, reduce_pass, scaled
from .mpi_ops import broadcast_global_variables

_Scaler = tf.compat.v1.mixed_precision.MixedPrecisionLossScaleOptimizer


def broadcast_object_fn(
    root_rank: int = 0,
    session: Any = None,
    name: str | None = None,
    process_set: Any = global_process_set,
) -> Callable[[Any], Any]:
    """Returns a function that does broadcast_object(). It adds nothing to a graph."""
    return functools.partial(
        broadcast_object, root_rank=root_rank, name=name, process_set=process_set
    )


class BroadcastGlobalVariablesHook(tf.compat.v1.train.SessionRunHook):
    """Broadcasts all global variables of `root_rank` when a session has been created."""

    def __init__(self, root_rank: int, device: str = "") -> None:
        self.root_rank, self.device = root_rank, device
        self.bcast_op: Any = None

    def begin(self) -> None:
        """Adds the broadcast to the graph."""
        if self.bcast_op is None or self.bcast_op.graph is not tf.compat.v1.get_default_graph():
            with tf.device(self.device):
                self.bcast_op = broadcast_global_variables(self.root_rank)

    def after_create_session(self, session: Any, coord: Any) -> None:
        """Runs the broadcast."""
        session.run(self.bcast_op)


class DistributedOptimizer(WithReducer, tf.compat.v1.train.Optimizer):
    """Wraps an optimizer of tf.compat.v1.train, and reduces in compute_gradients()."""

    def __init__(
        self, optimizer: Any, name: str | None, use_locking: bool, options: Options
    ) -> None:
        super().__init__(use_locking, name or f"Distributed{type(optimizer).__name__}")
        self._optimizer = optimizer
        self._track_trackable(optimizer, "optimizer")
        self._reduce_with(Reducer(options, bridge.to_tensor, Plan(options)))
        # For each variable that compute_gradients() has seen, whether that pass ends a step.
        self._is_due: dict[Source, Any] = {}

    def register_local_var(self, var: Any) -> None:
        """Leaves a variable to each rank: its gradient is not reduced."""
        self._reducer.local.add(source_of(var))

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals of steps, sent_bytes and dense_bytes."""
        return self._reducer.statistics()

    def _reduce(self, pairs: Sequence[Any], applies: bool) -> tuple[Any, list[Any]]:
        gradients, variables = [pair[0] for pair in pairs], [pair[1] for pair in pairs]
        reduce = functools.partial(reduce_pass, self._reducer, self._allreduce, variables)
        if isinstance(self._optimizer, _Scaler):
            scale = self._optimizer._loss_scale()  # Without it fp16 would round to zero.
            is_due, reduced = reduce(scaled(gradients, scale), scale, applies)
            reduced = scaled(reduced, 1 / scale)
        else:
            is_due, reduced = reduce(gradients, 1.0, applies)
        return is_due, list(zip(reduced, variables))

    @without_autograph
    def compute_gradients(self, *arguments: Any, **options: Any) -> list[Any]:
        """Returns pairs of a reduced gradient and its variable.

        Before the last backward pass of a step, the gradients are this rank's own.
        """
        is_due, pairs = self._reduce(
            self._optimizer.compute_gradients(*arguments, **options), False
        )
        self._is_due.update((source_of(variable), is_due) for _, variable in pairs)
        return pairs

    @without_autograph
    def apply_gradients(
        self, grads_and_vars: Any, global_step: Any = None, name: str | None = None
    ) -> Any:
        """Applies a step's gradients. It reduces them if compute_gradients() has not seen them.

        As in Horovod, `global_step` counts backward passes.
        """
        pairs = list(grads_and_vars)
        known = [self._is_due[s] for _, v in pairs if (s := source_of(v)) in self._is_due]
        is_due, pairs = (known[0], pairs) if known else self._reduce(pairs, True)

        def apply() -> Any:
            return self._optimizer.apply_gradients(pairs, global_step=global_step, name=name)

        def count() -> Any:
            return tf.no_op() if global_step is None else global_step.assign_add(1)

        if is_due is True:
            return apply()
        if tf.executing_eagerly():
            return apply() if is_due else count()
        return tf.group(tf.cond(is_due, lambda: tf.group(apply()), lambda: tf.group(count())))

    def get_slot(self, *arguments: Any, **options: Any) -> Any:
        return self._optimizer.get_slot(*arguments, **options)

    def get_slot_names(self) -> Any:
        return self._optimizer.get_slot_names()

    def variables(self) -> Any:
        return self._optimizer.variables()
