"""Lets rank 0 fetch the residuals of all ranks of a DDP model for its checkpoint."""

from __future__ import annotations

import multiprocessing
import os
import weakref
from collections.abc import Callable
from typing import Any

from ... import _patches
from ..._entries import State
from ..._exchange import fetch as _fetch
from .. import _interruptions
from .._resume.replicas import with_residuals
from .listener import Feedback

_last_fetchers: weakref.WeakSet[Any] = weakref.WeakSet()


def has_started_others(all_gather: Callable[[Any], list[Any]]) -> bool:
    """Returns whether this is rank 0, and another rank's process is its child. Collective."""
    starter = multiprocessing.parent_process()  # It may have used a fork server.
    first, *others = all_gather([os.getpid(), os.getppid(), starter and starter.pid])
    return first[0] == os.getpid() and any(first[0] in one[1:] for one in others)


def end_fetching() -> None:
    """Tells the other ranks that this one will fetch no more. It does not block."""
    _fetch.hurry(0)
    _fetch.finish()


def _rescaled(state: State, scaler: Any) -> tuple[State, float]:
    """Applies the factor that the next step begins with to all of `state` but its residuals.

    Returns the result and that factor. Other ranks may have applied it to their residuals already,
    and only the residuals after it can be had from all ranks with the same bits.
    """
    if (scales := state["scales"]) is None:
        return state, 1.0
    before = scales["loss_scale"]
    now = before if scaler is None else scaler.get_scale()
    factor = scales["due"] * (now / before if before else 1.0)
    velocities = {name: one * factor for name, one in state["velocities"].items()}
    scales = {**scales, "due": 1.0, "loss_scale": now}
    return {**state, "velocities": velocities, "scales": scales}, factor


def fetch(feedback: Feedback, own: State, is_exact: bool) -> tuple[list[State], str]:
    """Returns the states that this rank writes, and why those of other ranks are missing, or "".

    It is not collective. Rank 0 blocks while it fetches, after a signal only for seconds.

    own: This rank's state. The ranks' states differ only in their residuals.
    is_exact: Whether to keep each rank's residuals even if their sum would lose nothing.
    """
    own, factor = _rescaled(own, feedback.scales and feedback.scales.scaler)
    limit = _interruptions.PATIENCE if _interruptions.is_urgent() else 0.0
    (exchange,) = feedback.source.exchanges()
    saved, missing = exchange.fetch(is_exact, factor, limit)
    if missing and limit:
        missing += ". After a signal, only set a flag in its handler, and save between steps"
    return [with_residuals(own, one) for one in saved], missing


def _release_ranks(group: Any) -> None:
    """Lets the other ranks exit at the end of the job, since this process will wait for that."""
    if group is None:
        while _last_fetchers:
            _last_fetchers.pop().fetch_last()
        end_fetching()


def release_at_end(fetcher: Any, all_gather: Callable[[Any], list[Any]]) -> _patches.Undo:
    """Ends all fetching with the default group, if rank 0 has started other ranks. Collective.

    Before that it calls fetcher.fetch_last(). It returns a function that cancels this, as the end
    of `fetcher` does.
    """
    if not has_started_others(all_gather):
        return lambda: None
    _last_fetchers.add(fetcher)
    listener = _patches.uncompiled(lambda group: _release_ranks(group))  # noqa: PLW0108
    undo = weakref.finalize(fetcher, _patches.DEFAULT_GROUP_CHANGE.add(listener))
    undo.atexit = False
    return undo
