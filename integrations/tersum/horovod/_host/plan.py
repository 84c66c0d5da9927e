"""Keeps the gradient exchange of an optimizer, or that of all tapes with the same options."""

from __future__ import annotations

import collections
import contextlib
import copy
import math
import secrets
import threading
import warnings
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

import tersum
from tersum._exchange import kept, muon
from tersum._exchange.fetch import hand_out
from tersum._exchange.layouts import planned_shape
from tersum._library import DTYPES
from tersum._work import Work

from .. import _job, _timeline
from .._basics import Sum, at_end
from .._compression import FP16Compressor
from .._objects import allgather_object, broadcast_object
from . import calls
from .calls import Array
from .checkpoints import Saved
from .early import EarlyStart
from .options import Options
from .replicas import Replicas
from .sources import Dense, Source, memory_of

_DTYPE_NAMES = {code: name for name, code in DTYPES.items()}
_plans: weakref.WeakSet[Plan] = weakref.WeakSet()


class Plan:
    """An exchange for all variables that have had a dense gradient, with their residuals.

    It grows when further variables get gradients. A step skips those that have none. When only
    some of its variables resume from a checkpoint, the others stay behind in an earlier plan.
    """

    def __init__(self, options: Options) -> None:
        self._options = options
        self._exchange = kept.KeptExchange()
        self._names: weakref.WeakKeyDictionary[Source, str] = weakref.WeakKeyDictionary()
        self.identity = ""  # the same on all ranks, and new whenever the plan changes
        self.avoids_device = False  # whether gradients on a GPU must be staged in host memory
        self._places: dict[str, int] = {}  # the exchange's index of each name
        self._works: list[Work] = []  # of the present step
        self.other_counts: collections.Counter[str] = collections.Counter()
        self.replicas = Replicas(options.process_set)
        self.early = EarlyStart(self, options.process_set)
        self.lock = threading.RLock()  # for a step, since any thread may save
        # The names under which a checkpoint has put variables into the exchange, until their step.
        self._reserved: weakref.WeakKeyDictionary[Source, str] = weakref.WeakKeyDictionary()
        self._failure = ""  # why the residuals are gone
        self._earlier: list[Plan] = []
        _plans.add(self)

    def close(self, reason: str = "a step has failed") -> None:
        """Frees the exchanges and drops their residuals. The next step plans anew."""
        self.early.forget()
        while self._earlier:
            self._earlier.pop().close(reason)
        if self._exchange.is_stateful:
            self._failure = f"they were dropped before the model was saved, when {reason}"
        self._exchange.forget()
        self._exchange.close()
        self._names.clear()
        self._reserved.clear()
        self.identity, self._works = "", []

    @contextlib.contextmanager
    def closed_on_failure(self) -> Iterator[None]:
        """Closes the plan if the block raises, since a step may then be half done."""
        try:
            yield
        except BaseException:
            self.close()
            raise

    def counters(self) -> collections.Counter[str]:
        """Returns this rank's counters, with those of the gradients that take other ways."""
        counters = self._exchange.counters()
        for plan in self._earlier:
            counters += plan._exchange.counters()
        del counters["steps"]  # A step may have no dense gradient.
        return counters + self.other_counts

    def signature(self, sources: Sequence[Source]) -> str:
        """Returns a text that is equal on the ranks whose plans hold these variables alike."""
        plans = *self._earlier, self
        return repr([(plan.identity, [plan._names.get(s) for s in sources]) for plan in plans])

    def holds(self, source: Source) -> bool:
        """Returns whether one of its exchanges has a variable."""
        return any(source in plan._names for plan in (*self._earlier, self))

    def include(self, sources: Sequence[Source]) -> None:
        """Adds the variables that are missing, and keeps the residuals. This is collective."""
        new = [source for source in sources if not self.holds(source)]
        if not new:
            return
        reserved = [self._reserved.get(source) for source in new], set(self._reserved.values())
        own = set(self._names.values()), [s.name for s in new], secrets.token_hex(8), reserved
        answers = allgather_object(own, process_set=self._options.process_set)
        # Ranks free dropped variables at different times, and may name their variables differently.
        alive = set.intersection(*(answer[0] for answer in answers))
        _, new_names, self.identity, _ = answers[0]
        # Only the rank whose checkpoint was chosen has reserved names.
        saved_names, kept_free = max((answer[3] for answer in answers), key=lambda one: len(one[1]))
        for source, name in list(self._names.items()):
            if name not in alive:
                del self._names[source]
        present = self._exchange.gradients
        planned = [one for one in present if one.name in alive or one.name in kept_free]
        taken = {gradient.name for gradient in present}
        for source, name, saved_name in zip(new, new_names, saved_names):
            self._reserved.pop(source, None)
            source.plan = weakref.ref(self)
            if saved_name is None:
                while name in taken:
                    name = f"{len(taken)}.{name}"
                taken.add(name)
                kind = planned_shape(source.shape), calls.type_code(source.dtype)
                planned.append(kept.Planned(name, *kind, 0, source.on_device))
            self._names[source] = saved_name or name
        if planned != present:
            self._replan(planned)

    def _replan(
        self,
        planned: Sequence[kept.Planned],
        states: Sequence[Any] = (),
        velocities: Mapping[str, Array] | None = None,
    ) -> None:
        """Makes a new exchange, with this state or the present one. This is collective."""
        options = self._options
        communicator = _job.process_set(options.process_set).communicator
        chosen = kept.Options(
            options.spec or "",
            "*=fp16" if options.compression is FP16Compressor and options.spec else "",
            sums=options.op == Sum,
            momentum=options.momentum or 0.0,
            fetchable=True,
        )
        for_muon = [g.name for g in planned if options.has_muon and len(g.shape) in (2, 3)]
        self._places = {gradient.name: index for index, gradient in enumerate(planned)}
        with self.closed_on_failure():
            chosen = muon.options_for(for_muon, chosen, communicator.rank == 0)
            self._make_exchange(communicator, planned, chosen)
            if states:
                self._exchange.load(states)
            else:
                self._exchange.restore()
            self._check_momentum()
            if velocities is not None:
                self._exchange.set_velocities({k: memory_of(v)[0] for k, v in velocities.items()})
            self._failure = ""

    def _make_exchange(
        self, communicator: Any, planned: Sequence[kept.Planned], options: kept.Options
    ) -> None:
        """Makes it in host memory if the build or the compressor cannot use the GPU."""
        gradients = [
            one._replace(position=index, on_device=one.on_device and not self.avoids_device)
            for index, one in enumerate(planned)
        ]
        gradients = [one._replace(undoes_momentum=bool(options.momentum)) for one in gradients]
        try:
            self._exchange.replan(communicator, gradients, options)
        except tersum.Error as error:
            if error.code != "Unsupported" or not any(one.on_device for one in gradients):
                raise
            warnings.warn(f"gradients on GPUs go through host memory: {error}", stacklevel=2)
            self.avoids_device = True
            self._make_exchange(communicator, planned, options)

    @property
    def is_on_device(self) -> bool:
        """Whether one of its exchanges has gradients on a GPU."""
        plans = *self._earlier, self
        return any(one.on_device for plan in plans for one in plan._exchange.gradients)

    @property
    def has_state(self) -> bool:
        """Whether a checkpoint needs an entry for it: it has residuals, or has lost them."""
        return self._exchange.is_stateful or bool(self._failure)

    def saved(self) -> Saved | None:
        """Returns the state for a checkpoint, if any. Rank 0 fetches that of the other ranks."""
        with self.lock:
            if not self._exchange.is_stateful:
                return Saved([], [], 1.0, {}, {}, self._failure) if self._failure else None
            self.early.cancel()
            self._exchange.holds_step = True  # What has left early is no part of the state.
            try:
                states, missing = self._exchange.fetch()
                velocities = self._read_velocities()
            finally:
                self._exchange.holds_step = False
            if missing:
                message = f"the checkpoint lacks the other ranks' residuals: {missing}"
                warnings.warn(message, stacklevel=2)
            scale = self._exchange.loss_scale or 1.0
            names = {**self._reserved, **self._names}
            return Saved(self._exchange.gradients, states, scale, velocities, names)

    def resume(self, sources: Sequence[Source]) -> None:
        """Goes on from the checkpoint that some rank has loaded for `sources`. Collective."""
        loaded = collections.Counter(source.loaded for source in sources if source.loaded)
        saved = max(loaded, key=loaded.__getitem__, default=Saved([], [], 1.0, {}, {}))
        restored = [source for source in saved.names if source.loaded is saved]
        for source in restored:
            source.loaded = None
        process_set = self._options.process_set
        members = _job.process_set(process_set)
        states, holder, missing = hand_out(members.communicator, saved.states)
        if missing:
            message = f"training resumes without some residuals of compression: {missing}"
            warnings.warn(message, stacklevel=2)
        own = set(restored)
        staying = [{n for s, n in p._names.items() if s not in own} for p in (*self._earlier, self)]
        first = [i for i, source in enumerate(sources) if source in own] if len(loaded) > 1 else []
        common = saved.planned, saved.scale, saved.velocities, staying, first
        planned, scale, velocities, staying, first = broadcast_object(
            common, members.ranks[holder], process_set=process_set
        )
        self._leave_behind(staying)
        on_device = any(source.on_device for source in sources)
        self._replan([one._replace(on_device=on_device) for one in planned], states, velocities)
        self._exchange.set_loss_scale(scale)
        if holder == process_set.rank():
            for source in restored:
                self._reserved[source], source.plan = saved.names[source], weakref.ref(self)
        if first:  # The step's other variables have their residuals from another exchange.
            self.include([sources[index] for index in first])
            self.resume(sources)
        for source in sources:
            source.loaded = None

    def _leave_behind(self, staying: Sequence[set[str]]) -> None:
        """Begins a new exchange. Each plan so far keeps only the variables with these names."""
        last = copy.copy(self)
        plans, last._earlier, self._earlier, self._works = [*self._earlier, last], [], [], []
        self._exchange, self.identity = kept.KeptExchange(), ""
        self._names, self._reserved = weakref.WeakKeyDictionary(), weakref.WeakKeyDictionary()
        for plan, names in zip(plans, staying):
            for source, name in list(plan._names.items()):
                if name not in names:
                    del plan._names[source]
                elif source.plan() is self:
                    source.plan = weakref.ref(plan)
            if names:
                self._earlier.append(plan)
            else:
                plan.close()
                counters = plan._exchange.counters()
                del counters["steps"]
                self.other_counts.update(counters)

    def _read_velocities(self) -> dict[str, Array]:
        """Returns copies of the velocities, in host memory."""
        planned = self._exchange.with_velocity()
        return {
            name: np.frombuffer(one, _DTYPE_NAMES[planned[name].dtype]).reshape(planned[name].shape)
            for name, one in self._exchange.velocities().items()
        }

    def _check_momentum(self) -> None:
        """Raises ValueError if a compressor applies another momentum than the optimizer."""
        applied = {name: value for name, value in self._exchange.momenta().items() if value}
        own = self._options.momentum
        for momentum in set(applied.values()):
            if own is None or (own and not math.isclose(own, momentum, rel_tol=1e-6)):
                raise ValueError(
                    f"the compressor applies a momentum of {momentum:g}: use a "
                    "DistributedOptimizer of SGD with that momentum or none, and without "
                    "nesterov, or use another compressor"
                )

    def submit(self, source: Source, gradient: Dense, scale: float) -> None:
        """Starts to reduce the gradient of a variable that the plan holds, in place.

        scale: the factor by which the loss was multiplied.
        """
        plan = next(plan for plan in (*self._earlier, self) if source in plan._names)
        plan._exchange.set_loss_scale(scale)
        name, (memory, stream) = plan._names[source], memory_of(gradient)
        plan._works.append(plan._exchange.submit({plan._places[name]: memory}, stream))
        _timeline.record(f"allreduce.{name}", "allreduce", plan._works[-1])

    def end_step(self, results: Mapping[Source, Dense], has_overflow: bool) -> None:
        """Skips the variables that were not submitted, and waits until the others have `results`.

        has_overflow: whether any gradient of the step is not finite on some rank. Such a step
            leaves the residuals as they were, since loss scaling will skip it.
        """
        used = [plan for plan in (*self._earlier, self) if plan._works]
        for plan in used:
            plan._exchange.skip_rest()
        for plan in used:
            for work in plan._works:
                work.wait()
            plan._works = []
            if has_overflow:
                plan._exchange.rollback()
                continue
            plan._exchange.commit()

    def roll_back(self) -> None:
        """Discards the present step of each exchange. All ranks must do so equally often."""
        for plan in *self._earlier, self:
            if plan._exchange.gradients:
                plan._exchange.rollback()
            plan._works = []


_of_tapes: dict[tuple[object, ...], Plan] = {}


def plan_of_tapes(options: Options) -> Plan:
    """Returns the plan that tapes with such options share, since a tape lasts for only one step."""
    key = options.spec, options.op, options.predivide, options.process_set
    if key not in _of_tapes:
        _of_tapes[key] = Plan(options)
    return _of_tapes[key]


def _close_all() -> None:
    """Frees all exchanges, which would otherwise outlive their job."""
    for plan in list(_plans):
        plan.close("hvd.shutdown() was called")


at_end.append(_close_all)
