"""Keeps TERSUM_SUM_COMPRESSOR from single calls, in all front ends."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator


class _OfThread(threading.local):
    are_exact = False


_thread = _OfThread()
_followers: list[Callable[[bool], object]] = []


def _set(are_exact: bool) -> None:
    _thread.are_exact = are_exact
    for follower in _followers:
        follower(are_exact)


def add_follower(follower: Callable[[bool], object]) -> None:
    """Tells `follower`, now and at each change, whether the calling thread's sums are exact."""
    _followers.append(follower)
    follower(_thread.are_exact)


def compressor_of_sums() -> str:
    """Returns "none" inside exact_sums(), and else "", with which TERSUM_SUM_COMPRESSOR decides."""
    return "none" if _thread.are_exact else ""


@contextlib.contextmanager
def exact_sums() -> Iterator[None]:
    """Keeps TERSUM_SUM_COMPRESSOR from the calls that this thread starts inside the block.

    It serves NumPy, JAX, Horovod and the backend "tersum". All ranks must put the same calls into
    it. With `jax.jit` or `tf.function`, write the block inside the traced function.

    Example:

        with tersum.exact_sums():
            communicator.all_reduce(weights, op="average")
    """
    were_exact = _thread.are_exact
    _set(True)
    try:
        yield
    finally:
        _set(were_exact)
