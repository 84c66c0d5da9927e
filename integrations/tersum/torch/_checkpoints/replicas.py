"""Gets the residuals of all ranks of a DDP model into rank 0's checkpoint, and back out of it."""

from __future__ import annotations

import io
import multiprocessing
import os
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ..._exchange import fetch as _fetch
from .. import _groups, _interruptions
from .._errors import translated
from .._gradients.exchange import about, bytes_of
from .._gradients.reducer import Reducer
from .._gradients.state import Parts, at_one_step
from .entry import State

_SIGNAL_LINGER = 1.5  # seconds that a rank waits for rank 0's last checkpoint after a signal


def note_exit(status: object = None) -> None:
    """Keeps a failed or preempted rank from waiting long for rank 0. It listens to sys.exit()."""
    if _interruptions.is_urgent():
        _fetch.hurry(_SIGNAL_LINGER)
    elif status:
        _fetch.hurry(0)


def has_started_others(all_gather: Callable[[Any], list[Any]]) -> bool:
    """Returns whether this is rank 0, and another rank's process is its child. Collective."""
    starter = multiprocessing.parent_process()  # It may have used a fork server.
    first, *others = all_gather([os.getpid(), os.getppid(), starter and starter.pid])
    return first[0] == os.getpid() and any(first[0] in one[1:] for one in others)


def end_fetching() -> None:
    """Tells the other ranks that this one will fetch no more. It does not block."""
    _fetch.hurry(0)
    _fetch.finish()


def to_bytes(value: Any) -> Tensor:
    """Serializes `value` with torch.save() into a uint8 tensor, to send it to another rank."""
    file = io.BytesIO()
    torch.save(value, file)
    return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)


def from_bytes(data: Tensor) -> Any:
    """Deserializes a result of to_bytes() onto the CPU, as torch.load(weights_only=True) does."""
    copy = bytearray(data.numel())
    torch.frombuffer(copy, dtype=torch.uint8).copy_(data)
    return torch.load(io.BytesIO(copy), map_location="cpu", weights_only=True)


def broadcast(backend: _groups.Backend, value: Any, root: int) -> Any:
    """Returns the `value` of the rank `root`, which torch.save() must accept. Collective."""
    empty = torch.empty(0, dtype=torch.uint8, device="cpu")
    data = to_bytes(value) if backend.rank() == root else empty
    return from_bytes(_groups.all_gather_bytes(backend, data)[root])


def has_residuals(state: State) -> bool:
    """Returns whether a saved state has the residuals of a DDP model."""
    return len(state.get("exchange", {}).get("", ())) > 0


def has_state(states: list[State]) -> bool:
    """Returns whether such states have more than a step number, as they do before a doubt."""
    return any(about(one["exchange"][""]).has_state for one in states)


def without_residuals(state: State) -> State:
    """Returns what the states of all ranks have in common."""
    return {**state, "exchange": {**state["exchange"], "": None}}


def _with_residuals(state: State, saved: memoryview) -> State:
    """Returns a copy of `state` with other residuals, and the rank and size that these name."""
    residuals = torch.frombuffer(saved, dtype=torch.uint8)
    rank, size = about(residuals)[:2]
    return {**state, "rank": rank, "size": size, "exchange": {**state["exchange"], "": residuals}}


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


def fetch(reducer: Reducer, own: State, is_exact: bool) -> tuple[list[State], str]:
    """Returns the states that this rank writes, and why those of other ranks are missing, or "".

    It is not collective. Rank 0 blocks while it fetches, after a signal only for seconds.

    own: This rank's state. The ranks' states differ only in their residuals.
    is_exact: Whether to keep each rank's residuals even if their sum would lose nothing.
    """
    own, factor = _rescaled(own, reducer._scales and reducer._scales.scaler)
    limit = _interruptions.PATIENCE if _interruptions.is_urgent() else 0.0
    (exchange,) = reducer._source.exchanges()
    saved, missing = exchange.fetch(is_exact, factor, limit)
    if missing and limit:
        missing += ". After a signal, only set a flag in its handler, and save between steps"
    return [_with_residuals(own, one) for one in saved], missing


@translated()
def hand_out(backend: _groups.Backend, states: list[State]) -> tuple[list[State], str]:
    """Returns the states that this rank loads, and which ranks' are missing, or "". Collective.

    states: Those that this rank has read. At least one rank must have some with residuals.
    """
    states = list(filter(has_residuals, states))

    def of(parts: list[Parts]) -> Any:
        """Hands these residuals out. Only those of one step are taken."""
        return _fetch.hand_out(backend.communicator, [bytes_of(one[""]) for one in parts])

    read = [one["exchange"] for one in states]
    saved, holder, missing = of(read)
    if missing:
        saved, holder, missing = of(at_one_step(read, [backend]))
    common = list(map(without_residuals, states[:1]))
    (first,) = broadcast(backend, common, holder)
    return [_with_residuals(first, one) for one in saved], missing
