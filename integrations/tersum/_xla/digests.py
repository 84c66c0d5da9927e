"""Computes the digests of parameters on their devices, only in the step that compares replicas."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from .._exchange.replicas import mixed
from .private import HostCall, jax


def _digest_of(array: Any, zero: Any) -> Any:
    """Returns a hash of an array's values, as an int32. It is computed once `zero` exists."""
    jnp = jax.numpy
    values = jnp.stack([array.real, array.imag]) if array.dtype.kind == "c" else array
    flat = jax.lax.stop_gradient(values).astype(np.float32).reshape(-1)
    words = jax.lax.bitcast_convert_type(jnp.where(jnp.isnan(flat), np.inf, flat), np.int32)
    return mixed(words, jnp.arange(flat.size, dtype=np.int32) + zero).sum(dtype=np.int32)


@jax.jit
def _digests_of(arrays: Sequence[Any]) -> Any:
    """Hashes one array after the other, so that XLA needs scratch memory for only one."""
    digests, zero = [], np.int32(0)
    for array in arrays:
        digests.append(_digest_of(array, zero))
        zero = (digests[-1] & 1) >> 1
    return jax.numpy.stack(digests)


def digests_if(condition: Any, arrays: Sequence[Any]) -> Any:
    """Returns one array with the digests of `arrays` if `condition` is true, and else zeros."""
    zeros = np.zeros(len(arrays), np.int32)
    if isinstance(condition, jax.core.Tracer):
        return jax.lax.cond(condition, lambda: _digests_of(list(arrays)), lambda: zeros)
    return _digests_of(list(arrays)) if condition else zeros


def call_if(condition: Any, call: Callable[[], Any]) -> Any:
    """Makes `call`, a call of the host that returns an array, if `condition` is true.

    Under `jit` it returns a zero that exists only after that, and otherwise None. The zero is no
    result of the call, since other devices would wait for that in vain if the call fails.
    """

    def one_after_it() -> Any:
        call()
        return np.int32(1)

    if isinstance(condition, jax.core.Tracer):
        return jax.lax.cond(condition, one_after_it, lambda: np.int32(0)) >> 1
    if condition:
        call().block_until_ready()
    return None


def pass_digests_if(condition: Any, arrays: Sequence[Any], call: HostCall) -> Any:
    """Does what call_if() does, and gives `call` one array with the digests of `arrays`."""
    return call_if(condition, lambda: call([_digests_of(list(arrays))])[0])
