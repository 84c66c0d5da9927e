"""Saves and loads residuals with the checkpoints of a DeepSpeed engine.

Each rank writes a file into the checkpoint's folder, and the client state gets a note about these
files. The note survives ds_to_universal.py, which leaves the files in the original folder. Without
residuals there are no files, and the note holds the step number that seeds random draws.
"""

from __future__ import annotations

import functools
import itertools
import os
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch

from ...._output import warn
from ... import _agreement, _groups
from ..._gradients import state
from ..._gradients.boundary import warn_of_checkpoint
from ..._gradients.partitions import Partitions

_NOTE = "tersum_residuals"
_loaded: weakref.WeakSet[Partitions] = weakref.WeakSet()


def _file(folder: Path, rank: int) -> Path:
    """Returns the path of a rank's residuals in a checkpoint folder."""
    return folder / f"tersum_residuals_rank_{rank}.pt"


def _on_all_ranks(backend: _groups.Backend, is_true: bool) -> bool:
    """Returns whether `is_true` holds on every rank. Collective."""
    count = torch.tensor([int(is_true)], device="cpu")
    _groups.all_reduce(backend, count)
    return bool(count == backend.size())


def _is_stateful(partitions: Partitions) -> bool:
    """Returns whether any of the engine's compressors keeps state, such as residuals."""
    return any(exchange.is_stateful for exchange in partitions.exchanges())


def _write(partitions: Partitions, folder: Path, number: int) -> dict[str, Any]:
    """Writes this rank's residuals to a file in `folder`, and returns a note for the client state.

    It does not communicate. The note has the number of ranks, the folder, and a number that tells
    these files from those of another save. But a stateless compressor writes nothing, and its note
    has only the next step number.

    number: Is the same on all ranks, and another for each save.
    """
    listener = partitions.listener()
    if not listener.needs_entry:
        return {"step": partitions.next_step}
    backend = _groups.backend_of(partitions.group)
    if isinstance(saved := listener.read(listener.read_parts), str):
        warn_of_checkpoint(saved)
    else:
        folder.mkdir(parents=True, exist_ok=True)
        torch.save({"number": number, "parts": saved[0]}, _file(folder, backend.rank()))
    return {"number": number, "ranks": backend.size(), "folder": str(folder.absolute())}


def _read(note: dict[str, Any], folder: Path, rank: int) -> Any:
    """Returns the compression state that `rank` saved, memory-mapped, or None if no file has it.

    It looks in `folder`, in its sibling with the original folder's name, and in the original
    folder. A file counts only if it has the note's number.

    note: What _write() returned when the checkpoint was saved.
    """
    first = Path(note["folder"])
    for file in (_file(one, rank) for one in (folder, folder.parent / first.name, first)):
        if file.is_file():
            saved = torch.load(file, map_location="cpu", weights_only=True, mmap=True)
            if saved["number"] == note["number"]:
                return saved["parts"]
    return None


def _restore(partitions: Partitions, note: dict[str, Any], folder: Path) -> bool:
    """Loads the residuals of the checkpoint in `folder`, and returns True. Collective.

    A rank reads only its own file if the partitioning is unchanged, and otherwise all files. If any
    rank lacks one that it needs, all ranks load nothing and return False.

    note: What _write() returned when the checkpoint was saved.
    """
    backend = _groups.backend_of(partitions.group)
    own = _read(note, folder, backend.rank()) if note["ranks"] == backend.size() else None
    if own is not None and (state.is_owed(own) or all(one.fits(own) for one in partitions.sums)):
        states = [{name: part.clone() for name, part in own.items()}]  # the file may change
    else:
        states = [_read(note, folder, rank) for rank in range(note["ranks"])]
    if not _on_all_ranks(backend, all(one is not None for one in states)):
        return False
    state.write(partitions, states, {}, [backend], partitions.listener().load_owed)
    return True


