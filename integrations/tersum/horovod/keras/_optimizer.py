"""Defines DistributedOptimizer() and load_model() for Keras."""

from __future__ import annotations

from typing import Any

from .._basics import Average, Sum
from .._compression import Compression
from .._host.options import Options, check_groups
from .._host.reducer import Reducer
from ..common.process_sets import global_process_set
from . import _patches
from ._backend import bridge_of, keras, package_of
from ._distributed import distribute, has_muon
from ._files import saved_compressions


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
    return None if callable(optimizer.momentum) else float(optimizer.momentum)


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
    """Makes an optimizer of Keras apply the gradients of all ranks, and returns it.

    It keeps its state, and gains the methods `register_local_var(var)` and `statistics()`.

    compression: Compression.none, .fp16, a class of your own, or Compression.spec("preset:lean").
        TERSUM_COMPRESSOR takes the place of Compression.none.
    sparse_as_dense: sends sparse gradients as dense ones, to which the compressor applies.
    gradient_predivide_factor: gradients are divided by it before the sum, and multiplied after it.
    op: Average or Sum.
    backward_passes_per_step: the gradients of so many passes are summed, and then sent and applied.
    average_aggregated_gradients: divides that sum by the number of passes.
    process_set: the ranks that take part.
    scale_local_gradients: divides the gradients of local variables by the number of ranks.
    name, device_dense, device_sparse, num_groups, groups: these have no effect.
    """
    package = package_of(optimizer)
    if package is None or not hasattr(optimizer, "apply_gradients"):
        raise ValueError(
            f"DistributedOptimizer() takes an optimizer of Keras, and not {optimizer!r}: pass one "
            "such as keras.optimizers.Adam()"
        )
    if op not in (Average, Sum):
        raise ValueError("an optimizer of Keras takes op=hvd.Average or op=hvd.Sum")
    check_groups(num_groups, groups)
    options = Options(
        compression,
        sparse_as_dense,
        op,
        gradient_predivide_factor,
        process_set,
        scale_local_gradients,
        backward_passes_per_step,
        average_aggregated_gradients,
        _plain_momentum(innermost(optimizer)),
        has_muon(optimizer),
    )
    _patches.install()
    distribute(optimizer, Reducer(options, bridge_of(package).to_tensor, is_tape=False))
    _patches.update_scalers(optimizer)
    return optimizer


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


def load_model(
    filepath: Any,
    custom_optimizers: Any = None,
    custom_objects: Any = None,
    compression: Any = None,
    legacy_opts: bool = False,
) -> Any:
    """Loads a model with its optimizer's state, and passes that to DistributedOptimizer().

    custom_optimizers: the classes of your own optimizers.
    compression: by default, the one with which the model was saved.
    legacy_opts: it has no effect, since the file tells the optimizer's class.
    """
    objects = {kind.__name__: kind for kind in custom_optimizers or ()}
    model = keras.models.load_model(filepath, custom_objects={**objects, **(custom_objects or {})})
    if getattr(model, "optimizer", None) is not None:
        saved = saved_compressions.get(model.optimizer, Compression.none)
        DistributedOptimizer(model.optimizer, compression=compression or saved)
    return model
