"""Writes and reads the layouts of a Source's state in a reducer's state_dict().

    {"exchange": {"rank 1 of 2": parts}}    the state of one rank
    {"exchanges": [parts, parts]}           the state of all ranks
    {"exchange": parts}                     the state of one rank, from earlier releases

`parts` maps names to uint8 tensors. The top level may also have "velocities" and
"clipping_history", which are equal on all ranks. The rank is part of the key because
torch.distributed.checkpoint saves only one of several tensors with the same key. Its checkpoints
have the keys of all ranks, flattened with dots. load() accepts that form too.

If a rank cannot read its residuals, its parts are placeholders, filled with 255, and the top level
has "step". torch.distributed.checkpoint needs placeholders of the real parts' sizes.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ..._exchange import checkpoint
from ..._library import InvalidArgument
from ..._output import Log
from .. import _groups
from .._errors import BackendError, translated
from .saved_bytes import bytes_of
from .source import Source

Parts = dict[str, Tensor]

Likes = dict[str, tuple[torch.Size, torch.dtype]]

CLIPPING, STEP = "clipping_history", "step"
OWED = "owed:"  # A model that has just given up error feedback has only parts that begin so.
LoadOwed = Callable[[Parts, Sequence[_groups.Backend]], None]
_BLANK = 255

_JOINED_PART = re.compile(r"(?:^|\.)(?:exchange\.rank (\d+) of \d+|exchanges\.(\d+))\.(.*)")
_JOINED_VELOCITY = re.compile(r"(?:^|\.)velocities\.(.*)")


def _gather(backend: _groups.Backend, own: Parts) -> list[Parts]:
    """All-gathers each rank's dict of uint8 CPU tensors, and returns the dicts in rank order.

    It is collective. Names and sizes may differ between ranks.
    """
    sizes = _groups.all_gather_json(backend, {name: len(part) for name, part in own.items()})
    everything = [
        own
        if rank == backend.rank()
        else {name: torch.empty(size, dtype=torch.uint8, device="cpu") for name, size in of.items()}
        for rank, of in enumerate(sizes)
    ]
    for rank, parts in enumerate(everything):
        for part in parts.values():
            _groups.broadcast(backend, part.contiguous(), rank)
    return everything


def likes_of(saved: tuple[Parts, Parts]) -> list[Likes]:
    """Returns the shapes and dtypes in a result of Source.save(), for placeholders()."""
    return [{name: (one.shape, one.dtype) for name, one in some.items()} for some in saved]


def placeholders(likes: list[Likes]) -> tuple[Parts, Parts]:
    """Returns what stands for a result of Source.save() in a checkpoint without residuals.

    likes: The result of likes_of() for an earlier state, or [] if there was none.
    """
    parts, velocities = (
        {
            name: torch.full((), _BLANK, dtype=dtype, device="cpu").expand(shape)
            for name, (shape, dtype) in some.items()
        }
        for some in likes or [{"lacking": (torch.Size([1]), torch.uint8)}, {}]
    )
    return parts, velocities


def _has_placeholders(state: Any) -> bool:
    """Returns whether any rank's parts in a state for load() are placeholders."""
    if isinstance(state, (list, tuple)):
        return any(map(_has_placeholders, state))
    if not isinstance(state, Mapping):
        return False
    parts = [one for one in state.values() if isinstance(one, Tensor) and one.dtype == torch.uint8]
    starts = [one[:16] for one in parts if one.layout == torch.strided and one.dim() == 1]
    is_blank = any(map(len, starts)) and all(bool((one == _BLANK).all()) for one in starts)
    return is_blank or _has_placeholders(list(state.values()))


def step_if_lacking(state: Any, backends: Sequence[_groups.Backend]) -> int | None:
    """Returns the step to resume from if any rank's `state` lacks residuals, else None. Collective.

    backends: An all-reduce on each in turn must reach all ranks of the model.
    """
    step = -1
    if _has_placeholders(_unflatten(state)):
        states = state if isinstance(state, (list, tuple)) else [state]
        step = max(int(one.get(STEP, 0)) for one in states)
    most = torch.tensor([step], device="cpu")
    for backend in backends:
        _groups.all_reduce(backend, most, "max")
    return None if most < 0 else int(most)


def _steps_in(parts: Parts) -> dict[str, int]:
    """Returns the step numbers of those of one rank's parts that are saved exchanges, by name."""
    steps = {}
    for name, part in parts.items():
        with contextlib.suppress(InvalidArgument):  # The load reports a damaged one.
            if isinstance(part, Tensor) and part.dtype == torch.uint8 and part.dim() == 1:
                steps[name] = checkpoint.about(bytes_of(part)).step
    return steps


@translated()
def at_one_step(states: Sequence[Parts], backends: Sequence[_groups.Backend]) -> list[Parts]:
    """Returns what to load in place of `states`, which this rank has read. Collective.

    A signal may find the ranks in different steps. Each then keeps its residuals, and all go on
    from the highest step. What ranks must share, such as PowerSGD's factors, starts anew.

    backends: An all-reduce on each in turn must reach all ranks of the model.
    """
    steps = list(map(_steps_in, states))
    own = [max(one.values()) for one in steps if one]
    found = {step for its in _groups.gather(list(backends), own) for step in its}
    if len(found) < 2:
        return list(states)
    if not any(one.rank() for one in backends):
        Log().warning(
            "tersum: the ranks have saved in different steps, %d to %d. All residuals are kept",
            min(found),
            max(found),
        )
    moved = [
        {name: parts[name].to("cpu", copy=True) for name in names}
        for parts, names in zip(states, steps, strict=True)
    ]
    for part in (one for parts in moved for one in parts.values()):
        checkpoint.move_to_step(bytes_of(part), max(found))
    return [{**parts, **new} for parts, new in zip(states, moved, strict=True)]


