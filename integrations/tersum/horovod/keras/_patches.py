"""Patches Keras's Model, optimizers and files, which offer no hooks. These are all patches.

compile() would choose XLA, which cannot call the host. And it puts a LossScaleOptimizer around a
distributed optimizer, where each rank would decide by its own gradients whether to skip a step.
make_train_function() would train with a plain optimizer, or with a replaced one, in silence.
Saving and loading would drop the residuals, the distributed optimizer and SyncBatchNormalization.
An optimizer's build() is the only place where a tape can learn which variables Muon takes.
"""

from __future__ import annotations

import functools
import gc
import importlib
import inspect
import warnings
import weakref
from collections.abc import Callable
from typing import Any

from tersum import _output
from tersum._exchange.muon import is_named_after_muon

from .. import _job
from .._bridges import LOSS_SCALE, XLA_REFUSAL, without_autograph
from .._host.sources import note_muon
from . import _files
from ._backend import loaded, package_of
from ._distributed import Distributed, distribute, has_distributed_part, note_use, reducer_of

_scalers: weakref.WeakSet[Any] = weakref.WeakSet()


def _owner(kind: Any, name: str) -> Any:
    """Returns the class that defines a method. Keras takes one in a subclass for the program's."""
    return next(base for base in getattr(kind, "__mro__", [kind]) if name in vars(base))


def _before(kind: Any, name: str, listener: Callable[[Any], None]) -> None:
    """Calls `listener` with the object before each call of a method."""
    owner = _owner(kind, name)
    original = vars(owner)[name]

    @functools.wraps(original)
    def patched(self: Any, *arguments: Any, **options: Any) -> Any:
        listener(self)
        return original(self, *arguments, **options)

    setattr(owner, name, without_autograph(patched))


def _after(kind: Any, name: str, listener: Callable[[Any, dict[str, Any]], None]) -> None:
    """Calls `listener` with the result and the arguments after each call of a function."""
    owner = _owner(kind, name)
    original = vars(owner)[name]
    signature = inspect.signature(original)

    @functools.wraps(original)
    def patched(*arguments: Any, **options: Any) -> Any:
        result = original(*arguments, **options)
        listener(result, signature.bind(*arguments, **options).arguments)
        return result

    setattr(owner, name, without_autograph(patched))


@functools.cache
def _say_that_xla_is_off() -> None:
    if not _job.is_initialized() or _job.rank() == 0:
        _output.write("tersum: Keras's XLA is turned off, since it cannot compile Horovod's calls")


def _uses_xla(model: Any) -> bool:
    """Returns whether a model's steps are compiled in a way that cannot call the host."""
    return bool(model.jit_compile) and package_of(model).backend.backend() != "jax"


def _turn_xla_off(model: Any) -> None:
    if _uses_xla(model):
        model.jit_compile = False
        _say_that_xla_is_off()


_distributed_models: weakref.WeakSet[Any] = weakref.WeakSet()
# The class of the optimizer with which a model has last trained. A distributed one has its own.
_trained_with: weakref.WeakKeyDictionary[Any, type] = weakref.WeakKeyDictionary()


def _compiled(_: None, arguments: dict[str, Any]) -> None:
    model = arguments["self"]
    is_distributed = isinstance(model.optimizer, Distributed)
    if arguments.get("jit_compile", "auto") != "auto":
        if is_distributed and _uses_xla(model):
            raise ValueError(XLA_REFUSAL)
    elif is_distributed or _job.is_initialized():  # A train_step() may use a tape.
        _turn_xla_off(model)
    if is_distributed:
        note_use(model.optimizer)
        _distributed_models.add(model)


