"""Manages DeMo's momenta, which live in the compressors of a gradient exchange."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _devices
from ..._exchange.checkpoint import about
from ..._exchange.kept import KeptExchange, Options, Planned
from ..._library import DTYPES
from ..._tensors import array_of
from .. import _interruptions
from .._gradients.boundary import warn_of_checkpoint

INSIDE_STEP = -1  # stands for the rank in a state that lacks its momenta

# One rank's saved state: its rank, the world size, and the serialized state of its exchange.
Saved = tuple[int, int, Tensor]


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
        self._loaded: list[Saved] | None = None  # set by load(), used by the next start()
        self._works: list[Any] = []

    def has_plan(self, entries: list[Entry]) -> bool:
        """Returns whether start() can reuse the current exchange.

        That is so if `entries` is not empty and unchanged, and load() was not called since.
        """
        return bool(entries) and entries == self._entries and self._loaded is None

    def start(self, entries: list[Entry], gradients: list[Tensor]) -> None:
        """Starts to overwrite `gradients` with the ranks' common update directions. Collective.

        `gradients` has a contiguous fp32 tensor for each entry, which is added to its momentum. The
        exchange is first rebuilt if has_plan() is false. Call wait() and then end() afterwards.
        """
        if not self.has_plan(entries):
            self._plan(entries)
        self._submit(gradients)

    def _plan(self, entries: list[Entry]) -> None:
        """Rebuilds the exchange for `entries`, with the momenta from load(), or else the old ones.

        It is collective. If `entries` is empty, it only frees the exchange and keeps the momenta.
        """
        kept, self._entries = self._kept, []
        if self._loaded is not None:
            kept.forget()
            kept.waiting = [array_of(data) for _, _, data in self._loaded]
        kept.release()
        if not entries:
            return
        planned = [
            Planned(key, shape, DTYPES["float32"], place, device.type != "cpu", compressor=spec)
            for place, (key, shape, device, spec) in enumerate(entries)
        ]
        with _devices.on_device(entries[0].device):
            kept.replan(self._communicator, planned, Options("none", "*=none"))
        if kept.waiting:  # even its own state restarts the step count, as on ranks without one
            kept.restore(takes_over=about(kept.waiting[0]).size == self._communicator.size)
        self._entries, self._loaded = entries, None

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
        self._works = []
        if self._entries:
            (self._kept.commit if counts else self._kept.rollback)()

    def save(self) -> list[Saved]:
        """Returns this rank's momenta as [(rank, world size, uint8 tensor)], or [] if it has none.

        Between load() and the next step, it returns the list that was loaded. Inside a step it
        warns, and returns an item of the rank INSIDE_STEP, which no rank loads.
        """
        if self._loaded is not None or not self._kept.has_state:
            return self._loaded or []
        if self._works or _interruptions.is_inside_update():
            warn_of_checkpoint("it is saved inside a step", "DeMo's momenta")
            nothing = torch.empty(0, dtype=torch.uint8, device="cpu")
            return [(INSIDE_STEP, self._communicator.size, nothing)]
        data = torch.frombuffer(self._kept.save(), dtype=torch.uint8)
        return [(self._communicator.rank, self._communicator.size, data)]

    def load(self, saved: list[Saved]) -> None:
        """Makes the next step start from `saved`, a result of choose(); from zeros if empty."""
        self._loaded = saved

    def choose(self, saved: Sequence[Saved]) -> list[Saved]:
        """Returns the items of `saved`, a list of (rank, world size, data), that this rank loads.

        That is the one with its own rank and world size. Failing that, it is those of all ranks of
        the job that saved them, or [] if any is missing. The data is moved to the CPU. Raises
        ValueError if it is not a uint8 tensor.
        """
        by_place: Mapping[tuple[int, int], Tensor] = {(r, size): data for r, size, data in saved}
        own = self._communicator.rank, self._communicator.size
        job = [(r, size) for _, size, _ in saved[:1] for r in range(size)]
        places = [own] if own in by_place else job if set(job) <= set(by_place) else []
        chosen = [(r, size, by_place[r, size]) for r, size in places]
        if any(not (isinstance(d, Tensor) and d.dtype == torch.uint8) for _, _, d in chosen):
            raise ValueError(
                "the momenta in this state are not uint8 tensors: load the result of state_dict() "
                "without casting it to another dtype"
            )
        return [(r, size, data.cpu().contiguous()) for r, size, data in chosen]

    def counters(self) -> Counter[str]:
        """Returns the exchange's counters, such as sent_bytes, summed over all rebuilds."""
        return self._kept.counters()
