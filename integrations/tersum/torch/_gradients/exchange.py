"""The library's exchange, with a plan that may change."""

from __future__ import annotations

import functools
import logging
import struct
import sys
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .._groups import Backend, Members, all_reduce

_HEADER_BYTES = 64  # of a checkpoint


class Choice(NamedTuple):
    """The compressor, and the rules as TERSUM_COMPRESSOR_RULES has them."""

    compressor: str
    rules: str


class Declared(NamedTuple):
    """One gradient of a plan."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    position: int
    owner: int = -1  # the only rank that gets the result; -1: all do


class Header(NamedTuple):
    """What a saved exchange says about itself."""

    rank: int
    size: int
    hosts: int  # how many, if they kept the residuals
    sums: bool

    @classmethod
    def of(cls, saved: torch.Tensor) -> Header:
        """Reads the start of `saved`, without checking it: loading does that."""
        layout = struct.Struct("=24xQQQQ")
        start = saved.cpu().flatten()[: layout.size].view(torch.uint8).tolist()
        rank, size, hosts, sums = layout.unpack_from(bytes(start).ljust(layout.size, b"\0"))
        return cls(rank, size, hosts, bool(sums))


def residuals_in(saved: torch.Tensor, length: int) -> dict[str, torch.Tensor]:
    """What a rank had yet to add to the sums of its gradients of this length, by their names.

    It reads formats 3 to 5 of checkpoint_format.hpp; Exchange.check() finds damage.
    """
    saved, header = saved.cpu(), Header.of(saved)

    def word(data: torch.Tensor, at: int) -> int:
        return int.from_bytes(bytes(data[at : at + 8].tolist()), sys.byteorder)

    magic = bytes(saved[:8].tolist())
    fields = {b"tersumc3": 3, b"tersumc4": 4, b"tersumc5": 4}.get(magic)
    if fields is None:
        raise ValueError("this is no state that this release can read: update Tersum")
    if header.hosts and magic != b"tersumc5":
        raise ValueError(
            "the GPUs of a host shared their residuals when the state was saved: go on with the "
            "same ranks on each host, or without this state"
        )
    parts: list[torch.Tensor] = []
    of_hosts, at = set(), _HEADER_BYTES
    while at < len(saved):
        is_of_host, size = divmod(word(saved, at), 1 << 63)
        if is_of_host:
            of_hosts.add(len(parts) // fields)
        parts.append(saved[at + 8 : at + 8 + size])
        at += 8 + size
    found: dict[str, torch.Tensor] = {}
    for i, (name, own, of_sums) in enumerate(zip(*(parts[field::fields] for field in range(3)))):
        ranks = header.size / header.hosts if i in of_hosts and not header.sums else 1
        for part, weight in (own, ranks), (of_sums, 1 if header.sums else header.size):
            if (word(part, 0), word(part, 8)) == (1, length):  # other states are no residuals
                values = part[16 : 16 + 4 * length].clone().view(torch.float32)
                key = bytes(name.tolist()).decode()
                found[key] = values.mul_(weight).add_(found.get(key, 0.0))
    return found


@functools.cache  # a sharded model has many exchanges
def _warn_of_dropped_residuals() -> None:
    logging.getLogger("tersum.torch").warning(
        "tersum: this compressor keeps no residuals, so the run resumes without those of the "
        "checkpoint. They are what compression had held back of the last steps' gradients"
    )


def _release_cached_memory(device: torch.device) -> None:
    """The library takes its memory from CUDA, which does not see what PyTorch keeps unused."""
    if device.type != "cpu" and hasattr(torch.get_device_module(device), "empty_cache"):
        torch.get_device_module(device).empty_cache()


class Exchange:
    """Keeps residuals and counters when the gradients turn out to be other than expected."""

    def __init__(
        self, backend: Backend, choice: Choice, device: torch.device, by_host: bool = True
    ) -> None:
        """by_host: False keeps each rank's residuals apart from those of its host's others."""
        self._by_host = by_host
        self._next_step: int | None = None  # of set_step(), until the library has it
        self._backend, self._choice, self.device = backend, choice, device
        self.members = Members(backend, "wrap the model anew, and call compress() for the new one")
        self._plan: tuple[list[Declared], bool, float] = ([], False, 0.0)
        self._native: Any = None
        self._loaded: list[torch.Tensor] = []  # until the next step, for a new plan
        self._has_run = False
        self._earlier: Counter[str] = Counter()

    @property
    def sums(self) -> bool:
        """Whether results are sums instead of averages."""
        return self._plan[1]

    @property
    def has_state(self) -> bool:
        """Whether a step or load() has left something that a new plan must take over."""
        return self._has_run or bool(self._loaded)

    @property
    def remembers(self) -> bool:
        """Whether a compressor of the plan keeps something between steps, such as residuals."""
        return bool(self._native and self._native.has_state())

    def set_step(self, step: int) -> None:
        """The next step draws the random numbers of this one. Between steps."""
        self._next_step = step

    def _pass_step_on(self) -> None:
        if self._next_step is not None and self._native:
            self._native.set_step(self._next_step)

    def plan(self, gradients: list[Declared], sums: bool = False, momentum: float = 0.0) -> None:
        """Collective, unless the plan is the present one. Between steps."""
        from .. import _extension

        self.members.require_same()
        if (gradients, sums, momentum) == self._plan:
            return
        saved = self._loaded or ([self._native.save()] if self._has_run else [])
        self._earlier = self.counters()
        self._native = None  # the residuals of two plans may not fit into a GPU
        self._plan, self._loaded, self._has_run = (gradients, sums, momentum), [], False
        if gradients:
            _release_cached_memory(self.device)
            self._native = _extension.Exchange(
                self._backend, gradients, self.device, *self._choice, sums, momentum, self._by_host
            )
            if saved:
                self._native.load(saved)
                self._loaded = saved

    def forget(self) -> None:
        """Lets the next plan start without residuals."""
        self._loaded, self._has_run = [], False

    def momenta(self) -> dict[str, float]:
        """The momentum that each gradient's compressor applies."""
        momenta = self._native.momenta() if self._native else []
        return {gradient.name: momentum for gradient, momentum in zip(self._plan[0], momenta)}

    def submit(self, indices: Sequence[int], gradients: Sequence[torch.Tensor]) -> dist.Work:
        """Starts to replace contiguous `gradients` by their results."""
        self.members.require_same()
        self._pass_step_on()
        self._loaded, self._has_run, self._next_step = [], True, None
        work: dist.Work = self._native.submit(indices, gradients, gradients[0])
        return work

    def skip_rest(self) -> None:
        """The other gradients have no values in this step. In host memory only."""
        self._native.skip_rest()

    def scale_residuals(self, factor: float) -> None:
        """Multiplies what is left over. Between steps."""
        if self._native:
            self._native.scale_residuals(factor)
            self._loaded, self._has_run = [], True

    def save(self) -> torch.Tensor:
        """This rank's residuals as bytes, whose number does not change with the steps."""
        for saved in self._loaded:  # as they came: a provisional plan merges some residuals
            header = Header.of(saved)
            if (header.rank, header.size) == (self._backend.rank(), self._backend.size()):
                return saved.clone()
        self._pass_step_on()
        return self._native.save() if self._native else torch.empty(0, dtype=torch.uint8)

    def load(self, saved: list[torch.Tensor]) -> None:
        """Loads what this rank has saved, or what all ranks have. Collective."""
        if not self._native:
            return
        self._native.load(saved)
        self._loaded, self._next_step = saved, None
        has_residuals = any(one.numel() > _HEADER_BYTES for one in saved)
        if has_residuals and not self.remembers and self._backend.rank() == 0:
            _warn_of_dropped_residuals()

    def check(self, saved: torch.Tensor) -> None:
        """Raises if what any exchange has saved is damaged. Loads nothing."""
        if not self._native:
            return
        try:  # the library looks at one after the other, before it loads any
            self._native.load([saved, torch.zeros(64, dtype=torch.uint8, device="cpu")])
        except dist.DistBackendError as error:
            if "no checkpoint of an exchange" not in str(error):
                raise

    def counters(self) -> Counter[str]:
        """Those of the library, over all plans."""
        return self._earlier + Counter(self._native.statistics() if self._native else {})


def any_remembers(exchanges: Sequence[Exchange], backends: Sequence[Backend]) -> bool:
    """Whether an exchange of some rank keeps something between steps. Collective.

    backends: all-reduces on one after the other reach all ranks of the model.
    """
    count = torch.tensor([sum(exchange.remembers for exchange in exchanges)], device="cpu")
    for backend in backends:
        all_reduce(backend, count)
    return bool(count)
