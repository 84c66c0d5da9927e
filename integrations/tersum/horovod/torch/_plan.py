"""Lets the plan of an optimizer of PyTorch follow its loop, its state_dict() and new jobs."""

from __future__ import annotations

import math
import warnings
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

import tersum
from tersum import _beside, _devices
from tersum._exchange import kept, marks
from tersum._exchange.checkpoint import about
from tersum._exchange.fetch import hand_out
from tersum._feedback.loops import ROWS, LoopWatch, Owed, Parts
from tersum._momentum import momenta_to_undo, momentum_of
from tersum._muon import matrices_of
from tersum._velocity import load_velocities, velocities_of

from .. import _job
from .._host.calls import Array
from .._host.checkpoints import report_failure
from .._host.plan import Part, Plan
from .._host.replicas import Replicas
from .._host.vote import Vote
from .._objects import allgather_object, broadcast_object
from ._checkpoints import NOTHING, Residuals, as_bytes, is_snapshot
from ._gradients import Options
from ._loss_scale import LossScale
from .compression import Spec

REMEDY = "hvd.broadcast_parameters() and hvd.broadcast_optimizer_state()"


def _names_in(part: Part) -> dict[torch.Tensor, str]:
    names: Any = part.names
    return {source.tensor: name for source, name in names.items()}


class _Model(Parts):
    """Shows a plan's parameters to the watch of the loop. A pass is undone as a whole."""

    is_replicated = has_optimizer = True

    def __init__(self, plan: OptimizerPlan) -> None:
        super().__init__([[]])
        self._plan = weakref.ref(plan)  # The collector may free it while the watch looks.

    @property
    def ends_with_backward(self) -> bool:  # type: ignore[override]
        return not self.is_in_flight()

    def is_in_flight(self) -> bool:
        return (plan := self._plan()) is not None and plan.is_in_flight

    def exchanges(self, part: int) -> list[kept.KeptExchange]:
        return [] if (plan := self._plan()) is None else [one.exchange for one in plan.parts]

    def drop_state(self) -> Owed:
        owed: Owed = [{}, {}]
        plan = self._plan()
        assert plan is not None  # It has asked for this.
        plan.is_stateless = True
        for part in plan.parts:
            factor = plan.predivide / (part.exchange.loss_scale or 1)
            names = _names_in(part)
            with _devices.on_device(next(iter(names)).device):
                updates = part.exchange.drop_state()
            for update, values in zip(owed, updates):
                for parameter, name in names.items():
                    if name in values:
                        update[parameter] = factor * torch.frombuffer(
                            values[name], dtype=torch.float32
                        )
        return owed


