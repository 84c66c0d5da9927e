"""One compressed collective of one fully_shard(): its exchanges, residuals and saved state.

FSDP packs the gradients that a module has in this step, so its buffer may change with each step.
Residuals need fixed places. The parameters that were trainable at compress() keep theirs in one
exchange, with zeros for those without a gradient. Every other parameter gets its own exchange.
"""

from __future__ import annotations

import warnings
import zlib
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _waits
from ...._torch_private import ShardedUnit
from ... import _groups
from ..._errors import BackendError
from ..clipping import Lengths
from ..counters import Counters, Spread
from ..exchange import Choice, Declared, Exchange, about
from .saved import ALONE, CARRIED, PACKED, Keys, Parts, Place, floats, pieces

COMPRESSIBLE = (torch.float32, torch.bfloat16, torch.float16)


def _in_this_stream(values: Tensor) -> Tensor:
    """load() makes them in the program's stream, which must not reuse them while FSDP's reads."""
    if not values.is_cpu:
        values.record_stream(torch.get_device_module(values.device).current_stream(values.device))
    return values


class _Job(NamedTuple):
    exchange: Exchange
    members: list[int]
    rows: Tensor
    work: dist.Work


class Started(NamedTuple):
    """A collective under way."""

    whole: Tensor
    present: list[int]
    divisor: float
    jobs: list[_Job]
    roll_call: tuple[Tensor, dist.Work] | None