def is_owed(parts: Mapping[str, Any]) -> bool:
    """Returns whether these parts hold pending residuals in place of the Source's state."""
    return OWED in parts


def drop_owed(saved: Parts, _: Sequence[_groups.Backend]) -> None:
    """Warns if there are pending residuals, which no parameter of this job takes."""
    if saved:
        Log().warning("tersum: saved residuals are dropped: the compressor or the shapes differ")


def write(
    source: Source,
    states: Sequence[Parts],
    velocities: Parts,
    backends: Sequence[_groups.Backend],
    load_owed: LoadOwed = drop_owed,
) -> None:
    """Gives saved parts to the Source's load(). Collective, as at_one_step() is.

    states: This rank's parts alone, or those of all ranks in their order.
    load_owed: Gets this rank's pending residuals by name instead, if any rank has saved such.
    """
    if not any(_groups.gather(list(backends), any(map(is_owed, states)))):
        source.load(at_one_step(states, backends), velocities)
        return
    source.reset()
    own = states[dist.get_rank(source.group) % len(states)]
    names = (key for key in own if key.startswith(OWED) and key != OWED)
    load_owed({key.removeprefix(OWED): own[key] for key in names}, backends)


def save(source: Any, saved: tuple[Parts, Parts], all_ranks: bool) -> dict[str, Any]:
    """Returns a state dict for load(), given `saved`, the result of Source.save().

    It holds this rank's state under "exchange". With `all_ranks` the call is collective, and it
    holds a list of every rank's under "exchanges". Any momentum buffers are under "velocities".
    """
    own, velocities = saved
    state: dict[str, Any] = {"velocities": velocities} if velocities else {}
    if all_ranks:
        return {"exchanges": _gather(_groups.backend_of(source.group), own), **state}
    return {"exchange": {f"rank {dist.get_rank()} of {dist.get_world_size()}": own}, **state}


def _ranks_and_parts(state: Any) -> list[tuple[int, Parts]]:
    """Returns (rank, uint8 tensors by name) for each rank under the state dict's "exchange" key.

    The rank is 0 for the older layout, which names none. Raises ValueError without that key.
    """
    if not isinstance(state, Mapping) or not isinstance(state.get("exchange"), Mapping):
        raise ValueError(
            f"this {type(state).__name__} has no key 'exchange': pass what reducer.state_dict() or "
            "tersum.torch.state_dict() has returned"
        )
    levels = state["exchange"].items()
    found = [(int(key.split()[1]), dict(own)) for key, own in levels if isinstance(own, Mapping)]
    return found or [(0, dict(state["exchange"]))]


def _unflatten(state: Any) -> Any:
    """Turns the dotted keys of a distributed checkpoint into the layout of save(all_ranks=True).

    A state without such keys for any rank is returned as is.
    """
    by_rank: dict[int, Parts] = {}
    velocities: Parts = {}
    clipping = None
    for key, value in state.items() if isinstance(state, Mapping) else ():
        if found := _JOINED_PART.search(str(key)):
            by_rank.setdefault(int(found[1] or found[2]), {})[found[3]] = value
        elif found := _JOINED_VELOCITY.search(str(key)):
            velocities[found[1]] = value
        elif str(key).rpartition(".")[2] == CLIPPING:
            clipping = value
    if not by_rank:
        return state
    parts = [by_rank[rank] for rank in sorted(by_rank)]
    return {"exchanges": parts, "velocities": velocities, CLIPPING: clipping}


def load(
    target: Any, state: Any, backends: Sequence[_groups.Backend], load_owed: LoadOwed = drop_owed
) -> Tensor | None:
    """Loads compression state into the Source `target`. Call it on all ranks.

    Returns the clipping history in the state, which the caller must restore, or None without one.

    state: A result of save(), a list of those of all ranks, or a distributed checkpoint's flat
        dict. Anything else raises ValueError.
    backends, load_owed: As for write().
    """
    state = _unflatten(state)
    states = list(state) if isinstance(state, (list, tuple)) else [state]
    if not states:
        raise ValueError("the list of states is empty: pass the state of each rank")
    if isinstance(state, Mapping) and "exchanges" in state:
        parts = list(state["exchanges"])
    else:
        pairs = [pair for one in states for pair in _ranks_and_parts(one)]
        parts = [own for _, own in sorted(pairs, key=lambda pair: pair[0])]
    try:
        write(target, parts, states[0].get("velocities", {}), backends, load_owed)
    except BackendError as error:
        if len(parts) == 1 and error.reason == "OtherRank":
            remedy = "If one rank saves for all, call state_dict() with all_ranks=True"
            error.args = (f"{error}. {remedy}",)
        raise
    clipping: Tensor | None = states[0].get(CLIPPING)
    return clipping