def _training_begins(model: Any) -> None:
    """Makes a model use the optimizer that it has now, and warns if nothing would average."""
    optimizer = getattr(model, "optimizer", None)
    if not hasattr(optimizer, "apply_gradients") or _trained_with.get(model) is type(optimizer):
        return
    _trained_with[model] = type(optimizer)
    if has_distributed_part(optimizer):
        model.train_function = None  # It may have been traced without the reduction.
        _distributed_models.add(model)
        _turn_xla_off(model)
        return
    # A train_step() of the program's own may average with a tape, or with other optimizers.
    package = getattr(model.train_step, "__module__", "").partition(".")[0]
    needs_wrapper = package == package_of(model).__name__ or model in _distributed_models
    if needs_wrapper and _job.is_initialized() and _job.size() > 1:
        warnings.warn(
            f"{model.name} has no DistributedOptimizer, so each rank trains it alone, and the "
            "replicas diverge: pass each compile() the result of hvd.DistributedOptimizer(), and "
            "load with hvd.load_model()",
            stacklevel=2,
        )


def _scaler_made(_: None, arguments: dict[str, Any]) -> None:
    scaler, inner = arguments["self"], arguments["inner_optimizer"]
    _scalers.add(scaler)
    if isinstance(inner, Distributed):
        distribute(scaler, reducer_of(inner))
    elif any(isinstance(member, Distributed) for member in getattr(inner, "optimizers", ())):
        raise ValueError(
            "under loss scaling all ranks must skip a step together: pass the "
            f"{type(inner).__name__} to DistributedOptimizer(), and not its members"
        )


def _loss_scaled(loss: Any, arguments: dict[str, Any]) -> None:
    """Notes the scale on TensorFlow's scaled loss, where a DistributedGradientTape finds it."""
    scaler = arguments["self"]
    if package_of(scaler).backend.backend() != "tensorflow" or callable(loss):
        return
    if isinstance(loss, float):  # Before Keras 3.12, a scaler that is not built returns a number.
        return
    if hasattr(scaler, "loss_scale"):
        setattr(loss, LOSS_SCALE, scaler.loss_scale)
    else:
        setattr(loss, LOSS_SCALE, scaler.dynamic_scale if scaler.built else scaler.initial_scale)


def _optimizer_built(optimizer: Any) -> None:
    if is_named_after_muon(type(optimizer)):
        note_muon(getattr(optimizer, "_trainable_variables", ()))


def _follow_muons(base: type) -> None:
    """Notes the variables of each Muon of Keras 3 that is built, or has been built already."""
    _after(base, "build", lambda _, arguments: _optimizer_built(arguments["self"]))
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    muons = list(filter(is_named_after_muon, kinds))
    for one in gc.get_referrers(*muons) if muons else ():  # Every object refers to its class.
        if type(one) in muons:
            _optimizer_built(one)


def _save_plain_classes(library: Any) -> None:
    """Makes Keras describe a distributed optimizer by its plain class."""
    original = library.serialize_with_public_class

    @functools.wraps(original)
    def patched(cls: Any, *arguments: Any, **options: Any) -> Any:
        return original(getattr(cls, "_horovod_base", cls), *arguments, **options)

    library.serialize_with_public_class = patched


def _layers_of_horovod(package: Any) -> dict[str, Any]:
    """Returns Horovod's layers by their names in a file, if they are of this package of Keras."""
    from ..tensorflow.sync_batch_norm import SyncBatchNormalization as layer

    return {layer.__name__: layer} if issubclass(layer, package.layers.Layer) else {}


def _load_layers(package: Any, sources: str, is_keras_3: bool) -> None:
    """Makes Keras know Horovod's layers like its own, so that a program's classes come first."""
    if not is_keras_3:
        library: Any = importlib.import_module(f"{sources}.layers.serialization")
        _after(
            library,
            "populate_deserializable_objects",
            lambda *_: library.LOCAL.ALL_OBJECTS.update(_layers_of_horovod(package)),
        )
        return
    library = importlib.import_module(f"{sources}.saving.object_registration")
    original = library.get_registered_object

    @functools.wraps(original)
    def patched(name: Any, *arguments: Any, **options: Any) -> Any:
        found = original(name, *arguments, **options)
        if found is None and name == "SyncBatchNormalization":
            return _layers_of_horovod(package).get(name)
        return found

    library.get_registered_object = patched