def saving(engine: Any, partitions: Partitions, compressor: str) -> Callable[..., Any]:
    """Returns a wrapper of the engine's save_checkpoint() that also saves the residuals.

    It is collective, so that the wrapper need not be. The note also names the `compressor`.
    """
    save = engine.save_checkpoint
    first = torch.tensor([int.from_bytes(os.urandom(7), "little")], device="cpu")
    _groups.broadcast(_groups.backend_of(partitions.group), first)
    numbers = itertools.count(int(first))

    @functools.wraps(save)
    def save_checkpoint(
        save_dir: Any, tag: Any = None, client_state: Any = None, *more: Any, **keywords: Any
    ) -> Any:
        """Saves this rank's residuals, and then calls DeepSpeed's save_checkpoint(). Collective.

        DeepSpeed gets a copy of `client_state`, with a note that says where the residuals are.
        """
        client_state = dict(client_state or {})
        if save_dir:  # otherwise DeepSpeed raises its own error
            name = f"global_step{engine.global_steps}" if tag is None else str(tag)
            # Residuals come first, so they are complete when DeepSpeed marks this as "latest".
            note = _write(partitions, Path(save_dir, name), next(numbers))
            note["local_trial"] = partitions.local_trial  # A resumed run sums in the same order.
            client_state[_NOTE] = {**note, "compressor": compressor}
        return save(save_dir, tag, client_state, *more, **keywords)

    return save_checkpoint


def loading(load: Callable[..., Any], partitions: Partitions) -> Callable[..., Any]:
    """Returns a wrapper of `load` that also restores the residuals in `partitions`.

    load: Loads a checkpoint like the engine's _load_checkpoint(). It returns the path of the
        model's file, or None if it has failed, and the client state.
    """
    is_launched = _agreement.is_called_by_launcher()

    def load_with_residuals(*arguments: Any, **keywords: Any) -> Any:
        """Calls `load`, restores the residuals, and returns the path and client state. Collective.

        Tersum's note is removed from the client state. If the path is None, nothing changes. With
        load_module_only=True the residuals are dropped, but not under the launcher, where one rank
        may make that call alone. If they are missing, they are dropped with a warning, but a
        stateless compressor needs only the saved step number.
        """
        path, client_state = load(*arguments, **keywords)
        if path is None:
            return path, client_state
        _loaded.add(partitions)
        note, folder = client_state.pop(_NOTE, None), Path(path).parent
        has_files = note is not None and "step" not in note
        if keywords.get("load_module_only"):
            if not is_launched:
                partitions.reset()
            return path, client_state
        # A note without the key is from a release that accumulated locally without a trial.
        if partitions.local_trial and note and note.get("local_trial", "passed") == "passed":
            partitions.local_trial = "passed"
        if not _is_stateful(partitions) and not has_files:
            partitions.set_step(note["step"] if note else 0)
        elif not (has_files and _restore(partitions, note, folder)):
            partitions.reset()
            remedy = f" All ranks need the files {_file(folder, 0).name} and so on." * has_files
            warn(
                f"tersum: the checkpoint {folder} has no residuals, so error feedback restarts "
                f"from zero.{remedy}",
                stacklevel=3,
            )
        return path, client_state

    return load_with_residuals


class Loaded(NamedTuple):
    """Remembers a checkpoint that an engine has loaded before Tersum has set it up."""

    path: str  # that of the model's file
    note: dict[str, Any] | None

    @classmethod
    def of(cls, path: str, client_state: dict[str, Any]) -> Loaded:
        """Takes the results of load_checkpoint(), and removes Tersum's note from `client_state`."""
        return cls(path, client_state.pop(_NOTE, None))

    @property
    def has_residuals(self) -> bool:
        """Whether the run is meant to go on with residuals."""
        return self.note is not None and "step" not in self.note

    def restore(self, partitions: Partitions) -> None:
        """Does what a load after the setup would have done to `partitions`. Collective."""
        loading(lambda: (self.path, {_NOTE: self.note}), partitions)()


def catch_up(partitions: Partitions, checkpoint: str | os.PathLike[str]) -> None:
    """Loads the residuals of a checkpoint that the engine loaded before compress(). Collective.

    It does nothing if the engine has loaded a checkpoint since compress(), or on a second call. If
    the checkpoint lacks residuals that the compressor needs, it warns and starts from zero.

    checkpoint: The folder of one checkpoint, or its parent if that has DeepSpeed's file "latest".
    """
    if partitions in _loaded:
        return
    latest = Path(checkpoint, "latest")
    tag = latest.read_text(encoding="utf-8").strip() if latest.is_file() else ""
    folder, name = Path(checkpoint, tag), "mp_rank_00_model_states.pt"
    file = min(folder.glob(f"*{name}"), default=folder / name)  # with ZeRO 3 each rank has one
    saved = {}
    if file.is_file():  # DeepSpeed has just unpickled it, too
        saved = torch.load(file, map_location="cpu", weights_only=False, mmap=True)
    Loaded.of(os.fspath(file), saved).restore(partitions)
