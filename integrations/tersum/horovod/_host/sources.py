"""Describes gradients in host memory, and the variables that they belong to."""

from __future__ import annotations

import enum
import re
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple, Union

import numpy as np

from .calls import Array


class Sparse(NamedTuple):
    """A gradient that consists of some rows. A row may occur several times."""

    values: Array
    indices: Array


Gradient = Union[Array, Sparse, None]


class Reduced(enum.Enum):
    """Says what a tape or compute_gradients() has done to a gradient that is yet to be applied."""

    NO = enum.auto()
    SHARED = enum.auto()
    LOCAL = enum.auto()


class Source:
    """What is known of a variable, or of a tensor, whose gradient is reduced.

    It holds no reference to the variable, and the variable has only one Source.
    """

    def __init__(self, value: Any, is_variable: bool) -> None:
        self.is_variable = is_variable
        self.shape = tuple(value.shape) if value.shape != None else ()  # noqa: E711 (TensorShape)
        self.dtype = np.dtype(getattr(value.dtype, "as_numpy_dtype", value.dtype))
        name = (getattr(value, "path", None) or value.name) if is_variable else "a tensor"
        self.name = re.sub(r":\d+$", "", name).replace("/", ".")
        self.reduced = Reduced.NO
        self.plan: Callable[[], Any] = lambda: None  # returns the Plan that has last reduced it
        self.loaded: Any = None  # the checkpoints.Saved from which its next step goes on
        self.may_differ = False  # whether a broadcast callback leaves it to each rank
        self.reductions = 0  # how often a Reducer has been given its gradient


_sources: dict[int, Source] = {}


def _owner_of(variable: Any) -> Any:
    """Returns the tf.Variable inside a variable of Keras 3, or else the variable itself."""
    inner = getattr(variable, "__dict__", {}).get("_value")
    return inner if hasattr(inner, "assign") else variable


def known_source(variable: Any) -> Source | None:
    """Returns the Source of any weight of a model, if it has one already."""
    return _sources.get(id(_owner_of(variable)))


def source_of(variable: Any) -> Source:
    """Returns the Source of a variable of Keras or TensorFlow."""
    owner = _owner_of(variable)
    if id(owner) not in _sources:
        _sources[id(owner)] = Source(variable, is_variable=True)
        weakref.finalize(owner, _sources.pop, id(owner)).atexit = False  # type: ignore[misc, unused-ignore]
    return _sources[id(owner)]


def values_of(gradient: Array | Sparse) -> Array:
    """Returns the array that holds a gradient's numbers."""
    return gradient.values if isinstance(gradient, Sparse) else gradient


def times(gradient: Gradient, factor: float) -> Gradient:
    """Returns a gradient multiplied by `factor`, in its own dtype."""
    if gradient is None or factor == 1:
        return gradient
    values = values_of(gradient)
    product = np.asarray(values * factor, values.dtype)
    return Sparse(product, gradient.indices) if isinstance(gradient, Sparse) else product


def as_dense(gradient: Gradient, source: Source) -> Array:
    """Returns a gradient as an array of its variable's shape. None becomes zeros."""
    if isinstance(gradient, np.ndarray):
        return gradient
    dense = np.zeros(source.shape, source.dtype)
    if gradient is not None:
        np.add.at(dense, gradient.indices, gradient.values)
    return dense


def added(total: Gradient, gradient: Gradient, source: Source) -> Gradient:
    """Returns the sum of two gradients, which shares no memory with the second."""
    if gradient is None:
        return total
    if not isinstance(gradient, Sparse):
        return np.asarray(as_dense(total, source) + gradient)
    if total is None:
        return Sparse(gradient.values.copy(), gradient.indices.copy())
    if isinstance(total, Sparse):
        return Sparse(*(np.concatenate(pair) for pair in zip(total, gradient)))
    return total + as_dense(gradient, source)


def is_finite(gradient: Gradient) -> bool:
    """Returns whether a gradient has no infinity and no NaN."""
    return gradient is None or bool(np.isfinite(values_of(gradient)).all())
