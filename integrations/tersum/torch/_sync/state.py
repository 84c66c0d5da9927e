"""Saves and loads the state of sync() for checkpoints.

Each rank has a key of its own, with a tuple under it. torch.distributed.checkpoint keeps one value
for a key that several ranks have, and takes a tuple as one item of any size. The tuple is empty if
the rank has saved inside a step.
"""

from __future__ import annotations

import io
from collections.abc import Iterable
from typing import Any

import torch

from ..._names import present_names
from .. import _interruptions, _replicas
from .._errors import translated
from .._gradients import boundary
from .rounds import Rounds

_WHAT = "the state of sync()"


def _checksum(parameters: Iterable[torch.Tensor]) -> int:
    """Returns a checksum of the local weights. Checkpoints store it, so its formula is fixed."""
    hosts = (_replicas.on_host(p).flatten() for p in parameters)
    return sum(int(host.view(torch.int16).sum()) for host in hosts if host.numel())


def save(rounds: Rounds, key: str, loaded: set[torch.Tensor]) -> dict[str, Any]:
    """Returns the result of _whole(), or with a warning an empty entry if there is none now."""
    reason = "a sync round is under way, or has failed" * rounds.is_inside_round
    reason = boundary.SIGNAL if _interruptions.is_inside_update() else reason
    saved = boundary.attempt(lambda: _whole(rounds, key, loaded), reason)
    if isinstance(saved, str):
        boundary.warn_of_checkpoint(saved, _WHAT)
        return {key: ()}
    return saved


@translated()
def _whole(rounds: Rounds, key: str, loaded: set[torch.Tensor]) -> dict[str, Any]:
    """Returns {key: state} for this rank, without communicating. load() takes that dict.

    The state has each part of `rounds`, a checksum of the weights, and the value of set_steps().

    key: the name of this rank's entry, such as "rank0".
    loaded: the parameters that load_state_dict() has changed since the last step.
    """
    checksum = _checksum(p for part in rounds.parts for p in part.declared.values())
    parts = [part.save(loaded) for part in rounds.parts]
    return {key: (parts, checksum, rounds.steps_per_round)}


def to_bytes(state: dict[str, Any]) -> torch.Tensor:
    """Serializes a state into a uint8 tensor, to be sent to other ranks."""
    file = io.BytesIO()
    torch.save(state, file)
    return torch.frombuffer(bytearray(file.getbuffer()), dtype=torch.uint8)


def merge(states: list[torch.Tensor]) -> dict[str, Any]:
    """Deserializes the results of to_bytes() from all ranks, and merges them into one dict."""
    merged = {}
    for state in states:
        data = bytearray(state.numel())
        torch.frombuffer(data, dtype=torch.uint8).copy_(state)
        merged.update(torch.load(io.BytesIO(data), weights_only=True))
    return merged


def _with_names(part: dict[str, Any], names: dict[str, str]) -> dict[str, Any]:
    """Returns the saved state of one part, with its parameters renamed as `names` maps them."""
    result = dict(part)
    for key in part.keys() & {"names", "moved"}:
        result[key] = [names[one] for one in part[key]]
    for key in part.keys() & {"held", "parked"}:
        result[key] = {names[one]: value for one, value in part[key].items()}
    return result


def _steps_in(entry: tuple[Any, ...] | None) -> int | None:
    """Returns the optimizer steps that a rank's entry has counted, or None if it has no count."""
    counts = [part["steps"] for part in entry[0] if "steps" in part] if entry else []
    return max(counts, default=None)


def _warn_of_different_steps(steps: set[int]) -> None:
    """Warns if `steps`, the counts of the ranks' entries, has more than one, as after a signal."""
    if len(steps) > 1:
        boundary.log.warning(
            "tersum: the ranks have saved %s after %d to %d steps. Let each rank continue from "
            'its own step, which statistics()["steps"] gives. Otherwise the ranks reach their '
            "sync rounds in different steps of your loop",
            _WHAT,
            min(steps),
            max(steps),
        )


def load(
    rounds: Rounds,
    state: dict[str, Any],
    key: str,
    named: dict[str, torch.Tensor],
    first: list[str],
) -> None:
    """Restores `rounds` from this rank's entry `key` in a result of save(). Call it on all ranks.

    If any rank's entry is empty, it only warns. The method then restarts from the loaded weights.
    It also warns if the ranks have saved in different steps, and then each keeps its own count.

    If the saved parts have other parameters than the present ones, it recreates the parts, which is
    collective. Raises ValueError if `key` is missing, if the model lacks a saved parameter, or if
    its weights are not those from the time of saving.

    named: the model's parameters by name.
    first: the names of the parameters that were trainable at sync(), for states of Tersum 0.1.
    """
    entry = state.get(key)
    answers = _replicas.gather(rounds.communicator, [entry == (), _steps_in(entry)])
    if any(is_empty for is_empty, _ in answers):
        if rounds.communicator.rank == 0:
            boundary.warn_of_resume("a rank has saved inside a step", _WHAT)
        return
    if rounds.communicator.rank == 0:
        _warn_of_different_steps({count for _, count in answers if count is not None})
    if "sync" in state:  # of Tersum 0.1: one part with all parameters
        saved = [{"names": first, "library": state["sync"]}]
        checksum, steps = state.get("checksum"), rounds.steps_per_round
    elif key in state:
        saved, checksum, steps = state[key]
    else:
        raise ValueError(
            f"this state has the keys {sorted(state)}, but not {key}: load each rank's own state, "
            "or one saved with state_dict(all_ranks=True)"
        )
    present = present_names((name for part in saved for name in part["names"]), named)
    saved = [_with_names(part, present) for part in saved]
    names = [list(part["names"]) for part in saved]
    for name in (name for part in names for name in part if name not in named):
        raise ValueError(f"this state has the parameter {name}, but the model does not: add it")
    if checksum not in (None, _checksum(named[name] for part in names for name in part)):
        raise ValueError(
            "the model's weights differ from those that this state was saved with: call sync() "
            "first, then load this rank's own model checkpoint, then this state"
        )
    wanted = [[(name, id(named[name])) for name in part] for part in names]
    if wanted != [[(n, id(p)) for n, p in part.declared.items()] for part in rounds.parts]:
        for part in list(rounds.parts):
            rounds.remove(part)
        for part_names in names:
            rounds.add({name: named[name] for name in part_names})
    if steps is not None:
        rounds.set_steps(steps)
    for part, its_state in zip(rounds.parts, saved):
        part.load(its_state)
