"""Saves and loads the state of sync() for checkpoints.

Each rank has a key of its own, with a tuple under it. torch.distributed.checkpoint keeps one value
for a key that several ranks have, and takes a tuple as one item of any size. The tuple is empty if
the rank could not read its state.
"""

from __future__ import annotations

import io
from collections.abc import Iterable
from typing import Any

import torch

from ..._names import present_names
from .. import _interruptions, _replicas
from .._errors import translated
from .._frameworks.fsdp2 import sync as shards
from .._gradients import boundary
from .rounds import Rounds

_WHAT = "the state of sync()"
_CHANGED = "the program has changed the model or the method between the ranks' saves"


def _checksum(parameters: Iterable[torch.Tensor]) -> int:
    """Returns a checksum of the local weights. Checkpoints store it, so its formula is fixed."""
    hosts = (_replicas.on_host(p).flatten() for p in parameters)
    return sum(int(host.view(torch.int16).sum()) for host in hosts if host.numel())


def save(rounds: Rounds, key: str, loaded: set[torch.Tensor]) -> dict[str, Any]:
    """Returns the result of _whole(), or with a warning an empty entry if that fails.

    Raises RuntimeError if the program has chosen a method that has no checkpoints, unless a signal
    forces the save.
    """
    if rounds.refuses_saves and not _interruptions.is_urgent():
        raise RuntimeError(
            f'the state of "{rounds.method}" cannot be saved, because its ranks meet at any time: '
            "call average(), save the model, and start a new run from it"
        )
    if rounds.loading is not None:  # A signal has interrupted load().
        return {key: rounds.loading}
    saved = boundary.attempt(lambda: _whole(rounds, key, loaded), "")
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
    is_interrupted = _interruptions.is_inside_update()
    parts = [{**part.save(loaded), "is_interrupted": is_interrupted} for part in rounds.parts]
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


def _outline(entry: tuple[Any, ...] | None) -> dict[str, Any]:
    """Returns what the ranks must compare of an entry. It is empty if that has no step counts."""
    parts, _, steps_per_round = entry or ((), None, None)
    if not entry or any("steps" not in part for part in parts):
        return {}
    return {
        "steps": [part["steps"] for part in parts],
        "flags": [part["flags"] for part in parts],
        "has_loaded": any(part.get("loaded") for part in parts),
        "is_interrupted": any(part.get("is_interrupted") for part in parts),
        "names": [part["names"] for part in parts],
        "parked": [list(part.get("parked", ())) for part in parts],
        "steps_per_round": steps_per_round,
    }


def _are_reconcilable(outlines: list[dict[str, Any]]) -> bool:
    """Returns whether the ranks' states differ in no more than the library can bring together.

    That is their steps. It cannot if the program has changed the model or the method in between.
    """
    keys = "names", "parked", "steps_per_round"
    if any(one.get(key) != outlines[0].get(key) for one in outlines for key in keys):
        return False
    is_same_step = all(one.get("steps") == outlines[0].get("steps") for one in outlines)
    return is_same_step or not any(one["has_loaded"] for one in outlines)


def _own_entry(
    state: dict[str, Any], key: str, named: dict[str, torch.Tensor], first: list[str]
) -> tuple[list[dict[str, Any]], int | None]:
    """Returns the saved parts of this rank with today's names, and the value of set_steps()."""
    if "sync" in state:  # of Tersum 0.1: one part with all parameters
        saved = [{"names": first, "library": state["sync"]}]
        checksum, steps = state.get("checksum"), None
    elif key in state:
        saved, checksum, steps = state[key]
    else:
        raise ValueError(
            f"this state has the keys {sorted(state)}, but not {key}: load each rank's own state, "
            "or one saved with state_dict(all_ranks=True)"
        )
    present = _present([part["names"] for part in saved], named)
    saved = [_with_names(part, present) for part in saved]
    if checksum not in (None, _checksum(named[name] for part in saved for name in part["names"])):
        raise ValueError(
            "the model's weights differ from those that this state was saved with: call sync() "
            "first, then load this rank's own model checkpoint, then this state"
        )
    return saved, steps


