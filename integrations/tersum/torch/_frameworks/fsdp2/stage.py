"""Runs one compressed collective of a fully_shard() module, and keeps its residuals.

FSDP packs only the gradients that a module has in this step, so the layout of its buffer may change
from step to step. Residuals need a fixed layout. So the parameters that were trainable at
compress() keep their places in packs (see cuts.py), with zeros for those without a gradient. Every
other parameter gets an exchange of its own.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Set
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices, _steps
from ...._output import warn
from ... import _groups
from ..._budget import Budget
from ..._compressed import COMPRESSIBLE
from ..._counters import Counters, Spread
from ..._gradients.exchange import Exchange
from ..._gradients.rules import Choice
from ..._gradients.saved_bytes import about
from ..._gradients.source import NormMeter
from .cuts import Cuts, Pack, Run
from .private import ShardedUnit
from .saved import ALONE, CARRIED, PACKED, Keys, Parts, Place, floats, pieces, run_names
from .vectors import Vectors


def compressible_in(unit: ShardedUnit) -> list[int]:
    """Returns the indices of the unit's trainable parameters, if their dtype can be compressed."""
    return unit.trainable() if unit.reduced_dtype() in COMPRESSIBLE else []


def _in_this_stream(values: Tensor) -> Tensor:
    """Returns `values`, whose memory is then kept for as long as the current stream may use it.

    load() allocates them on the program's stream, which must not reuse their memory while FSDP's
    stream reads it.
    """
    _devices.keep_for_current_stream([values])
    return values


class _Job(NamedTuple):
    """Holds one exchange's part of a collective in flight."""

    vectors: Vectors
    blocks: list[Tensor]  # one for each run
    work: dist.Work


class Started(NamedTuple):
    """A collective in flight, as Stage.start() returns it."""

    whole: Tensor
    present: list[int]
    divisor: float
    jobs: list[_Job]
    usage_check: tuple[Tensor, dist.Work] | None


