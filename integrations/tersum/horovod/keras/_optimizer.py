"""Defines DistributedOptimizer() and load_model() for Keras."""

from __future__ import annotations

import dataclasses
from typing import Any

from .._basics import Average, Sum
from .._compression import Compression
from .._host.options import Options, check_groups
from .._host.reducer import Reducer
from ..common.process_sets import global_process_set
from . import _patches
from ._backend import keras, optimizers_of, package_of, to_numpy
from ._distributed import distribute, has_distributed_part, has_muon, if_dropped_unused, new_reducer
from ._files import saved_reducers, with_members
from ._templates import fresh_copy


def innermost(optimizer: Any) -> Any:
    """Returns the optimizer inside a LossScaleOptimizer, or else the given one."""
    return getattr(optimizer, "inner_optimizer", optimizer)


def is_of_class(optimizer: Any, *names: str) -> bool:
    """Returns whether an optimizer derives from a class of such a name, in any package of Keras."""
    return any(kind.__name__ in names for kind in type(optimizer).__mro__)


def _plain_momentum(optimizer: Any) -> float | None:
    """Returns the momentum of SGD without Nesterov, which a compressor may take over, or None."""
    if not is_of_class(optimizer, "SGD") or getattr(optimizer, "nesterov", True):
        return None
    # The attribute of a legacy optimizer would turn all its numbers into variables.
    momentum = optimizer._hyper["momentum"] if hasattr(optimizer, "_hyper") else optimizer.momentum
    return None if callable(momentum) else float(to_numpy(momentum))


def _options(optimizer: Any, compression: Any, **chosen: Any) -> Options:
    """Returns the options for an optimizer. Those that are not chosen have Horovod's defaults."""
    defaults = Options(compression, False, Average, 1.0, global_process_set, True)
    momentum = _plain_momentum(innermost(optimizer))
    return dataclasses.replace(defaults, momentum=momentum, has_muon=has_muon(optimizer), **chosen)


def _distribute(optimizer: Any, reducer: Reducer) -> None:
    distribute(optimizer, reducer)
    _patches.update_scalers(optimizer)


def DistributedOptimizer(
    optimizer: Any,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: int = Average,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: Any = None,
    process_set: Any = global_process_set,
    scale_local_gradients: bool = True,
) -> Any:
    """Returns an optimizer like the given one of Keras, which applies the gradients of all ranks.

    It is a new one, and the given one stays plain. But the given one itself becomes distributed if
    it has a state, if get_config() cannot rebuild it, or if the program drops the result unused.
    The result also has `register_local_var(var)`, and `statistics()` for this rank's totals of
    `steps`, `sent_bytes` and `dense_bytes`.

    It averages in apply(), apply_gradients(), stateless_apply() and minimize(), before Keras clips
    or accumulates. So Keras's own `gradient_accumulation_steps` sends every pass. A call of
    update_step() is refused, since it would apply a local gradient. A LossScaleOptimizer may be
    inside or outside, or come from compile(). Under one, wrap a MultiOptimizer and not its members.

    Gradients are matched by their position, so all ranks must list the variables in one order. In
    eager steps, a gradient that is None on some ranks counts as zeros there, and a result is dense
    if any rank's gradient is. A compiled step raises an error in both cases.

    compression: Compression.none, .fp16, a class of your own, or Compression.spec("preset:lean").
        TERSUM_COMPRESSOR takes the place of Compression.none and Compression.fp16.
    sparse_as_dense: sends sparse gradients as dense ones, to which the compressor applies.
    gradient_predivide_factor: gradients are divided by it before the sum, and multiplied after it.
    op: Average or Sum.
    backward_passes_per_step: the gradients of so many passes are summed, and then sent and applied.
        The sums lie in host memory, except on PyTorch. `iterations` counts steps in Keras 3. In
        tf-keras it counts passes, so schedules and Adam's bias correction advance with each pass,
        and compute_gradients() returns the pass's local gradients.
    average_aggregated_gradients: divides that sum by the number of passes.
    process_set: the ranks that take part.
    scale_local_gradients: divides the gradients of local variables by the number of ranks.
    name, device_dense, device_sparse, num_groups, groups: these have no effect.
    """
    if package_of(optimizer) is None or not hasattr(optimizer, "apply_gradients"):
        raise ValueError(
            f"DistributedOptimizer() takes an optimizer of Keras, and not {optimizer!r}: pass one "
            "such as keras.optimizers.Adam()"
        )
    if op not in (Average, Sum):
        raise ValueError("an optimizer of Keras takes op=hvd.Average or op=hvd.Sum")
    check_groups(num_groups, groups)
    options = _options(
        optimizer,
        compression,
        sparse_as_dense=sparse_as_dense,
        op=op,
        predivide=gradient_predivide_factor,
        process_set=process_set,
        scale_local_gradients=scale_local_gradients,
        passes=backward_passes_per_step,
        averages_passes=average_aggregated_gradients,
    )
    _patches.install()
    reducer = new_reducer(optimizer, options)
    copy = fresh_copy(optimizer)
    if copy is None:
        _distribute(optimizer, reducer)
        return optimizer
    distribute(copy, reducer)
    # A program that ignores the result goes on with its own optimizer, which must then average.
    if_dropped_unused(copy, lambda: _distribute(optimizer, reducer))
    return copy


