"""Manages DeMo's momenta, which live in the compressors of a gradient exchange."""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _devices
from ..._exchange.checkpoint import about
from ..._exchange.fetch import hand_out
from ..._exchange.kept import KeptExchange, Options, Planned
from ..._library import DTYPES, Error
from ..._tensors import array_of
from .. import _interruptions, _replicas
from .._gradients.boundary import warn_of_checkpoint, warn_of_resume
from .._resume.entry import FORMAT, State

_WHAT = "DeMo's momenta"
_CONTINUED = "its training has continued"  # The library says so of a rank that has ended the step.


def state_of(rank: int, size: int, momenta: Any) -> State:
    """Returns what a checkpoint holds of one rank, given the saved state of its exchange."""
    return {"format": FORMAT, "rank": rank, "size": size, "momenta": momenta}


class Entry(NamedTuple):
    """The key, shape, device and compressor spec of one parameter whose momentum DeMo exchanges."""

    key: str  # its index in the optimizer, which wrappers of the model do not change
    shape: tuple[int, ...]
    device: torch.device
    spec: str


def _zeros(entry: Entry) -> Tensor:
    """Returns an fp32 gradient of zeros for this entry."""
    return torch.zeros(entry.shape, dtype=torch.float32, device=entry.device)


class Momenta:
    """Holds DeMo's momenta in a compressed gradient exchange, with one entry for each parameter.

    The exchange is rebuilt when the parameters change. Saving and loading are not collective, so
    one rank can do them alone. start() is collective.
    """

    def __init__(self, communicator: Any) -> None:
        """Starts without momenta. The first start() creates the exchange over `communicator`."""
        self._communicator = communicator
        self._entries: list[Entry] = []
        self._kept = KeptExchange()
        self._kept.holds_step = True  # A save commits nothing by itself.
        self._loaded: list[State] | None = None  # set by load(), used by the next start()
        self._loaded_before: list[State] | None = None
        self._expects_momenta = False  # The loaded state is of an optimizer that has stepped.
        self._works: list[Any] = []
        self._frozen: list[int] = []
        self._last: list[State] | None = None  # fetched before the other ranks left

    def has_plan(self, entries: list[Entry]) -> bool:
        """Returns whether start() can reuse the current exchange.

        That is so if `entries` is not empty and unchanged, and load() was not called since.
        """
        return bool(entries) and entries == self._entries and self._loaded is None

    def start(self, entries: list[Entry], gradients: list[Tensor], frozen: list[int]) -> None:
        """Starts to overwrite `gradients` with the ranks' common update directions. Collective.

        `gradients` has a contiguous fp32 tensor for each entry, which is added to its momentum. The
        exchange is first rebuilt if has_plan() is false. Call wait() and then end() afterwards.

        frozen: The indices of the entries whose momenta stay as they are.
        """
        if not self.has_plan(entries):
            self._plan(entries)
        self._last, self._frozen = None, frozen
        self._submit(gradients)

    def _plan(self, entries: list[Entry]) -> None:
        """Rebuilds the exchange for `entries`, with the momenta from load(), or else the old ones.

        It is collective. If `entries` is empty, it only frees the exchange and keeps the momenta.
        """
        kept, self._entries = self._kept, []
        read = [array_of(one["momenta"]) for one in self._loaded or ()]
        saved, holder, missing = hand_out(self._communicator, read)
        if self._loaded is not None or holder >= 0:
            kept.forget()
            kept.waiting = saved
        if self._loaded == [] and self._expects_momenta and holder < 0:
            missing = "the checkpoint lacks them"
        if missing and self._communicator.rank == 0:
            warn_of_resume(missing, f"some of {_WHAT}" if holder >= 0 else _WHAT)
        kept.release()
        if not entries:
            return
        planned = [
            Planned(key, shape, DTYPES["float32"], place, device.type != "cpu", compressor=spec)
            for place, (key, shape, device, spec) in enumerate(entries)
        ]
        with _devices.on_device(entries[0].device):
            kept.replan(self._communicator, planned, Options("none", "*=none", fetchable=True))
        if kept.waiting:  # even its own state restarts the step count, as on ranks without one
            kept.restore(takes_over=about(kept.waiting[0]).size == self._communicator.size)
        self._entries, self._loaded, self._loaded_before = entries, None, None

    def _submit(self, gradients: list[Tensor]) -> None:
        """Submits one gradient for each entry to the exchange, without waiting for the result."""
        if not self._entries:
            return
        device = self._entries[0].device
        stream = _devices.handle_of(_devices.current_stream(device))
        with _devices.on_device(device):
            self._works = [self._kept.submit(dict(enumerate(map(array_of, gradients))), stream)]

    def wait(self) -> None:
        """Blocks the CPU until the results of start() are ready."""
        for work in self._works:
            work.wait()

    def drain(self) -> None:
        """Finishes the exchange of a step that all ranks give up, so that no rank is left waiting.

        It blocks. If this rank has not called start() in this step, it first submits zeros.
        """
        if not self._works:
            self._submit([_zeros(entry) for entry in self._entries])
        self.wait()

    def end(self, counts: bool) -> None:
        """Commits the step's momenta if `counts`, and else rolls back to those before the step."""
        if counts:
            self._commit()
        elif self._entries:
            self._settle()
            self._kept.rollback()
        self._works = []

    def _commit(self) -> None:
        """Keeps the momenta of the step, if that is still open."""
        if self._frozen:
            self._kept.commit_without(self._frozen)
        elif self._entries:
            self._kept.commit()

    def _settle(self) -> None:
        """After a signal, commits the step in flight if it ends within seconds.

        The other ranks may then have committed it, and all must save the momenta of one step.
        """
        if self._works and _interruptions.is_urgent():
            with contextlib.suppress(Error, TimeoutError):
                self._works[0].wait(_interruptions.PATIENCE)
                self._commit()

    def save(self, fetches: bool) -> list[State]:
        """Returns this rank's momenta. If it `fetches`, rank 0 adds those of the other ranks.

        Between load() and the next step, it returns what was loaded. Inside a step it returns the
        momenta of the last exchange that has ended. It warns of any that it lacks.
        """
        kept = self._kept
        if self._loaded is not None or not kept.has_state:
            return list(self._loaded or [])
        if self._last is not None:
            return self._last
        self._settle()
        limit = _interruptions.PATIENCE if _interruptions.is_urgent() else 0.0
        saved: list[Any]
        try:
            can_fetch = fetches and self._entries
            saved, missing = kept.fetch(True, limit=limit) if can_fetch else ([kept.save()], "")
            if limit and kept.is_open and _CONTINUED in missing:  # The signal came inside submit().
                self._commit()
                saved, missing = kept.fetch(True, limit=limit)
        except (Error, MemoryError) as error:
            saved, missing = [], str(error) or "the memory does not suffice"
        if missing:
            warn_of_checkpoint(missing, f"{_WHAT} of the other ranks" if saved else _WHAT)
        tensors = (torch.frombuffer(one, dtype=torch.uint8) for one in saved)
        return [state_of(*about(array_of(one))[:2], one) for one in tensors]

    def fetch_last(self) -> None:
        """Fetches and keeps the present momenta for any later checkpoint."""
        self._last = self.save(fetches=True)

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each rank. Collective."""
        return _replicas.gather(self._communicator, value)

    def load(self, states: list[State], has_trained: bool) -> None:
        """Makes the next step start from the results of save() that the ranks have loaded.

        Raises ValueError if they have been cast to another dtype.

        has_trained: whether that step is to warn if no rank has any.
        """
        if any(getattr(one["momenta"], "dtype", None) != torch.uint8 for one in states):
            raise ValueError(
                "the momenta in this state are not uint8 tensors: load the result of state_dict() "
                "without casting it to another dtype"
            )
        self._loaded_before, self._expects_momenta = self._loaded, has_trained
        self._loaded = [{**one, "momenta": one["momenta"].cpu().contiguous()} for one in states]

    def cancel_load(self) -> None:
        """Undoes the last load(), if no step has come since."""
        self._loaded = self._loaded_before

    def counters(self) -> Counter[str]:
        """Returns the exchange's counters, such as sent_bytes, summed over all rebuilds."""
        return self._kept.counters()
