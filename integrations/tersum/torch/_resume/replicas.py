"""Hands the residuals in rank 0's checkpoint of a DDP model out to the ranks."""

from __future__ import annotations

import io
from typing import Any

import torch
from torch import Tensor

from ..._exchange import fetch as _fetch
from .. import _groups, _interruptions
from .._errors import translated
from .._gradients.saved_bytes import about, bytes_of
from .._gradients.state import Parts, at_one_step
from .entry import State

_SIGNAL_LINGER = 1.5  # seconds that a rank waits for rank 0's last checkpoint after a signal


def note_exit(status: object = None) -> None:
    """Keeps a failed or preempted rank from waiting long for rank 0. It listens to sys.exit()."""
    if _interruptions.is_urgent():
        _fetch.hurry(_SIGNAL_LINGER)
    elif status:
        _fetch.hurry(0)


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


def with_residuals(state: State, saved: memoryview) -> State:
    """Returns a copy of `state` with other residuals, and the rank and size that these name."""
    residuals = torch.frombuffer(saved, dtype=torch.uint8)
    rank, size = about(residuals)[:2]
    return {**state, "rank": rank, "size": size, "exchange": {**state["exchange"], "": residuals}}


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
    return [with_residuals(first, one) for one in saved], missing