class Stage:
    """One fully_shard() module's compressed reduce-scatter or all-reduce, with its residuals.

    The input is a matrix. It has a row per shard for a reduce-scatter, and otherwise a single row.
    Parameters are given as indices into FSDP's list. A pack is a group of them that share an
    exchange, and a run is those of a pack that form one vector.
    """

    def __init__(
        self,
        name: str,
        unit: ShardedUnit,
        is_scatter: bool,
        choice: Choice,
        cuts: Cuts,
        spread: Spread,
        counters: Counters,
        budget: Budget,
    ) -> None:
        """Creates and plans the exchanges of the parameters that are trainable now. Collective.

        name: The module's name, under which the state is saved.
        is_scatter: True for the reduce-scatter across shards, False for the all-reduce across
            replicas.
        choice: The compressor and the rules.
        cuts: Says which parameters share an exchange.
        spread: The fraction of the sent bytes that goes to other hosts, for `counters`.
        """
        self.name, self.unit, self.is_scatter, self.steps = name, unit, is_scatter, 0
        self.keys = Keys(name, is_scatter)
        self.norms: NormMeter | None = None  # collects this step's norms, if clipping needs them
        self.counters, self._choice, self.cuts = counters, choice, cuts
        self.group = unit.shard_group if is_scatter else unit.replica_group
        self._backend = cuts.outside.backend_of(self.group)
        # Stateless exchanges all use the stage's step number, so that one number restores them.
        self._is_numbered, self._first_step = not choice.can_keep_state, 0
        # A job that offloads has no room for residuals on the GPU. Stateless work stays there.
        is_on_cpu = unit.offloads and choice.can_keep_state
        self._device = torch.device("cpu") if is_on_cpu else unit.device
        self.spread, self._budget = spread, budget
        self._own = unit.shard if is_scatter else 0  # the row with this rank's result
        self._for_muon: set[int] = set()
        self._packed: list[int] = []
        self._packs: list[Vectors] = []
        self._alone: dict[int, Vectors] = {}
        # A parameter is in at most one of these two dicts.
        self._pending: dict[int, Tensor] = {}  # results that arrived when it had no gradient
        self._carried: dict[int, Tensor] = {}  # residuals of another mesh, for its next gradient
        self.marked: tuple[dict[int, Tensor], dict[int, Tensor]] = {}, {}  # before the open passes
        self._unplaced: Tensor | None = None  # a state without a layout, saved for other parameters
        self._has_dropped_state = False
        self._repack(compressible_in(unit))
        for pack in self._packs:
            pack.plan()

    def exchanges(self) -> list[Exchange]:
        """Returns all its exchanges: the shared ones, and then those of single parameters."""
        return [one.exchange for one in (*self._packs, *self._alone.values())]

    def set_step(self, step: int) -> None:
        """Sets the step number that seeds the next collective's random draws."""
        self._first_step = step - self.steps
        for exchange in self.exchanges():
            exchange.set_step(step)

    def note_muon(self, matrices: Set[Tensor]) -> None:
        """Notes that Muon updates these parameters. Collective. Call it between steps."""
        self._for_muon |= {i for i, one in enumerate(self.unit.parameters()) if one in matrices}
        for vectors in (*self._packs, *self._alone.values()):
            vectors.note_muon(self._for_muon)

    def _length(self, members: list[int]) -> int:
        """Returns the number of elements that these parameters have in one shard."""
        return sum(self.unit.sizes[index] for index in members)

    def _vectors(self, runs: dict[str, Run]) -> Vectors:
        """Creates an exchange that is not planned yet, with the rule of the first parameter.

        runs: For each vector of the exchange, its name and the indices of its parameters.
        """
        choice = self.cuts.choice_for(self._choice, next(iter(runs.values()))[0])
        exchange = Exchange(self._backend, choice, self._device, budget=self._budget)
        vectors = Vectors(exchange, self.unit, self.is_scatter, runs, self.cuts.segments)
        vectors.note_muon(self._for_muon)
        return vectors

    def _repack(self, members: list[int]) -> None:
        """Makes `members` the parameters that share exchanges, unless they already are.

        The old shared exchanges are dropped with their residuals. The new ones are not planned yet.
        """
        if members != self._packed:
            self.counters.count_ended(one.exchange for one in self._packs)
            self._packed = members
            self._packs = list(map(self._vectors, run_names(self.name, self.cuts.packs(members))))

    def _vectors_of(self, index: int) -> Vectors:
        """Returns the exchange of parameter `index` alone, which the first call creates."""
        if index not in self._alone:
            self._alone[index] = self._vectors(*run_names(self.name, [[[index]]]))
        return self._alone[index]

    # ---- a step ----

    def start(
        self, whole: Tensor, present: list[int], divisor: float, settle: Callable[[], None]
    ) -> Started:
        """Starts to sum `whole` across ranks, and returns a handle for finish(). Collective.

        The caller must have counted this call in `steps`.

        whole: The gradients, with a row for each shard or a single row. It may be overwritten.
        present: The indices of the parameters whose gradients lie side by side in each row.
        divisor: finish() divides the sum by this.
        settle: Finishes the other modules' collectives. It is called before an exchange is planned,
            because that allocates, which may block the GPU's other users.
        """
        if self._unplaced is not None:
            settle()
            saved, self._unplaced = self._unplaced, None
            self._repack(present)
            self._packs[0].load(saved)
        usage_check = None if self.is_scatter else self._start_usage_check(present)
        whole = whole.to(self._device)
        if self.norms is not None:
            self.norms.add_sent(whole, self._backend.size() / divisor**2)
        columns = pieces(whole, present, self.unit.sizes)
        tasks = [  # this leaves out packs that would be mostly zeros
            pack
            for pack in self._packs
            if 2 * self._length([i for i in pack.members if i in columns])
            >= self._length(pack.members)
            and not columns.keys().isdisjoint(pack.members)
        ]
        packed = {index for pack in tasks for index in pack.members}
        tasks += [self._vectors_of(index) for index in present if index not in packed]
        jobs: list[_Job] = []
        sums = divisor != self._backend.size()
        if not all(vectors.is_planned(whole.dtype, sums) for vectors in tasks):
            settle()
        for vectors in tasks:
            vectors.plan(whole.dtype, sums)
            if self._has_dropped_state and vectors.exchange.kept.remembers:  # It is a new one.
                vectors.drop_state()
            if self._is_numbered:
                vectors.exchange.set_step(self._first_step + self.steps - 1)
            blocks = [self._block(whole, present, columns, run) for run in vectors.runs]
            for run, block in zip(vectors.runs, blocks) if self._carried else ():
                self._add_carried(block[self._own], run)
            jobs.append(_Job(vectors, blocks, vectors.submit(blocks)))
        return Started(whole, present, divisor, jobs, usage_check)

    def _start_usage_check(self, present: list[int]) -> tuple[Tensor, dist.Work]:
        """Starts an all-reduce that checks that all replicas have gradients for `present`.

        Returns a tensor and a Work. Once that is done, the tensor sums to 0 only if all replicas
        have passed the same indices. Without this check they could drift apart unnoticed.
        """
        digest = zlib.crc32(repr((self.name, present)).encode())
        bounds = torch.tensor([digest, -digest], device="cpu")
        return bounds, _groups.start(self._backend, "all_reduce", bounds, op="max")

    def _block(
        self, whole: Tensor, present: list[int], columns: dict[int, Tensor], run: Run
    ) -> Tensor:
        """Returns the columns of the gradient matrix `whole` for the parameter indices `run`.

        It is a view if all of them are there and adjacent. Otherwise it is a copy, with zeros for
        the parameters that have no gradient.

        present: The indices of the parameters in `whole`, in order.
        columns: The view of `whole` for each of those.
        """
        first = present.index(run[0]) if run[0] in columns else 0
        if present[first : first + len(run)] == run:
            return whole.narrow(1, self._length(present[:first]), self._length(run))
        sizes = self.unit.sizes
        parts = [columns[i] if i in columns else whole.new_zeros(len(whole), sizes[i]) for i in run]
        return torch.cat(parts, dim=1)

    def _add_carried(self, row: Tensor, members: list[int]) -> None:
        """Adds the residuals that were loaded from another mesh to the gradients in `row`.

        They are clamped to half of the dtype's range. They stay stored until finish() drops them.

        members: The indices of the parameters whose gradients lie side by side in `row`.
        """
        most = torch.finfo(row.dtype).max / 2  # or no loss scale would ever let a step succeed
        for index, piece in pieces(row, members, self.unit.sizes).items():
            if index in self._carried:
                piece += _in_this_stream(self._carried[index]).clamp(-most, most)

    def finish(self, started: Started) -> Tensor:
        """Blocks until a collective ends, and returns this rank's row of the divided sum.

        A result for a parameter that has no gradient in this step is kept, and added to its next
        one. Raises RuntimeError if replicas had gradients for different parameters. Call it on all
        ranks.
        """
        if started.usage_check is not None:
            bounds, work = started.usage_check
            work.wait()
            if bounds.sum() != 0:
                raise RuntimeError(
                    f"replicas have gradients for different parameters of module '{self.name}': "
                    "use and freeze the same ones in all of them, or call "
                    "set_reduce_scatter_unused_params(True)"
                )
        own, sizes = started.whole[self._own], self.unit.sizes
        targets = pieces(own, started.present, sizes)
        for vectors, blocks, work in started.jobs:
            with _steps.waiting():
                work.wait()
            factor = (1 if vectors.exchange.sums else self._backend.size()) / started.divisor
            rows, results = [block[self._own] for block in blocks], {}
            for run, row in zip(vectors.runs, rows):
                results.update(pieces(row if factor == 1 else row.mul_(factor), run, sizes))
            for index in results.keys() & targets.keys():
                if targets[index].data_ptr() != results[index].data_ptr():
                    targets[index].copy_(results[index])
            absent = results.keys() - targets.keys()
            has_carried = not self._carried.keys().isdisjoint(results)
            if (absent or has_carried) and self._is_kept(rows, asks_all=has_carried):
                self._carried = {i: one for i, one in self._carried.items() if i not in results}
                for index in absent:
                    self._pending[index] = results[index].float() + (
                        _in_this_stream(self._pending[index]) if index in self._pending else 0.0
                    )
        for index in self._pending.keys() & targets.keys():
            targets[index] += _in_this_stream(self._pending.pop(index))
        if self.norms is not None:
            self.norms.add_arrived(own, 1 if self.is_scatter else 1 / self._backend.size())
        return own

    def _is_kept(self, results: list[Tensor], asks_all: bool) -> bool:
        """Returns whether all `results` are finite. If not, this step left the residuals unchanged.

        asks_all: If True, a reduce-scatter checks the results of all ranks, which is collective.
        """
        flags = torch.stack([one.isfinite().all() for one in results])
        is_finite = flags.all().to("cpu", torch.uint8).view(1)
        if self.is_scatter and asks_all:
            _groups.all_reduce(self._backend, is_finite, "min")
        return bool(is_finite)

    # ---- state ----

    def scale_residuals(self, factor: float) -> None:
        """Multiplies the residuals, and all values that wait for a later gradient, by `factor`.

        Call it between steps.
        """
        for exchange in self.exchanges():
            exchange.scale_residuals(factor)
        self._scale_held(factor)

    def set_loss_scale(self, before: float, now: float) -> None:
        """Reports a loss scale to the exchanges, and lets the values that wait follow it."""
        for exchange in self.exchanges():
            exchange.set_loss_scale(before, now)
        self._scale_held(now / before)

    def _scale_held(self, factor: float) -> None:
        """Multiplies the values that wait for a later gradient by `factor`."""
        for held in self._pending, self._carried:
            held.update({index: values * factor for index, values in held.items()})

    def drop_state(self) -> dict[int, Tensor]:
        """Goes on without state, and returns the sum that it owes of each shard. Collective."""
        self._has_dropped_state, owed = True, dict[int, Tensor]()
        for vectors in (*self._packs, *self._alone.values()):
            factor = 1 if vectors.exchange.sums else self._backend.size()
            for index, values in vectors.drop_state().items():
                owed[index] = values * factor + owed.get(index, 0)
        return owed

    def save(self) -> Parts:
        """Returns this rank's state as uint8 tensors, under the keys that saved.py lists.

        The keys and sizes are the same before and after the first step. To that end, it first plans
        an exchange for each parameter that has been unfrozen and has none yet, which is collective.
        """
        if self._unplaced is not None:
            return {self.keys.exchange(): self._unplaced.clone()}
        for index in compressible_in(self.unit):
            if index not in self._packed and index not in self._alone:
                self._vectors_of(index).plan()
        layout = torch.zeros(len(self.unit.sizes), dtype=torch.uint8, device="cpu")
        layout[self._packed] += PACKED
        layout[list(self._alone)] += ALONE
        is_held = any(one.kept.holds_step for one in self.exchanges())
        results, carried = self.marked if is_held else (self._pending, self._carried)
        layout[list(carried)] += CARRIED
        if self._is_numbered:
            self.set_step(self._first_step + self.steps)
        state = {self.keys.exchange(i): one.exchange.save() for i, one in self._alone.items()}
        state[self.keys.layout] = layout
        pending = torch.zeros(self._length(self._packed), dtype=torch.float32, device="cpu")
        places = pieces(pending, self._packed, self.unit.sizes)
        for index, values in {**results, **carried}.items():
            if index in places:
                places[index].copy_(values)
            else:
                state[self.keys.pending(index)] = values.to("cpu", copy=True).view(torch.uint8)
        if len(pending) > 0:
            for number, pack in enumerate(self._packs):
                state[self.keys.pack(number)] = pack.exchange.save()
            state.update(self.keys.write_packs(self.cuts.packs(self._packed)))
            state[self.keys.pending()] = pending.view(torch.uint8)
        if not self.is_scatter:
            state[self.keys.place] = Place.of(self.unit).to_bytes()
        return state

    def _clear(self) -> None:
        """Drops the exchanges of single parameters, and all values kept for a later gradient.

        The shared exchanges and their residuals stay.
        """
        self.counters.count_ended(one.exchange for one in self._alone.values())
        self._alone, self._pending, self._carried, self._unplaced = {}, {}, {}, None

    def restart(self, carried: dict[int, Tensor], step: int = 0) -> None:
        """Drops all residuals, and sets the number that seeds random draws to `step`. Collective.

        carried: Residuals of another mesh, as flat shards by parameter index, or an empty dict.
            Before compression, this rank adds each to the part of that parameter's next gradient
            whose sum it will receive.
        """
        self._clear()
        for pack in self._packs:
            pack.exchange.reset()
            pack.exchange.loaded_step = step
            pack.plan()
        self.set_step(step)
        self._carried = {index: values.to(self._device) for index, values in carried.items()}

    def fits(self, state: Parts) -> bool:
        """Returns whether load() can restore all of `state`, which this rank saved on this mesh.

        It cannot if the parameters are now grouped into other exchanges, or if a rule has turned
        error feedback off for some that have saved residuals. Raises ValueError if the number of
        parameters has changed.
        """
        if self.keys.layout not in state:
            packed, alone = self._packed, []
        else:
            layout = self.keys.read_layout(state, self.unit)
            packed = [index for index, bits in enumerate(layout) if bits & PACKED]
            alone = [index for index, bits in enumerate(layout) if bits & ALONE]
        packs: list[Pack] = self.keys.read_packs(state, packed)
        if self.keys.exchange() in state and packs != self.cuts.packs(packed):
            return False
        firsts = {self.keys.pack(number): pack[0][0] for number, pack in enumerate(packs)}
        firsts.update({self.keys.exchange(index): index for index in alone})
        return not any(  # a rule may have turned error feedback off for these parameters
            (spec := self.cuts.specs[index]) is not None
            and not Choice(spec, ";").can_keep_state
            and key in state
            and about(state[key]).has_state
            for key, index in firsts.items()
        )

    def load(self, state: Parts) -> None:
        """Restores the residuals, and which parameters share exchanges. Collective.

        It does nothing if `state` has no entry for this collective, and warns if `state` lacks
        residuals that its layout lists.

        state: What save() returned on this rank of the same mesh. It must pass fits().
        """
        if self.keys.layout not in state:
            self._load_without_layout(state.get(self.keys.exchange()))
            return
        layout = self.keys.read_layout(state, self.unit)
        self._repack([index for index, bits in enumerate(layout) if bits & PACKED])
        self._clear()
        pending: dict[int, Tensor] = {}
        if self.keys.exchange() in state:
            for number, pack in enumerate(self._packs):
                pack.load(state[self.keys.pack(number)])
            pending = pieces(floats(state[self.keys.pending()]), self._packed, self.unit.sizes)
        for index, bits in enumerate(layout):
            if self.keys.pending(index) in state:
                pending[index] = floats(state[self.keys.pending(index)])
            if bits & ALONE and self.keys.exchange(index) in state:
                self._vectors_of(index).load(state[self.keys.exchange(index)])
            elif bits & ALONE or (bits & CARRIED and index not in pending):
                warn(
                    f"tersum: the state lacks residuals of module '{self.name}', which are lost. "
                    "Freeze and unfreeze parameters as in the saved run before you load it.",
                    stacklevel=1,
                )
        for index, values in pending.items():
            target = self._carried if layout[index] & CARRIED else self._pending
            target[index] = values.to(self._device)

    def _load_without_layout(self, saved: Tensor | None) -> None:
        """Loads an exchange that an earlier release saved without a list of its parameters.

        If it does not fit the trainable parameters, the next start() loads it for those that have
        gradients then. For None, this does nothing.
        """
        if saved is None:
            return
        self._pending, self._carried, self._unplaced = {}, {}, None
        if self._packs and self._packs[0].fits(saved):
            self._packs[0].load(saved)
        else:
            self._unplaced = saved
