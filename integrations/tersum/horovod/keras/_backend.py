"""Finds the Keras that the program uses, and the bridge to its backend."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterable
from typing import Any

import numpy as np

# TensorFlow chooses tf.keras by the same variable.
_IS_LEGACY = os.environ.get("TF_USE_LEGACY_KERAS") in ("true", "True", "1")
keras: Any = importlib.import_module("tf_keras" if _IS_LEGACY else "keras")


def loaded() -> list[Any]:
    """Returns the packages of Keras that the program has imported. There may be two."""
    return [sys.modules[name] for name in ("keras", "tf_keras") if sys.modules.get(name)]


def package_of(thing: Any) -> Any:
    """Returns the package of Keras from which an optimizer or model comes, or None."""
    roots = {kind.__module__.partition(".")[0] for kind in type(thing).__mro__}
    return next((package for package in loaded() if package.__name__ in roots), None)


def bridge_of(package: Any) -> Any:
    """Returns the module of tersum.horovod._bridges for the backend of a package of Keras."""
    backend = package.backend.backend()
    if backend not in ("tensorflow", "jax", "torch"):
        raise ValueError(
            f"Keras's backend {backend} cannot train: set KERAS_BACKEND to tensorflow, jax or torch"
        )
    return importlib.import_module(f"tersum.horovod._bridges.{backend}")


def wait_for_steps() -> None:
    """Waits for the steps that JAX runs in the background, so that calls keep their order."""
    if bridge := sys.modules.get("tersum.horovod._bridges.jax"):
        bridge.wait()


def weights_of(model: Any, kind: str = "weights") -> list[Any]:
    """Returns a model's variables, or none for an optimizer or an unbuilt model of tf-keras."""
    try:
        return list(getattr(model, kind))
    except (ValueError, AttributeError):
        return []


def variables_among(weights: Iterable[Any]) -> list[Any]:
    """Leaves out the weights of tf-keras that stand for a table, such as a vocabulary."""
    return [weight for weight in weights if not hasattr(weight, "get_tensors")]


def optimizers_of(model: Any) -> dict[str, Any]:
    """Returns the optimizers in a model's attributes, also in a list or dict, by their paths."""
    found = {}
    for name, value in vars(model).items():
        if name.startswith("_self_"):  # TensorFlow's list of all attributes
            continue
        found[name] = value
        if isinstance(value, (list, tuple, dict)):
            items = value.items() if isinstance(value, dict) else enumerate(value)
            found.update({f"{name}/{key}": item for key, item in items})
    return {path: one for path, one in found.items() if hasattr(type(one), "apply_gradients")}


def has_sessions() -> bool:
    """Returns whether Keras runs a graph of TensorFlow 1, where nothing happens until asked for."""
    if hasattr(keras, "ops"):
        return False
    tf = sys.modules["tensorflow"]
    return not tf.executing_eagerly() and not tf.inside_function()


def evaluated(tensors: Any) -> Any:
    """Returns `tensors`, or with sessions their values."""
    if not has_sessions():
        return tensors
    return sys.modules["tensorflow"].compat.v1.keras.backend.get_session().run(tensors)


def assign(variable: Any, value: Any) -> None:
    """Sets a variable at once, also with sessions."""
    if has_sessions():
        keras.backend.set_value(variable, value)
    else:
        variable.assign(value)


def to_numpy(value: Any) -> Any:
    """Returns the value of a variable or tensor of any backend as a NumPy array."""
    if keras.backend.backend() == "torch":
        return keras.ops.convert_to_numpy(value) if hasattr(value, "shape") else np.asarray(value)
    if has_sessions():
        return np.asarray(keras.backend.get_value(value))
    return np.asarray(value.numpy() if hasattr(value, "numpy") else value)


# JAX's bridge divides the GPUs among the ranks, which must be done before JAX starts. That of
# TensorFlow loads the operator, and so refuses a release that is too old.
if keras.backend.backend() in ("jax", "tensorflow"):
    bridge_of(keras)
