"""Computes the digests of parameters on their devices, only in the step that compares replicas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from .._exchange.replicas import mixed
from .private import HostCall, jax


def _digest_of(array: Any) -> Any:
    """Returns a hash of an array's values, as an int32."""
    jnp = jax.numpy
    values = jnp.stack([array.real, array.imag]) if array.dtype.kind == "c" else array
    flat = jax.lax.stop_gradient(values).astype(np.float32).reshape(-1)
    words = jax.lax.bitcast_convert_type(jnp.where(jnp.isnan(flat), np.inf, flat), np.int32)
    return mixed(words, jnp.arange(flat.size, dtype=np.int32)).sum(dtype=np.int32)


@jax.jit
def _digests_of(arrays: Sequence[Any]) -> Any:
    return jax.numpy.stack([_digest_of(array) for array in arrays])


def pass_digests_if(condition: Any, arrays: Sequence[Any], call: HostCall) -> Any:
    """Makes `call` with one array that has the digests of `arrays`, if `condition` is true.

    Under `jit` it returns a zero that exists only after that, and otherwise None. The zero is no
    result of the call, since other devices would wait for that in vain if the call fails.
    """

    def then() -> Any:
        return call([_digests_of(list(arrays))])[0]

    def one_after_it() -> Any:
        then()
        return np.int32(1)

    if isinstance(condition, jax.core.Tracer):
        return jax.lax.cond(condition, one_after_it, lambda: np.int32(0)) >> 1
    if condition:
        then().block_until_ready()
    return None