def _patch_files(package: Any, is_keras_3: bool) -> None:
    """Adds Tersum's entries to each of Keras's formats. It takes private names of Keras."""
    _after(package.Model, "get_compile_config", _files.compile_config_made)
    _after(package.Model, "compile_from_config", _files.compile_config_used)
    sources = package.Model.__module__.rsplit(".", 2)[0]  # such as keras.src, tf_keras.src or keras
    _save_plain_classes(importlib.import_module(f"{sources}.saving.serialization_lib"))
    library = importlib.import_module(f"{sources}.saving.saving_lib")
    _after(library, "serialize_keras_object", _files.model_described)
    _after(library, "deserialize_keras_object", _files.model_rebuilt)
    _after(library, "_save_state", _files.state_saved)
    _after(library, "_load_state", _files.state_loaded)
    older = "legacy.saving.legacy_h5_format" if is_keras_3 else "saving.legacy.hdf5_format"
    library = importlib.import_module(f"{sources}.{older}")
    _after(library, "save_model_to_hdf5", _files.h5_saved)
    _after(library, "load_model_from_hdf5", _files.h5_loaded)
    _after(library, "save_weights_to_hdf5_group", _files.h5_weights_saved)
    _after(library, "load_weights_from_hdf5_group", _files.h5_weights_loaded)
    _after(library, "load_weights_from_hdf5_group_by_name", _files.h5_layers_loaded)
    if hasattr(package.Model, "set_state_tree"):
        _after(package.Model, "set_state_tree", _files.tree_set)
    if package.backend.backend() == "tensorflow":
        from . import _trackable

        _load_layers(package, sources, is_keras_3)
        model = package.Model
        model._trackable_children = _trackable.with_child(model._trackable_children)
        model._lookup_dependency = _trackable.finding_child(model._lookup_dependency)
    if not is_keras_3:
        model = _owner(package.Sequential, "_lookup_dependency")  # It does not ask Model.
        model._lookup_dependency = _trackable.finding_child(model._lookup_dependency)
        older = f"{sources}.saving.legacy.saved_model"
        _after(importlib.import_module(f"{older}.save"), "save", _trackable.saved_model_written)
        _after(importlib.import_module(f"{older}.load"), "load", _trackable.saved_model_read)


@functools.cache
def _patch(package: Any) -> None:
    _after(package.Model, "compile", _compiled)
    if hasattr(package.Model, "make_train_function"):  # Some backends cannot train.
        _before(package.Model, "make_train_function", _training_begins)
    scaler = package.mixed_precision.LossScaleOptimizer
    is_keras_3 = hasattr(scaler, "scale_loss")
    _patch_files(package, is_keras_3)
    if is_keras_3:
        _follow_muons(package.optimizers.Optimizer)
    for kind in [scaler] if is_keras_3 else scaler.__subclasses__():
        _after(kind, "__init__", _scaler_made)
        _after(kind, "scale_loss" if is_keras_3 else "get_scaled_loss", _loss_scaled)


def patch_saver(saver: Any, saved: Callable[..., None], restored: Callable[..., None]) -> None:
    """Calls these after each save() and restore() of tf.compat.v1's Saver."""
    _after(saver, "save", saved)
    _after(saver, "restore", restored)


def install() -> None:
    """Patches each package of Keras that the program has imported, once."""
    for package in loaded():
        _patch(package)


def update_scalers(optimizer: Any) -> None:
    """Adapts each LossScaleOptimizer that was built around an optimizer while that was plain."""
    for scaler in list(_scalers):
        if getattr(scaler, "inner_optimizer", None) is optimizer:
            distribute(scaler, reducer_of(optimizer))
