"""Stores the ranks' states in a framework's checkpoint, as one file per rank or as one list."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .. import _groups
from .._resume.replicas import from_bytes, to_bytes
from . import policy
from .attachment import Attachment, State
from .kinds import kind_of
from .records import record_of


def _send(backend: _groups.Backend, data: Tensor, rank: int) -> None:
    """Sends a 1-D uint8 CPU tensor to `rank`, which calls _receive(). Blocks until then."""
    _groups.start(backend, "send", torch.tensor([data.numel()], device="cpu"), rank).wait()
    _groups.start(backend, "send", data, rank).wait()


def _receive(backend: _groups.Backend, rank: int) -> Tensor:
    """Blocks until `rank` has passed a tensor to _send(), and returns it as a CPU tensor."""
    size = torch.zeros(1, dtype=torch.int64, device="cpu")
    _groups.start(backend, "receive", size, rank).wait()
    data = torch.empty(int(size), dtype=torch.uint8, device="cpu")
    _groups.start(backend, "receive", data, rank).wait()
    return data


def _save(attachment: Attachment) -> State | None:
    """Returns the result of attachment.save(), or warns and returns None if there is none."""
    if isinstance(state := attachment.save(), str):
        attachment.warn_of_checkpoint(state)
        return None
    return state


def gather(attachment: Attachment) -> list[State]:
    """Returns the result of attachment.save() of all ranks on rank 0, in rank order. Collective.

    The other ranks get a list of only their own. The list is empty if a state is missing.
    """
    backend, states = _groups.backend_of(attachment.group), [_save(attachment)]
    if backend.rank() != 0:
        _send(backend, to_bytes(states[0]), 0)
    else:
        states += [from_bytes(_receive(backend, rank)) for rank in range(1, backend.size())]
    found = [state for state in states if state is not None]
    return found if len(found) == len(states) else []


def _file(folder: str | os.PathLike[str], index: int, rank: int) -> Path:
    """Returns the path of the state file of `rank`, for the checkpoint's model number `index`."""
    return Path(folder, f"tersum{index or ''}_state_{rank}.pt")


def save_file(
    attachment: Attachment, folder: str | os.PathLike[str], index: int = 0, steps: int | None = None
) -> None:
    """Writes attachment.save() to this rank's file in `folder`, atomically.

    If the state need not or cannot be saved, it removes an older file of that name instead.

    index: Tells the models of one checkpoint apart.
    steps: The step count that the framework will restore, or None for the optimizers'. A stateless
        compressor needs a file only if its own step number differs from that.
    """
    path = _file(folder, index, dist.get_rank())
    if not attachment.needs_saving(steps) or (state := _save(attachment)) is None:
        path.unlink(missing_ok=True)  # an earlier run may have left it in this folder
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".partial")
    torch.save(state, partial)
    partial.replace(path)


def _read(path: Path) -> State | None:
    """Loads a state file onto the CPU, or returns None if it does not exist."""
    if not path.exists():
        return None
    state: State = torch.load(path, map_location="cpu", weights_only=True)
    return state


def note_resume(models: Collection[Any], states: list[State]) -> None:
    """Notes for undecided models which compressor this rank's `states` of a checkpoint name."""
    if not policy.launched.chooses or any("compressor" not in state for state in states):
        return  # Earlier releases have not named it.
    saved = {state["model"]: state["compressor"] for state in states}
    otherwise = states[0]["compressor"] if states and len(models) == 1 else ""
    for model in models:  # DeepSpeed's own checkpoint names it.
        if not ((record := record_of(model)).is_decided or kind_of(model).owns_step):
            record.resumed = saved.get(record.name, otherwise)


def note_resume_from(folder: str | os.PathLike[str], models: Collection[Any]) -> None:
    """Calls note_resume() for the files of save_file()."""
    if policy.launched.chooses:
        paths = sorted(Path(folder).glob(f"tersum*_state_{dist.get_rank()}.pt"))
        note_resume(models, [torch.load(one, "cpu", weights_only=True, mmap=True) for one in paths])


def read_files(
    attachment: Attachment, folder: str | os.PathLike[str], index: int = 0
) -> list[State]:
    """Reads what save_file() wrote with this `index`, and returns the list for Attachment.load().

    That holds this rank's state, or all saved states if the world size has changed. If the first
    rank has saved only a step number, all ranks get that state. Otherwise, if any rank lacks a
    file, all call attachment.resume_without() and get an empty list. It is collective.
    """
    own = _read(_file(folder, index, dist.get_rank()))
    brief = own if own is None or "step" in own else {"size": own["size"]}
    first = attachment.all_gather(brief)[0]
    if first is not None and "step" in first:  # a step number suits all ranks at any world size
        return [first]
    size = first["size"] if first else None
    ranks = [dist.get_rank()] if size in (None, attachment.size) else list(range(size))
    found = [own if r == dist.get_rank() else _read(_file(folder, index, r)) for r in ranks]
    missing = [
        _file(folder, index, rank).name
        for rank, state in zip(ranks, found)
        if state is None or state["size"] != size
    ]
    for rank, names in attachment.all_gather([dist.get_rank(), missing]):
        if names:
            attachment.resume_without(f"rank {rank} finds no {names[0]} in {folder}")
            return []
    return [state for state in found if state is not None]
