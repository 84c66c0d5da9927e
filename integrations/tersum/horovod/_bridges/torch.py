"""Calls the host from Keras on PyTorch, which runs eagerly."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import keras  # type: ignore[import-not-found, import-untyped, unused-ignore]
import numpy as np

from ..._tensors import digest_of
from .._host.reducer import Reducer
from .._host.sources import source_of

to_tensor = np.asarray


def reduce(
    reducer: Reducer,
    variables: Sequence[Any],
    values: Sequence[Any],
    gradients: Sequence[Any],
    scale: Any,
    applies: bool,
) -> tuple[Any, list[Any]]:
    """Returns whether the step has had all its backward passes, and the reduced gradients.

    values: the variables again, or the tensors that stand for them in a stateless call.
    """
    local = [None if g is None else keras.ops.convert_to_numpy(g) for g in gradients]
    sources = [source_of(variable) for variable in variables]
    results = reducer.reduce(sources, local, float(scale), applies=applies, is_graph=False)
    if reducer.check:
        reducer.check([digest_of(keras.ops.convert_to_tensor(value)) for value in values])
    if results is None:
        return False, list(gradients)
    return True, [None if r is None else keras.ops.convert_to_tensor(r) for r in results]


def when(condition: Any, then: Callable[[], Any], otherwise: Callable[[], Any]) -> None:
    """Runs one of two functions for its effect."""
    (then if condition else otherwise)()
