"""Describes gradients, and the variables that they belong to."""

from __future__ import annotations

import abc
import collections
import re
import weakref
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from tersum._arrays import Array as Memory
from tersum._exchange.kept import Planned
from tersum._exchange.layouts import planned_shape

from .calls import Array, type_code

_MOST_PENDING = 16  # A program need not apply the gradients that it asks for.


class Sparse(NamedTuple):
    """A gradient that consists of some rows. A row may occur several times."""

    values: Array
    indices: Array


class Resident(abc.ABC):
    """A dense gradient that stays in its framework's memory, such as a GPU's.

    The usual step needs only memory(). The other methods go through the host unless a subclass
    has its own.
    """

    shape: tuple[int, ...]
    kind: type = np.ndarray  # for kind_of()

    @abc.abstractmethod
    def memory(self) -> tuple[Memory, int | None]:
        """Returns its elements, and the stream on which they are computed."""

    @abc.abstractmethod
    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        """Returns its values in host memory."""

    def times(self, factor: float) -> Gradient:
        """Does what the function of this name does."""
        return times(np.asarray(self), factor)

    def plus(self, total: Gradient, source: Source) -> Gradient:
        """Does what added() does."""
        return added(total, np.asarray(self), source)

    def is_finite(self) -> bool:
        """Does what the function of this name does."""
        return is_finite(np.asarray(self))


Dense = Array | Resident
Gradient = Dense | Sparse | None


class Reduced(NamedTuple):
    """Marks a result of a tape or of compute_gradients() that is yet to be applied."""

    is_local: bool
    checksum: int | None = None  # of a sum, by checksum_of()


class Source:
    """What is known of a variable, or of a tensor, whose gradient is reduced.

    It holds no reference to the variable, and the variable has only one Source.
    """

    def __init__(self, name: str, shape: Sequence[int], type_name: str, is_variable: bool) -> None:
        self.name, self.shape, self.type_name = name, tuple(shape), type_name
        self.is_variable = is_variable
        self.takes_exchange = is_variable and 0 not in self.shape  # if the options have one
        self.device: Any = None  # Only variables of one device share an exchange.
        self.position = 0  # in the forward pass. Of equal ones, the first to be planned is first.
        self.is_expected = False  # whether the exchange needs a place for it even without gradient
        self.on_device = False  # whether an exchange gets its gradient in a GPU's memory
        # A mark for each gradient that has been reduced and not applied, from the oldest.
        self.pending: collections.deque[Reduced] = collections.deque(maxlen=_MOST_PENDING)
        self.plan: Callable[[], Any] = lambda: (
            None
        )  # returns the plan.Part that has last reduced it
        self.loaded: Any = None  # the checkpoints.Saved from which its next step goes on
        self.lacks_residuals = False  # It was loaded from a format that has none.
        self.may_differ = False  # whether a broadcast callback leaves it to each rank
        self.broadcast_among: set[int] | None = set()  # the ranks of its last one; None for all
        self.is_muons = False  # A Muon of this rank has been built for it.
        self.reductions = 0  # how often a Reducer has been given its gradient

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of its gradients in NumPy."""
        return np.dtype(self.type_name)

    def planned(self, name: str) -> Planned:
        """Describes its gradient for an exchange."""
        kind = planned_shape(self.shape), type_code(self.type_name)
        return Planned(name, *kind, self.position, self.on_device)


def is_matrix(planned: Sequence[int]) -> bool:
    """Returns whether a Muon of Keras may orthogonalise a gradient with this planned shape."""
    return len(planned) in (2, 3)


def note_muon(variables: Iterable[Any]) -> None:
    """Notes that a Muon has been built for these variables, which a tape cannot see."""
    for source in map(source_of, variables):
        source.is_muons = is_matrix(planned_shape(source.shape))


def described(value: Any, is_variable: bool) -> Source:
    """Returns a new Source for a variable or a tensor of Keras or TensorFlow."""
    shape = value.shape if value.shape != None else ()  # noqa: E711 (TensorShape)
    dtype = np.dtype(getattr(value.dtype, "as_numpy_dtype", value.dtype))
    name = (getattr(value, "path", None) or value.name) if is_variable else "a tensor"
    return Source(re.sub(r":\d+$", "", name).replace("/", "."), shape, dtype.name, is_variable)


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
        _sources[id(owner)] = described(variable, is_variable=True)
        weakref.finalize(owner, _sources.pop, id(owner)).atexit = False  # type: ignore[misc, unused-ignore]
    return _sources[id(owner)]


def kind_of(gradient: Gradient) -> type:
    """Returns np.ndarray for any dense gradient, Sparse, or the type of None."""
    return gradient.kind if isinstance(gradient, Resident) else type(gradient)


def memory_of(dense: Dense) -> tuple[Memory, int | None]:
    """Returns the elements of a contiguous gradient, and the stream on which they are computed."""
    if isinstance(dense, Resident):
        return dense.memory()
    code = type_code(dense.dtype.name)
    return Memory(dense.ctypes.data, dense.size, code, False, dense, dense.shape), None


def times(gradient: Gradient, factor: float) -> Gradient:
    """Returns a gradient multiplied by `factor`, in its own dtype."""
    if gradient is None or factor == 1:
        return gradient
    if isinstance(gradient, Resident):
        return gradient.times(factor)
    values = gradient.values if isinstance(gradient, Sparse) else gradient
    product = np.asarray(values * factor, values.dtype)
    return Sparse(product, gradient.indices) if isinstance(gradient, Sparse) else product


def as_dense(gradient: Gradient, source: Source) -> Dense:
    """Returns a gradient in its variable's shape. None becomes zeros."""
    if isinstance(gradient, (np.ndarray, Resident)):
        return gradient
    dense = np.zeros(source.shape, source.dtype)
    if gradient is not None:
        np.add.at(dense, gradient.indices, gradient.values)
    return dense


def added(total: Gradient, gradient: Gradient, source: Source) -> Gradient:
    """Returns the sum of two gradients, which shares no memory with the second."""
    if gradient is None:
        return total
    if isinstance(gradient, Resident):
        return gradient.plus(total, source)
    if isinstance(gradient, Sparse) and total is None:
        return Sparse(gradient.values.copy(), gradient.indices.copy())
    if isinstance(gradient, Sparse) and isinstance(total, Sparse):
        return Sparse(*(np.concatenate(pair) for pair in zip(total, gradient)))
    first, second = (np.asarray(as_dense(one, source)) for one in (total, gradient))
    return np.asarray(first + second)


def checksum_of(gradient: Gradient) -> int:
    """Returns a hash of a gradient's bytes, which is 0 if all its values are zero."""
    parts = gradient if isinstance(gradient, Sparse) else [] if gradient is None else [gradient]
    arrays = [np.ascontiguousarray(part).reshape(-1) for part in parts]
    if not arrays or not arrays[0].any():
        return 0
    return 1 + sum(zlib.crc32(array.view(np.uint8).data) for array in arrays)


def is_finite(gradient: Gradient) -> bool:
    """Returns whether a gradient has no infinity and no NaN."""
    if isinstance(gradient, Resident):
        return gradient.is_finite()
    values = gradient.values if isinstance(gradient, Sparse) else gradient
    return values is None or bool(np.isfinite(values).all())