def variables_of(layers: Any) -> list[Any]:
    """Returns the trainable variables of the argument `local_layers`."""
    if hasattr(layers, "trainable_weights"):
        layers = [layers]
    if not all(hasattr(layer, "trainable_weights") for layer in layers or ()):
        raise ValueError("local_layers must be a layer of Keras, or a list of them")
    return [variable for layer in layers or () for variable in layer.trainable_weights]


def PartialDistributedOptimizer(
    optimizer: Any, *arguments: Any, local_layers: Any = None, **options: Any
) -> Any:
    """Does what DistributedOptimizer() does, but leaves the built `local_layers` to each rank."""
    variables = variables_of(local_layers)
    optimizer = DistributedOptimizer(optimizer, *arguments, **options)
    for variable in variables:
        optimizer.register_local_var(variable)
    return optimizer


def _like(saved: Reducer, optimizer: Any, compression: Any) -> Reducer:
    """Returns a Reducer with saved options. All ranks stand in for a process set that is gone."""
    options = dataclasses.replace(
        saved.options, compression=compression or saved.options.compression
    )
    if options.process_set.process_set_id is None:
        options = dataclasses.replace(options, process_set=global_process_set)
    reducer = new_reducer(optimizer, options)
    reducer.local = saved.local
    return reducer


def load_model(
    filepath: Any,
    custom_optimizers: Any = None,
    custom_objects: Any = None,
    compression: Any = None,
    legacy_opts: bool = False,
) -> Any:
    """Loads a model, and distributes its optimizers with their state and their saved options.

    Unlike Keras's own loading, it also distributes optimizers that were saved plain. In a job of
    several ranks, Keras's loading and copying distribute those that were, even before init(). That
    includes optimizers in the model's attributes, and those of a MultiOptimizer.
    A process set is found by its ranks, and a compressor class of your own becomes
    Compression.none. To train such a model on one rank alone, compile it with a plain optimizer.
    A copy of an optimizer alone stays distributed.

    custom_optimizers: the classes of your own optimizers.
    compression: by default, the one with which the model was saved.
    legacy_opts: it has no effect, since the file tells the optimizer's class.
    """
    objects = {kind.__name__: kind for kind in custom_optimizers or ()}
    model = keras.models.load_model(filepath, custom_objects={**objects, **(custom_objects or {})})
    optimizers = optimizers_of(model)
    for optimizer in with_members(optimizers).values():
        if saved := saved_reducers.get(optimizer):
            _distribute(optimizer, _like(saved, optimizer, compression))
    for optimizer in optimizers.values():
        if package_of(optimizer) and not has_distributed_part(optimizer):
            options = _options(optimizer, compression or Compression.none)
            _distribute(optimizer, new_reducer(optimizer, options))
    return model
