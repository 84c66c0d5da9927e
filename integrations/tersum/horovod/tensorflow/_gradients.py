"""Defines DistributedGradientTape() and DistributedOptimizer() for TensorFlow."""

from __future__ import annotations

from typing import Any, NoReturn

from .._basics import Adasum, Average
from .._bridges import LOSS_SCALE, without_autograph
from .._bridges import tensorflow as bridge
from .._bridges.tensorflow import tf
from .._compression import Compression
from .._host.options import Options, check_groups
from .._host.plan import plan_of_tapes
from .._host.reducer import Reducer
from .._host.sources import source_of
from ..common.process_sets import global_process_set
from ..keras import _optimizer, _patches
from ..keras._reducing import WithReducer, reduce_pass
from . import _sessions
from .mpi_ops import differentiable, reduce_dense

_RECORDING = frozenset(vars(tf.GradientTape()))  # the names of a plain tape's attributes


class _DistributedGradientTape(WithReducer, tf.GradientTape):
    """A view of a tape, whose gradient() reduces. Either of the two can record.

    They share what the plain tape knows of its recording, and nothing that a program adds.
    """

    def __init__(self, tape: Any, options: Options) -> None:
        self._local_tape = getattr(tape, "_local_tape", tape)
        self._reduce_with(Reducer(options, bridge.to_tensor, plan_of_tapes(options)))

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_local_tape"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in _RECORDING:
            setattr(self._local_tape, name, value)
        else:
            object.__setattr__(self, name, value)

    def register_local_source(self, source: Any) -> None:
        """Leaves a variable to each rank: its gradient is not reduced."""
        if not hasattr(source, "assign"):
            raise ValueError("a local source must be a variable: ask the plain tape for others")
        self._reducer.local.add(source_of(source))

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals, over all tapes with the same compression and `op`."""
        return self._reducer.statistics()

    @without_autograph
    def gradient(
        self,
        target: Any,
        sources: Any,
        output_gradients: Any = None,
        use_generic_names: bool = False,
        unconnected_gradients: Any = "none",
    ) -> Any:
        """Returns the gradients of all ranks, combined, in the structure of `sources`."""
        if isinstance(use_generic_names, (str, tf.UnconnectedGradients)):  # TensorFlow's order
            unconnected_gradients = use_generic_names
        local = self._local_tape.gradient(target, sources, output_gradients, unconnected_gradients)
        variables = tf.nest.flatten(sources)
        gradients, scale = tf.nest.flatten(local), getattr(target, LOSS_SCALE, 1.0)

        def send(grads: list[Any], vars: list[Any]) -> Any:
            return self._allreduce_grads(grads, vars, use_generic_names is True)

        _, results = reduce_pass(self._reducer, send, variables, gradients, scale, False)
        if not self._reducer.is_alone():
            self._connect(variables, gradients, results)
        return tf.nest.pack_sequence_as(local, results)

    def _connect(self, sources: list[Any], gradients: list[Any], results: list[Any]) -> None:
        """Lets an outer tape differentiate the dense results, as for a penalty on gradients."""
        options = self._reducer.options
        dense = [
            index
            for index, pair in enumerate(zip(gradients, results))
            if all(isinstance(tensor, tf.Tensor) for tensor in pair)
        ]
        is_local = [self._is_local(sources[index]) for index in dense]

        def backward(upstream: list[Any]) -> list[Any]:
            shared = [tensor for tensor, local in zip(upstream, is_local) if not local]
            reduced = iter(reduce_dense(shared, options.op, options.process_set))
            divisor = options.process_set.size() if options.scale_local_gradients else 1
            return [t / divisor if local else next(reduced) for t, local in zip(upstream, is_local)]

        connected = differentiable(
            [gradients[index] for index in dense],
            lambda _: ([results[index] for index in dense], backward),
        )
        for index, result in zip(dense, connected):
            results[index] = result

    def _is_local(self, source: Any) -> bool:
        return hasattr(source, "assign") and source_of(source) in self._reducer.local

    @without_autograph
    def get_local_and_global_gradients(
        self, target: Any, sources: Any, *arguments: Any, **options: Any
    ) -> tuple[list[Any], list[Any]]:
        """Returns the pairs (source, gradient) of the local sources, and those of the others."""
        pairs = list(zip(sources, self.gradient(target, sources, *arguments, **options)))
        local = [pair for pair in pairs if self._is_local(pair[0])]
        return local, [pair for pair in pairs if not self._is_local(pair[0])]

    def jacobian(self, *_: Any, **__: Any) -> NoReturn:
        """Raises NotImplementedError."""
        raise NotImplementedError(
            "a DistributedGradientTape does not reduce Jacobians: ask the tape inside it, and "
            "pass the result to hvd.allreduce()"
        )

    batch_jacobian = jacobian


@without_autograph
def DistributedGradientTape(
    gradtape: Any,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    sparse_as_dense: bool = False,
    op: int = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    process_set: Any = global_process_set,
    scale_local_gradients: bool = True,
) -> Any:
    """Returns a tape like `gradtape`, whose gradient() combines the gradients of all ranks.

    The residuals of error feedback belong to the variables, so each step may use a new tape. The
    tape also has `register_local_source(variable)` and `statistics()`. The other arguments are
    those of horovod.keras.DistributedOptimizer(), but `op` may be any reduction.

    A tape sees no update, so it uses error feedback only if `compression` names such a spec. You
    must then apply each result exactly once. With TERSUM_COMPRESSOR it goes on without state.

    The tape knows a loss scale only if its target is the very result of scale_loss() or
    get_scaled_loss(). It refuses compressors that apply momentum. A preset sends 8 bits for the
    matrices of a Muon of Keras 3 once that is built, as by its first step.

    A DistributedOptimizer does not send the tape's results again. Up to 16 of them may wait for
    each variable. With Average, any gradient counts as one that is bitwise identical on all ranks,
    as after clipping. With Sum it must be unchanged: while a result waits, another gradient that is
    identical on all ranks raises ValueError. The same holds for compute_gradients() in tf-keras.
    """
    if not isinstance(gradtape, tf.GradientTape):
        raise ValueError(f"DistributedGradientTape() takes a tf.GradientTape, and not {gradtape!r}")
    check_groups(num_groups, groups)
    _patches.install()
    options = compression, sparse_as_dense, op, gradient_predivide_factor, process_set
    return _DistributedGradientTape(gradtape, Options(*options, scale_local_gradients))


@without_autograph
def PartialDistributedGradientTape(
    gradtape: Any, *arguments: Any, local_layers: Any = None, **options: Any
) -> Any:
    """Does what DistributedGradientTape() does, but leaves `local_layers` to each rank."""
    tape = DistributedGradientTape(gradtape, *arguments, **options)
    for variable in _optimizer.variables_of(local_layers):
        tape.register_local_source(variable)
    return tape


def _make_allreduce_grads_fn(
    name: str,
    device_dense: str,
    device_sparse: str,
    compression: Any,
    sparse_as_dense: bool,
    op: int = Average,
    gradient_predivide_factor: float = 1.0,
    groups: Any = None,
    process_set: Any = global_process_set,
) -> Any:
    """Returns the _allreduce_grads() of a tape, with which libraries build their own optimizers."""
    options = compression, sparse_as_dense, op, gradient_predivide_factor, process_set
    return _DistributedGradientTape(tf.GradientTape(), Options(*options, True))._allreduce_grads


def DistributedOptimizer(
    optimizer: Any,
    name: str | None = None,
    use_locking: bool = False,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    sparse_as_dense: bool = False,
    backward_passes_per_step: int = 1,
    op: int = Average,
    gradient_predivide_factor: float = 1.0,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: Any = None,
    process_set: Any = global_process_set,
    scale_local_gradients: bool = True,
) -> Any:
    """Does what horovod.keras.DistributedOptimizer() does, also for tf.compat.v1.train.

    An optimizer of tf.compat.v1.train gets a wrapper, whose compute_gradients() reduces. Only the
    process that has built its nodes can run them.
    """
    if isinstance(optimizer, tf.compat.v1.train.Optimizer):
        if op == Adasum:
            raise NotImplementedError(
                "op=hvd.Adasum is not supported for an optimizer of TensorFlow: use hvd.Average"
            )
        check_groups(num_groups, groups)
        shared = compression, sparse_as_dense, op, gradient_predivide_factor, process_set
        passes = backward_passes_per_step, average_aggregated_gradients
        options = Options(*shared, scale_local_gradients, *passes)
        return _sessions.DistributedOptimizer(optimizer, name, use_locking, options)
    return _optimizer.DistributedOptimizer(
        optimizer,
        compression=compression,
        sparse_as_dense=sparse_as_dense,
        gradient_predivide_factor=gradient_predivide_factor,
        op=op,
        backward_passes_per_step=backward_passes_per_step,
        average_aggregated_gradients=average_aggregated_gradients,
        num_groups=num_groups,
        groups=groups,
        process_set=process_set,
        scale_local_gradients=scale_local_gradients,
    )