class Stage:
    """A reduce-scatter between shards, with a row for each; or an all-reduce of a single row."""

    def __init__(
        self,
        name: str,
        unit: ShardedUnit,
        is_scatter: bool,
        choice: Choice,
        spread: Spread,
        counters: Counters,
    ) -> None:
        self.name, self.unit, self.is_scatter, self.steps = name, unit, is_scatter, 0
        self.keys = Keys(name, is_scatter)
        self.lengths: Lengths | None = None  # of this step, if somebody wants them
        self.counters, self._choice = counters, choice
        self._backend = _groups.backend_of(unit.shard_group if is_scatter else unit.replica_group)
        # A job that offloads has no room for residuals on the GPU. All else is done there.
        is_on_cpu = unit.offloads and choice.can_keep_state
        self._device = torch.device("cpu") if is_on_cpu else unit.device
        self.spread = spread
        self._own = unit.shard if is_scatter else 0  # the row with this rank's result
        self._packed = self._compressible()
        self._exchange = Exchange(self._backend, choice, self._device)
        self._alone: dict[int, Exchange] = {}
        # A parameter is in one of these two at most.
        self._owed: dict[int, Tensor] = {}  # results that came when it had no gradient
        self._carried: dict[int, Tensor] = {}  # residuals of another mesh, for its next gradient
        self._unplaced: Tensor | None = None  # saved without a layout, for other parameters
        self._plan(self._exchange, self._packed)

    def exchanges(self) -> list[Exchange]:
        """All that it has."""
        return [self._exchange, *self._alone.values()]

    def _compressible(self) -> list[int]:
        return [i for i in self.unit.trainable() if self.unit.dtype_of(i) in COMPRESSIBLE]

    def _length(self, members: list[int]) -> int:
        return sum(self.unit.sizes[index] for index in members)

    def _plan(
        self,
        exchange: Exchange,
        members: list[int],
        dtype: torch.dtype | None = None,
        sums: bool = False,
    ) -> None:
        shape, name = (self._length(members),), self.name or "root"
        owners = {shard: shard for shard in range(self.unit.shards)}
        gradients = [
            Declared(f"{name}[{shard}]", shape, dtype or self.unit.dtype_of(members[0]), 0, owner)
            for shard, owner in (owners if self.is_scatter else {self.unit.shard: -1}).items()
            if members
        ]
        exchange.plan(gradients, exchange.sums if exchange.has_state else sums)
        if any(exchange.momenta().values()):
            raise ValueError(
                "for models of fully_shard() the optimizer applies momentum: use a compressor "
                "that does not"
            )

    def _exchange_of(self, index: int) -> Exchange:
        if index not in self._alone:
            self._alone[index] = Exchange(self._backend, self._choice, self._device)
        return self._alone[index]

    # ---- a step ----

    def start(self, whole: Tensor, present: list[int], divisor: float) -> Started:
        """Begins to add up `whole`, whose rows hold the gradients of `present`. It may spoil it."""
        if self._unplaced is not None:
            saved, self._unplaced, self._packed = self._unplaced, None, present
            self._load(self._exchange, present, saved)
        roll_call = None if self.is_scatter else self._call_roll(present)
        whole = whole.to(self._device)
        if self.lengths is not None:
            self.lengths.add_sent(whole, self._backend.size() / divisor**2)
        columns = pieces(whole, present, self.unit.sizes)
        packed = [index for index in self._packed if index in columns]
        if 2 * self._length(packed) < self._length(self._packed):
            packed = []  # most bytes would be zeros
        tasks = [(self._exchange, self._packed)] if packed else []
        tasks += [(self._exchange_of(index), [index]) for index in present if index not in packed]
        jobs: list[_Job] = []
        for exchange, members in tasks:
            self._plan(exchange, members, whole.dtype, sums=divisor != self._backend.size())
            rows = whole if members == present else self._pack(whole, columns, members)
            if self._carried:
                self._add_carried(rows[self._own], members)
            work = exchange.submit(range(len(rows)), rows.unbind())
            jobs.append(_Job(exchange, members, rows, work))
        return Started(whole, present, divisor, jobs, roll_call)

    def _call_roll(self, present: list[int]) -> tuple[Tensor, dist.Work]:
        """Replicas whose gradients are of different parameters would drift apart unnoticed."""
        digest = zlib.crc32(repr((self.name, present)).encode())
        bounds = torch.tensor([digest, -digest], device="cpu")
        return bounds, _groups.start(self._backend, "all_reduce", bounds, op="max")

    def _pack(self, whole: Tensor, columns: dict[int, Tensor], members: list[int]) -> Tensor:
        sizes = self.unit.sizes
        parts = [
            columns[i] if i in columns else whole.new_zeros(len(whole), sizes[i]) for i in members
        ]
        return torch.cat(parts, dim=1)

    def _add_carried(self, row: Tensor, members: list[int]) -> None:
        most = torch.finfo(row.dtype).max / 2  # or no loss scale would ever let a step succeed
        for index, piece in pieces(row, members, self.unit.sizes).items():
            if index in self._carried:
                piece += _in_this_stream(self._carried[index]).clamp(-most, most)

    def finish(self, started: Started) -> Tensor:
        """Waits, and returns this rank's row of the result."""
        if started.roll_call is not None:
            bounds, work = started.roll_call
            work.wait()
            if bounds.sum() != 0:
                raise RuntimeError(
                    f"replicas have gradients for different parameters of module '{self.name}': "
                    "use and freeze the same ones in all of them, or call "
                    "set_reduce_scatter_unused_params(True)"
                )
        own = started.whole[self._own]
        targets = pieces(own, started.present, self.unit.sizes)
        for exchange, members, rows, work in started.jobs:
            with _waits.counted():
                work.wait()
            result = rows[self._own]
            factor = (1 if exchange.sums else self._backend.size()) / started.divisor
            if factor != 1:
                result.mul_(factor)
            results = pieces(result, members, self.unit.sizes)
            if rows is not started.whole:
                for index in results.keys() & targets.keys():
                    targets[index].copy_(results[index])
            absent = results.keys() - targets.keys()
            has_carried = not self._carried.keys().isdisjoint(members)
            if (absent or has_carried) and self._is_kept(result, asks_all=has_carried):
                self._carried = {i: one for i, one in self._carried.items() if i not in results}
                for index in absent:
                    self._owed[index] = results[index].float() + (
                        _in_this_stream(self._owed[index]) if index in self._owed else 0.0
                    )
        for index in self._owed.keys() & targets.keys():
            targets[index] += _in_this_stream(self._owed.pop(index))
        if self.lengths is not None:
            self.lengths.add_arrived(own, 1 if self.is_scatter else 1 / self._backend.size())
        return own

    def _is_kept(self, result: Tensor, asks_all: bool) -> bool:
        """The exchange takes a step back if the result of any rank is not finite."""
        is_finite = result.isfinite().all().to("cpu", torch.uint8).view(1)
        if self.is_scatter and asks_all:
            _groups.all_reduce(self._backend, is_finite, "min")
        return bool(is_finite)

    # ---- state ----

    def scale_residuals(self, factor: float) -> None:
        """Multiplies all that is left over. Between steps."""
        for exchange in self.exchanges():
            exchange.scale_residuals(factor)
        for held in self._owed, self._carried:
            held.update({index: values * factor for index, values in held.items()})

    def save(self) -> Parts:
        """Has the same keys and sizes before the first step and after it."""
        if self._unplaced is not None:
            return {self.keys.exchange(): self._unplaced.clone()}
        for index in self._compressible():
            if index not in self._packed and index not in self._alone:
                self._plan(self._exchange_of(index), [index])
        layout = torch.zeros(len(self.unit.sizes), dtype=torch.uint8, device="cpu")
        layout[self._packed] += PACKED
        layout[list(self._alone)] += ALONE
        layout[list(self._carried)] += CARRIED
        state = {self.keys.exchange(index): one.save() for index, one in self._alone.items()}
        state[self.keys.layout] = layout
        owed = torch.zeros(self._length(self._packed), dtype=torch.float32, device="cpu")
        places = pieces(owed, self._packed, self.unit.sizes)
        for index, values in {**self._owed, **self._carried}.items():
            if index in places:
                places[index].copy_(values)
            else:
                state[self.keys.owed(index)] = values.to("cpu", copy=True).view(torch.uint8)
        if len(owed) > 0:
            state[self.keys.exchange()] = self._exchange.save()
            state[self.keys.owed()] = owed.view(torch.uint8)
        if not self.is_scatter:
            state[self.keys.place] = Place.of(self.unit).to_bytes()
        return state

    def _load(self, exchange: Exchange, members: list[int], saved: Tensor) -> None:
        exchange.forget()
        self._plan(exchange, members, sums=about(saved).sums)
        exchange.load([saved])

    def _clear(self) -> None:
        self.counters.count_ended(self._alone.values())
        self._alone, self._owed, self._carried, self._unplaced = {}, {}, {}, None

    def restart(self, carried: dict[int, Tensor]) -> None:
        """Drops all residuals. This rank adds `carried` to its row of the next gradients."""
        self._clear()
        self._exchange.reset()
        self._plan(self._exchange, self._packed)
        self._carried = {index: values.to(self._device) for index, values in carried.items()}

    def load(self, state: Parts) -> None:
        """Of this rank in the same mesh. Takes the layout of the state, too."""
        if self.keys.layout not in state:
            self._load_without_layout(state.get(self.keys.exchange()))
            return
        layout = self.keys.read_layout(state, self.unit)
        self._packed = [index for index, bits in enumerate(layout) if bits & PACKED]
        self._clear()
        owed: dict[int, Tensor] = {}
        if self.keys.exchange() in state:
            self._load(self._exchange, self._packed, state[self.keys.exchange()])
            owed = pieces(floats(state[self.keys.owed()]), self._packed, self.unit.sizes)
        for index, bits in enumerate(layout):
            if self.keys.owed(index) in state:
                owed[index] = floats(state[self.keys.owed(index)])
            if bits & ALONE and self.keys.exchange(index) in state:
                self._load(self._exchange_of(index), [index], state[self.keys.exchange(index)])
            elif bits & ALONE or (bits & CARRIED and index not in owed):
                warnings.warn(
                    f"tersum: the state lacks residuals of module '{self.name}', which are lost. "
                    "Freeze and unfreeze parameters as in the saved run before you load it.",
                    stacklevel=1,
                )
        for index, values in owed.items():
            target = self._carried if layout[index] & CARRIED else self._owed
            target[index] = values.to(self._device)

    def _load_without_layout(self, saved: Tensor | None) -> None:
        """Earlier releases packed the parameters that had a gradient in the first step."""
        if saved is None:
            return
        self._owed, self._carried, self._unplaced = {}, {}, None
        try:
            self._load(self._exchange, self._packed, saved)
        except BackendError as error:
            if error.reason != "OtherShape":
                raise
            self._unplaced = saved
