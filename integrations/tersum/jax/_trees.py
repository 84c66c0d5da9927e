"""Flattens pytrees into lists of named arrays, and describes those for the C interface."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from .._exchange.muon import is_named_after_muon
from .._library import DTYPES, InvalidArgument
from .._xla.private import jax


class Leaf(NamedTuple):
    """The name, shape and dtype of an array as it is sent."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    is_muons: bool = False  # It is a gradient, and Muon takes it.

    def __str__(self) -> str:
        taker = " for Muon" * self.is_muons
        return f"the leaf '{self.name}' of {self.dtype}{list(self.shape)}{taker}"


def _names(paths: Sequence[Any]) -> list[str]:
    """Returns a unique name like "layers.0.bias" for each of a pytree's key paths.

    An empty path is called "array". Duplicates get their index as a prefix, as in "3:bias".
    """
    names = [jax.tree_util.keystr(path, simple=True, separator=".") or "array" for path in paths]
    uses = Counter(names)
    return [name if uses[name] == 1 else f"{index}:{name}" for index, name in enumerate(names)]


def _is_key(array: Any) -> bool:
    """Returns whether this is an array of typed random keys, as jax.random.key() makes them."""
    return bool(jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key))


def _to_numbers(array: Any) -> Any:
    """Returns the raw data of random keys, or a complex array as pairs along a new last axis.

    Other arrays are returned as they are.
    """
    if _is_key(array):
        return jax.random.key_data(array)
    if array.dtype.kind == "c":
        return jax.numpy.stack([array.real, array.imag], axis=-1)
    return array


def _from_numbers(numbers: Any, like: Any) -> Any:
    """Converts `numbers` back to random keys or complex numbers, if the array `like` holds such.

    Otherwise it returns `numbers` as they are. It reverses _to_numbers().
    """
    if _is_key(like):
        return jax.random.wrap_key_data(numbers, impl=jax.random.key_impl(like))
    if like.dtype.kind == "c":
        return jax.lax.complex(numbers[..., 0], numbers[..., 1])
    return numbers


def leaves_of(tree: Any) -> list[Leaf]:
    """Returns Flat(tree).leaves without computing anything. The tree may hold only shapes."""
    found: list[Leaf] = []
    jax.eval_shape(lambda traced: found.extend(Flat(traced).leaves), tree)
    return found


def with_muon(leaves: Sequence[Leaf], state: Any) -> tuple[Leaf, ...]:
    """Returns the leaves, and marks the matrices for which a Muon in an optax state has a moment.

    Muon is known by the name of its state's class. It keeps nothing for the leaves that it leaves
    to Adam.
    """

    def is_muon(node: Any) -> bool:
        return is_named_after_muon(type(node))

    names: set[str] = set()
    for muon in filter(is_muon, jax.tree.leaves(state, is_leaf=is_muon)):
        pairs = jax.tree_util.tree_flatten_with_path(muon)[0]
        # A path begins with the field of the state, and goes on as in the parameters.
        names.update(*(_names([path[1:]]) for path, moment in pairs if np.ndim(moment) > 1))
    return tuple(one._replace(is_muons=one.name in names and len(one.shape) > 1) for one in leaves)


class Flat:
    """A pytree flattened into `arrays` of real numbers, which `leaves` describe.

    Complex arrays get a last axis of size two. Random keys become their raw data. The gradients of
    integers (float0) have no values, and are left out.
    """

    def __init__(self, tree: Any) -> None:
        """Flattens `tree`, and converts its leaves to JAX arrays.

        Raises InvalidArgument if a leaf is no array or number, or has a dtype that cannot be sent.
        """
        pairs, self._structure = jax.tree_util.tree_flatten_with_path(tree)
        self._paths, self._all = [path for path, _ in pairs], [leaf for _, leaf in pairs]
        self.originals: dict[int, Any] = {}
        self.arrays: list[Any] = []
        self.leaves: list[Leaf] = []
        for index, name in enumerate(_names(self._paths)):
            leaf = self._all[index]
            if getattr(leaf, "dtype", None) == jax.dtypes.float0:
                continue
            if not isinstance(leaf, (jax.Array, np.ndarray, np.generic, int, float, complex)):
                raise InvalidArgument(
                    f"the leaf '{name}' is a {type(leaf).__name__}: pass arrays, numbers or None"
                )
            self.originals[index] = jax.numpy.asarray(leaf)
            array = _to_numbers(self.originals[index])
            self.arrays.append(array)
            self.leaves.append(Leaf(name, tuple(array.shape), array.dtype.name))
            if array.dtype.name not in DTYPES:
                raise InvalidArgument(
                    f"{self.leaves[-1]} cannot be exchanged: cast it to one of {', '.join(DTYPES)}"
                )

    def counterparts_in(self, tree: Any) -> dict[str, Any]:
        """Returns by name the leaves of another tree that lie where this one has its `arrays`."""
        others = dict(jax.tree_util.tree_flatten_with_path(tree)[0])
        paths = {leaf.name: self._paths[i] for leaf, i in zip(self.leaves, self.originals)}
        return {name: others[path] for name, path in paths.items() if path in others}

    def tree_of(self, results: Sequence[Any]) -> Any:
        """Returns a tree like the original, with `results` in place of the flattened `arrays`.

        Complex numbers and random keys are converted back, and float0 leaves stay as they were.
        """
        leaves = list(self._all)
        for (index, original), result in zip(self.originals.items(), results):
            leaves[index] = _from_numbers(result, original)
        return jax.tree.unflatten(self._structure, leaves)


def byte_count(leaves: Sequence[Leaf]) -> int:
    """Returns the total size of these arrays in bytes."""
    return sum(math.prod(leaf.shape) * jax.numpy.dtype(leaf.dtype).itemsize for leaf in leaves)
