"""The momenta of DeMo, which the compressors of a gradient exchange hold."""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ... import _devices
from ..._exchange import GradientExchange
from ..._library import call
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


class _Exchange(GradientExchange):
    """Each gradient has a spec of its own, which beats all settings."""

    def __init__(self, communicator: Any, entries: Sequence[Entry], values: list[Tensor]) -> None:
        self._specs = {entry.key: entry.spec.encode() for entry in entries}
        arrays = {entry.key: array_of(one) for entry, one in zip(entries, values)}
        super().__init__(communicator, arrays, "none", {"*": "none"}, in_place=True)

    def _spec_of(self, name: str) -> bytes:
        return self._specs[name]

    def load_saved(self, saved: Sequence[Saved], ranks: int) -> None:
        """This rank's own, or those of all ranks of a job that had not `ranks`."""
        data = (ctypes.c_void_p * len(saved))(*(one.data_ptr() for _, _, one in saved))
        sizes = (ctypes.c_size_t * len(saved))(*(one.nbytes for _, _, one in saved))
        if saved[0][1] == ranks:  # counts the steps anew, as ranks do that have nothing to load
            call("exchange_take_over", self._handle, data[0], sizes[0])
        else:
            call("exchange_load_all", self._handle, data, sizes, len(saved))


class Momenta:
    """Only start() is collective, so that one rank can save or load by itself."""

    def __init__(self, communicator: Any) -> None:
        self._communicator = communicator
        self._entries: list[Entry] = []
        self._exchange: _Exchange | None = None
        self._loaded: list[Saved] | None = []  # for the next exchange; None: this one has them
        self._works: list[Any] = []
        self._earlier: Counter[str] = Counter()

    def has_plan(self, entries: list[Entry]) -> bool:
        """Whether start() can go on with the exchange that there is."""
        return entries == self._entries and self._loaded is None

    def start(self, entries: list[Entry], gradients: list[Tensor]) -> None:
        """Starts to replace contiguous fp32 `gradients` by the ranks' common direction."""
        if not self.has_plan(entries):
            self._plan(entries, gradients)
        self._submit(gradients)

    def _plan(self, entries: list[Entry], gradients: list[Tensor]) -> None:
        self._loaded, self._earlier = self.save(), self.counters()
        if self._exchange is not None:
            self._exchange.close()  # the momenta of two plans may not fit into a GPU
        self._exchange, self._entries = None, []
        if not entries:
            return
        with _devices.on_device(entries[0].device):
            exchange = _Exchange(self._communicator, entries, gradients)
        if self._loaded:
            exchange.load_saved(self._loaded, self._communicator.size)
        self._exchange, self._entries, self._loaded = exchange, entries, None

    def _submit(self, gradients: list[Tensor]) -> None:
        if self._exchange is None:
            return
        device = self._entries[0].device
        stream = _devices.handle_of(_devices.current_stream(device))
        with _devices.on_device(device):
            self._works = [
                self._exchange.submit(entry.key, array_of(gradient), stream)
                for entry, gradient in zip(self._entries, gradients)
            ]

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
        if self._exchange is not None:
            (self._exchange.commit if counts else self._exchange.rollback)()

    def save(self) -> list[Saved]:
        """This rank's momenta; before the next step, those that were loaded."""
        if self._loaded is not None or self._exchange is None:
            return self._loaded or []
        data = torch.frombuffer(bytearray(self._exchange.save()), dtype=torch.uint8)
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
        return self._earlier + Counter(self._exchange.statistics() if self._exchange else {})