class OptimizerPlan(Plan):
    """A Plan whose state outlives its job, and is known by the names of the parameters."""

    flags = np.zeros(ROWS, np.int64)

    def __init__(self, options: Options, optimizer: Callable[[], Any], predivide: float) -> None:
        """`optimizer` is a weak reference."""
        super().__init__(options)
        self._optimizer, self.predivide = optimizer, predivide
        self.replicas = Replicas(options.process_set, REMEDY)
        self.is_spec = isinstance(options.compression, Spec)
        self.is_in_flight = False  # The reducer has a step that is not complete.
        self.loaded: Residuals | None = None  # what the next step goes on from
        self._lacks_residuals = False  # It has loaded a state without any.
        self.held: dict[str, torch.Tensor] = {}  # see Residuals
        self._owed: dict[str, torch.Tensor] | None = None  # loaded, until there is a watch
        self.watch: LoopWatch | None = None
        self.loss_scale = LossScale()
        self.loss_scale.listen(self.is_spec)
        self.is_stateless = False  # The loop has made it drop its state.
        self._model = _Model(self)
        self._rank: int = _job.rank()
        self._momentum: float | None = None  # what compressors may take over
        self._job: Any = None  # in which the exchanges were made

    def close(self, reason: str = "") -> None:
        super().close(reason)
        self._keep([])
        if self.watch is not None:
            self.watch.close()
        self.watch, self.held, self._momentum, self.is_stateless = None, {}, None, False

    def set_aside(self) -> None:
        """Frees the exchanges, and keeps their state for the next ones."""
        self.loaded = self.save(is_snapshot=True)
        self.close()

    def end_job(self) -> None:
        """Keeps the exchanges, which can still be saved, for the next job of this process."""

    def has_loaded(self, sources: Sequence[Any] = ()) -> bool:
        return self.loaded is not None or (bool(self.parts) and self._job is not _job.job())

    # ---- a step ----

    def open_step(self) -> None:
        """Takes this rank's vote on what the program has done with the last gradients."""
        self.flags = type(self).flags
        if self.watch is not None and self.watch.has_state:
            self.watch.look()
            self.flags = self.watch.vote().numpy().ravel().astype(np.int64)
        elif self.watch is not None:
            self.watch.judge(None)
        self.is_in_flight = True

    def begin_early(self, flags: Array) -> bool:
        if self.watch is not None and self.watch.has_state:
            if not self.watch.is_routine(table := _table(flags)):
                return False
            self.watch.judge(table)
        return True

    def begin(self, vote: Vote, sources: Sequence[Any], wanted: Sequence[Any]) -> None:
        identity = self.identity
        if vote.has_all_ranks and (vote.has_loaded or not vote.has_same_plan):
            self._rebuild(sources, wanted)
        elif self.watch is not None and self.watch.has_state:
            self.watch.judge(_table(vote.flags) if vote.has_all_ranks else None)
        self._include(wanted)
        if self.identity != identity:
            self._follow_loop()
        owed, self._owed = self._owed, None
        if owed and self.watch is not None:
            named = {name: one for one, name in self._names().items() if name in owed}
            fitting = (name for name, one in named.items() if one.numel() == owed[name].numel())
            self.watch.load_owed({named[name]: owed[name] for name in fitting})
            self.watch.judge(None)

    def _names(self) -> dict[torch.Tensor, str]:
        return {one: name for part in self.parts for one, name in _names_in(part).items()}

    def _follow_loop(self) -> None:
        """Watches the loop and its loss scale, as far as the new exchanges need that."""
        self._model.parameters = [list(self._names())]
        if self.watch is not None:
            self.watch.note_parameters()
            if self.watch.has_state:
                return
        if any(part.exchange.remembers for part in self.parts):
            is_first = self._options.process_set.rank() == 0
            self.watch = LoopWatch(self._model, [self._optimizer()], is_first)
            self.watch.judge(None)
            if self._lacks_residuals:
                message = "training resumes without the residuals of compression: the file has none"
                warnings.warn(message, stacklevel=2)
        self._lacks_residuals = False
        self.loss_scale.listen(self.has_state or self.watch is not None)

    def _commit(self, part: Part) -> None:
        """Leaves a step with state open, so that it can be undone. The next one commits it."""
        if self.watch is None or not part.exchange.is_stateful:
            part.exchange.commit()

    def _make_exchange(self, part: Part, planned: Sequence[kept.Planned]) -> None:
        optimizer, names, self._job = self._optimizer(), _names_in(part), _job.job()
        if self._momentum is None:
            self._momentum = float(momentum_of(optimizer)) if self.is_spec else 0.0
        rules = "" if self.is_spec else "*=none"
        spec = self._options.spec or ""
        chosen = kept.Options(spec, rules, momentum=self._momentum, fetchable=self.is_spec)
        groups = (one for one in optimizer.param_groups if self._momentum or one.get("momentum"))
        undone = {names.get(parameter) for group in groups for parameter in group["params"]}
        planned = [one._replace(undoes_momentum=one.name in undone) for one in planned]
        for_muon = [names[one] for one in matrices_of(optimizer) if one in names]
        _beside.share_device(_job.process_set(self._options.process_set).communicator)
        with _devices.on_device(next(iter(names)).device):
            self._create(part, planned, chosen, for_muon)
        if not self._momentum:  # Otherwise a schedule may have changed the optimizer's since.
            applied = part.exchange.momenta()
            momenta_to_undo(optimizer, {one: applied[name] for one, name in names.items()})

    # ---- saved state ----

    @property
    def rank(self) -> int:
        """This process's rank in the job. After shutdown() it is the last known one."""
        if _job.is_initialized():
            self._rank = _job.rank()
        return self._rank

    @property
    def needs_entry(self) -> bool:
        """Whether a checkpoint has anything to hold."""
        return self.has_state or self.is_stateless or bool(self.loaded and self.loaded.exchanges)

    def note_load(self, loaded: Residuals | None) -> bool:
        """Lets the next step go on from `loaded`, or from zero. Returns whether that has state."""
        if not self.is_spec:
            return False
        nothing = NOTHING._replace(is_snapshot=is_snapshot())
        self.loaded = loaded or (nothing if self.has_state else None)
        self._lacks_residuals = loaded is None and not is_snapshot()
        if loaded is None:
            return False
        if loaded.failure:
            message = f"training resumes without the residuals of compression: {loaded.failure}"
            warnings.warn(message, stacklevel=2)
        return any(about(as_bytes(state)).has_state for state in loaded.exchanges)

    def forget_loaded(self) -> None:
        """Takes back note_load()."""
        self.loaded, self._lacks_residuals = None, False

    def save(self, is_snapshot: bool, fetches: bool = False) -> Residuals:
        """Returns the state in host memory, or else `loaded`. Any rank may call it alone.

        A checkpoint has the state of the last applied update, wherever the training stands.

        is_snapshot: whether it stays in this process.
        fetches: whether, for a checkpoint, the first rank of the process set fetches the other
            ranks' residuals, or warns that it cannot.
        """
        try:
            with self.lock:
                saved = self.loaded or self._read(is_snapshot, fetches and not is_snapshot)
        except (tersum.Error, MemoryError) as error:
            saved = NOTHING._replace(failure=report_failure(error), is_snapshot=is_snapshot)
        if saved.is_snapshot and _job.is_initialized() and self._job is not _job.job():
            saved = saved._replace(size=0)
        return saved._replace(is_snapshot=is_snapshot and saved.is_snapshot)

    def _is_undecided(self) -> bool:
        """Returns whether the exchanges' last step is under way, or may yet be undone."""
        if self.watch is not None and self.watch.has_state:
            return self.watch.may_undo
        return self.is_in_flight

    def _is_sending(self, part: Part) -> bool:
        """Returns whether an exchange without state may be in a step. The watch does not see it."""
        return self.is_in_flight and not part.exchange.is_stateful

    def _read(self, is_snapshot: bool, fetches: bool) -> Residuals:
        if not (self.is_spec and self.parts and all(p.exchange.gradients for p in self.parts)):
            return NOTHING._replace(is_snapshot=is_snapshot)
        states, velocities = [], {}
        with self.early.paused():
            holds = not is_snapshot and self._is_undecided()
            if holds and any(p.exchange.remembers and p.exchange.lacks_mark for p in self.parts):
                warnings.warn(marks.LACKS_MARK, stacklevel=2)
            for part in self.parts:
                with part.holding_step(holds or self._is_sending(part)):
                    is_local = not (fetches and part.exchange.is_stateful)
                    saved: Sequence[Any] = [part.exchange.save()] if is_local else part.fetch()
                    velocities.update(velocities_of(part.exchange))
                states.append([torch.frombuffer(one, dtype=torch.uint8) for one in saved])
        first, names = about(as_bytes(states[0][0])), self._names()
        owed = self.watch.owed() if self.watch is not None else {}
        return Residuals(
            first.size,
            first.step,
            self._momentum or 0.0,
            [own for own, *_ in states],
            velocities,
            {name: held.to("cpu", copy=True) for name, held in self.held.items()},
            [others for _, *others in states],
            is_snapshot=is_snapshot,
            scale=self.parts[0].exchange.loss_scale or 0.0,
            names=[name for part in self.parts for name in part.names.values()],
            is_stateless=is_snapshot and self.is_stateless,
            owed={names[one]: values for one, values in owed.items()} or None,
        )

    def _rebuild(self, sources: Sequence[Any], wanted: Sequence[Any]) -> None:
        """Makes new exchanges, with the state of a checkpoint if any rank has loaded one.

        Otherwise each rank goes on from its own state: a snapshot, or that of its old exchanges.
        """
        self.set_aside()
        own, process_set = self.loaded or NOTHING, self._options.process_set
        row = own.is_snapshot, len(own.exchanges), own.size, own.steps, own.momentum
        rows = allgather_object(row, process_set=process_set)
        is_exact = own.size == len(rows) and len(set(rows)) == 1
        holder = next((rank for rank, other in enumerate(rows) if other[1]), -1)
        count = max(other[1] for other in rows)
        are_snapshots = all(other[0] for other in rows)
        if are_snapshots:
            states = [list(map(as_bytes, own.states_of(index))) for index in range(count)]
        else:
            states, holder = self._hand_out(NOTHING if own.is_snapshot else own, count)
        common = own._replace(exchanges=[], fetched=()) if holder >= 0 else NOTHING
        if holder >= 0 and not (are_snapshots and is_exact):
            common = broadcast_object(common, process_set.ranks[holder], process_set=process_set)
        is_exact = is_exact if are_snapshots else bool(common.size)
        self._momentum = common.momentum if is_exact else None
        names = {*common.names, *(source.name for source in wanted)}
        self._include([one for one in sources if one.takes_exchange and one.name in names])
        for part, saved in zip(self.parts, states if holder >= 0 else ()):
            self._load(part.exchange, saved, common, are_snapshots and not is_exact)
        sizes = {one.name: math.prod(one.shape) for one in sources}
        self.held = {k: one for k, one in common.held.items() if sizes.get(k) == one.numel()}
        self.loaded, self._owed = None, common.owed
        self._lacks_residuals &= holder < 0 or are_snapshots
        if common.is_stateless and common.is_snapshot:
            self._model.drop_state()

    def _hand_out(self, read: Residuals, count: int) -> tuple[list[list[Any]], int]:
        """Returns this rank's states for so many exchanges, and the rank whose file was chosen."""
        communicator = _job.process_set(self._options.process_set).communicator
        try:
            states = (list(map(as_bytes, read.states_of(index))) for index in range(count))
            handed = [hand_out(communicator, own) for own in states]
        except tersum.InvalidArgument as error:
            warnings.warn(f"compression continues without residuals: {error}", stacklevel=2)
            return [], -1
        for missing in {one.missing for one in handed if one.missing}:
            if any(about(state).has_state for one in handed for state in one.saved):
                message = f"training resumes without some residuals of compression: {missing}"
                warnings.warn(message, stacklevel=2)
        return [one.saved for one in handed], handed[0].holder if handed else -1

    @staticmethod
    def _load(
        exchange: kept.KeptExchange, states: list[Any], common: Residuals, takes_over: bool
    ) -> None:
        """Loads the states, or warns if they do not fit. This is collective."""
        try:
            if states or takes_over:
                exchange.load(states, takes_over)
            load_velocities(exchange, common.velocities)
        except tersum.InvalidArgument as error:
            warnings.warn(f"compression continues without residuals: {error}", stacklevel=2)
        if common.scale:
            exchange.set_loss_scale(common.scale)


def _table(flags: Array) -> torch.Tensor:
    """Returns the ranks' reduced flags as the watch of the loop takes them."""
    return torch.from_numpy(flags != 0).to(torch.uint8).view(ROWS, 1)
