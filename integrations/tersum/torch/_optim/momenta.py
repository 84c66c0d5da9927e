"""The momenta of DeMo, which the compressors of a gradient exchange hold."""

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

# What a rank has saved: its number, the number of ranks, and the bytes of its exchange.
Saved = tuple[int, int, Tensor]


class Entry(NamedTuple):
    """A parameter in the exchange."""

    key: str  # its number in the optimizer, which wrappers of the model do not change
    shape: tuple[int, ...]
    device: torch.device
    spec: str


def _zeros(entry: Entry) -> Tensor:
    return torch.zeros(entry.shape, dtype=torch.float32, device=entry.device)


class Momenta:
    """Only start() is collective, so that one rank can save or load by itself."""

    def __init__(self, communicator: Any) -> None:
        self._communicator = communicator
        self._entries: list[Entry] = []
        self._kept = KeptExchange()
        self._loaded: list[Saved] | None = None  # of load(), until the next start()
        self._works: list[Any] = []

    def has_plan(self, entries: list[Entry]) -> bool:
        """Whether start() can go on with the exchange that there is."""
        return bool(entries) and entries == self._entries and self._loaded is None

    def start(self, entries: list[Entry], gradients: list[Tensor]) -> None:
        """Starts to replace contiguous fp32 `gradients` by the ranks' common direction."""
        if not self.has_plan(entries):
            self._plan(entries)
        self._submit(gradients)

    def _plan(self, entries: list[Entry]) -> None:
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
        if kept.waiting:  # its own count the steps anew, as ranks do that have nothing to load
            kept.restore(takes_over=about(kept.waiting[0]).size == self._communicator.size)
        self._entries, self._loaded = entries, None

    def _submit(self, gradients: list[Tensor]) -> None:
        if not self._entries:
            return
        device = self._entries[0].device
        stream = _devices.handle_of(_devices.current_stream(device))
        with _devices.on_device(device):
            self._works = [self._kept.submit(dict(enumerate(map(array_of, gradients))), stream)]

    def wait(self) -> None:
        """Blocks the host until the results are there."""
        for work in self._works:
            work.wait()

    def wait_in_vain(self) -> None:
        """Ends a step that all ranks refuse. Some may have started it, and wait for the others."""
        if not self._works:
            self._submit([_zeros(entry) for entry in self._entries])
        self.wait()

    def end(self, counts: bool) -> None:
        """Keeps the step's momenta, or goes back to those before it."""
        self._works = []
        if self._entries:
            (self._kept.commit if counts else self._kept.rollback)()

    def save(self) -> list[Saved]:
        """This rank's momenta; before the next step, those that were loaded."""
        if self._loaded is not None or not self._kept.has_state:
            return self._loaded or []
        data = torch.frombuffer(self._kept.save(), dtype=torch.uint8)
        return [(self._communicator.rank, self._communicator.size, data)]

    def load(self, saved: list[Saved]) -> None:
        """The next step goes on from these momenta; from zeros if there are none."""
        self._loaded = saved

    def choose(self, saved: Sequence[Saved]) -> list[Saved]:
        """This rank's own of `saved`; else those of a whole job; else none."""
        by_place: Mapping[tuple[int, int], Tensor] = {(r, size): data for r, size, data in saved}
        own = self._communicator.rank, self._communicator.size
        job = [(r, size) for _, size, _ in saved[:1] for r in range(size)]
        places = [own] if own in by_place else job if set(job) <= set(by_place) else []
        chosen = [(r, size, by_place[r, size]) for r, size in places]
        if any(not (isinstance(d, Tensor) and d.dtype == torch.uint8) for _, _, d in chosen):
            raise ValueError(
                "the momenta in this state are no bytes: load it as state_dict() has given it, "
                "without a cast to another dtype"
            )
        return [(r, size, data.cpu().contiguous()) for r, size, data in chosen]

    def counters(self) -> Counter[str]:
        """Those of the library, over all plans."""
        return self._kept.counters()