def _present(names: list[list[str]], named: dict[str, torch.Tensor]) -> dict[str, str]:
    """Maps the saved names of all parts to the model's. Raises ValueError if it lacks one."""
    present: dict[str, str] = present_names((name for part in names for name in part), named)
    for name in (name for name in present.values() if name not in named):
        raise ValueError(f"this state has the parameter {name}, but the model does not: add it")
    return present


def _replace_parts(rounds: Rounds, names: list[list[str]], named: dict[str, torch.Tensor]) -> None:
    """Gives `rounds` new parts, each with the parameters of one list of names. Collective."""
    for part in list(rounds.parts):
        rounds.remove(part)
    for its_names in names:
        rounds.add({name: named[name] for name in its_names})


def _start_over(
    rounds: Rounds, outline: dict[str, Any], leader: int, named: dict[str, torch.Tensor]
) -> None:
    """Starts the method anew at the steps in the `outline` of rank `leader`. Collective.

    All ranks get the average of their weights, or the leader's while they average gradients.
    """
    present = _present(outline["names"], named)
    _replace_parts(rounds, [[present[name] for name in part] for part in outline["names"]], named)
    if outline["steps_per_round"] is not None:
        rounds.set_steps(outline["steps_per_round"])
    for part, steps in zip(rounds.parts, outline["steps"]):
        part.skip(steps)
        if part.needs_gradients() and not part.needs_parameters():
            _replicas.make_equal(rounds.communicator, part.named, root=leader)
            part.read()
        else:
            part.read()
            rounds.restart(part)
            part.write()
            part.skip_warmup()
        part.steps = steps


def load(
    rounds: Rounds,
    state: dict[str, Any],
    key: str,
    named: dict[str, torch.Tensor],
    first: list[str],
) -> None:
    """Restores `rounds` from this rank's entry `key` in a result of save(). Collective.

    All ranks get the steps of the leader, which is the first rank with the most. If their states
    differ in more than that, or if any entry is empty, the method starts anew, with a warning.

    Raises ValueError if `key` is missing, if the model lacks a saved parameter, or if its weights
    are not those from the time of saving.

    named: the model's parameters by name.
    first: the names of the parameters that were trainable at sync(), for states of Tersum 0.1.
    """
    entry = state.get(key)
    rounds.loading = (entry[0], None, entry[2]) if entry else None  # The weights may change.
    try:
        _load(rounds, state, key, named, first)
    except Exception as error:
        if not _interruptions.is_from_signal(error):
            rounds.loading = None
        raise
    rounds.loading = None


def _load(
    rounds: Rounds,
    state: dict[str, Any],
    key: str,
    named: dict[str, torch.Tensor],
    first: list[str],
) -> None:
    """Implements load()."""
    entry = state.get(key)
    answers = _replicas.gather(rounds.communicator, [entry == (), _outline(entry)])
    lacks_one, outlines = any(is_empty for is_empty, _ in answers), [one for _, one in answers]
    counts = [(max(one["steps"], default=0), sum(one["steps"])) if one else () for one in outlines]
    leader = counts.index(max(counts))
    outline, is_interrupted = outlines[leader], any(one.get("is_interrupted") for one in outlines)
    if not lacks_one:
        saved, steps = _own_entry(state, key, named, first)
    if lacks_one or not _are_reconcilable(outlines):
        if rounds.communicator.rank == 0:
            reason = "the checkpoint lacks that of a rank" if lacks_one else _CHANGED
            boundary.warn_of_resume(reason, _WHAT)
        if outline:
            _start_over(rounds, outline, leader, named)
    else:
        names = [list(part["names"]) for part in saved]
        wanted = [[(name, id(named[name])) for name in part] for part in names]
        if wanted != [[(n, id(p)) for n, p in part.declared.items()] for part in rounds.parts]:
            _replace_parts(rounds, names, named)
        if steps is not None:
            rounds.set_steps(steps)
        for index, (part, its_state) in enumerate(zip(rounds.parts, saved)):
            shared = {name: outline[name][index] for name in ("steps", "flags") if outline}
            part.load({**its_state, **shared})
            if is_interrupted and part.needs_gradients():  # No round would mend half an update.
                _replicas.make_equal(rounds.communicator, part.named, root=leader)
                part.read()
    rounds.optimizers.follow(leader, lacks_one or is_interrupted or len(set(counts)) > 1)
    most = shards.maximum_in_replica(named, max((p.steps for p in rounds.parts), default=0))
    rounds.skip_to(most)
