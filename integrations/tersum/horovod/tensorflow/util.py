"""Has the small helpers that libraries import from Horovod's module of this name."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from .._bridges.tensorflow import tf

_executing_eagerly = tf.executing_eagerly
_make_subgraph = tf.function


def _cache(function: Callable[..., Any]) -> Callable[..., Any]:
    """Remembers a function's results, apart for graphs and for eager execution."""
    cached = functools.cache(lambda _, *arguments: function(*arguments))
    return lambda *arguments: cached(tf.executing_eagerly(), *arguments)


def vars_to_refs(vars: Any) -> Any:
    """Turns nested lists of variables into tuples of references, which can be hashed."""
    return tuple(map(vars_to_refs, vars)) if isinstance(vars, list) else vars.ref()


def refs_to_vars(refs: Any) -> Any:
    """Undoes vars_to_refs()."""
    return list(map(refs_to_vars, refs)) if isinstance(refs, tuple) else refs.deref()
