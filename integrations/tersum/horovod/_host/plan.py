"""Keeps the gradient exchange of an optimizer, or that of all tapes with the same options."""

from __future__ import annotations

import collections
import contextlib
import logging
import math
import secrets
import threading
import warnings
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

import tersum
from tersum._exchange import kept, muon
from tersum._exchange.fetch import hand_out
from tersum._exchange.marks import DROPS_STATE
from tersum._library import DTYPES
from tersum._work import Work

from .. import _job, _timeline
from .._basics import Sum, at_end
from .._compression import FP16Compressor
from .._objects import allgather_object, broadcast_object
from .calls import Array
from .checkpoints import Saved
from .early import EarlyStart
from .options import Options
from .replicas import Replicas
from .sources import Dense, Source, is_matrix, memory_of
from .vote import Vote

_DTYPE_NAMES = {code: name for name, code in DTYPES.items()}
_plans: weakref.WeakSet[Plan] = weakref.WeakSet()


class Part:
    """One exchange of a Plan, with the variables that it reduces."""

    def __init__(self, plan: Plan) -> None:
        self.exchange = kept.KeptExchange()
        self.names: weakref.WeakKeyDictionary[Source, str] = weakref.WeakKeyDictionary()
        # The names under which a checkpoint has put variables into the exchange, until their step.
        self.reserved: weakref.WeakKeyDictionary[Source, str] = weakref.WeakKeyDictionary()
        self.places: dict[str, int] = {}  # the exchange's index of each name
        self.for_muon: set[str] = set()  # the names of the matrices that Muon takes
        self.works: list[Work] = []  # of the present step
        self.failure = ""  # why the residuals are gone
        self._plan, self._holds_step = weakref.proxy(plan), False

    def close(self, reason: str) -> None:
        """Frees the exchange, and drops its residuals."""
        if self.exchange.is_stateful:
            self.failure = f"they were dropped before the model was saved, when {reason}"
        self.exchange.forget()
        self.exchange.close()
        self.names.clear()
        self.reserved.clear()
        self.for_muon.clear()
        self.works = []

    @property
    def has_state(self) -> bool:
        """Whether a checkpoint needs an entry for it: it has residuals, or has lost them."""
        return self.exchange.is_stateful or bool(self.failure)

    def fetch(self) -> list[memoryview]:
        """Returns this rank's state, and on rank 0 those of the others too."""
        states, missing = self.exchange.fetch()
        if missing:
            message = f"the checkpoint lacks the other ranks' residuals: {missing}"
            warnings.warn(message, stacklevel=2)
        return states

    @contextlib.contextmanager
    def holding_step(self, is_on: bool = True) -> Iterator[None]:
        """Lets a save in the block leave out the last step, and neither wait for it nor end it."""
        was_on, self.exchange.holds_step = self._holds_step, is_on
        self._holds_step = is_on
        try:
            yield
        finally:
            self.exchange.holds_step = self._holds_step = was_on

    def saved(self) -> Saved | None:
        """Returns the state for a file of Keras, if any."""
        exchange = self.exchange
        with self._plan.lock:
            if not exchange.is_stateful:
                return Saved([], [], 1.0, {}, {}, self.failure) if self.failure else None
            self._plan.early.cancel()
            with self.holding_step():  # What has left early is no part of the state.
                states, raw = self.fetch(), exchange.velocities()
            velocities = {
                one.name: np.frombuffer(raw[one.name], _DTYPE_NAMES[one.dtype]).reshape(one.shape)
                for one in exchange.gradients
                if one.name in raw
            }
            names = {**self.reserved, **self.names}
            return Saved(exchange.gradients, states, exchange.loss_scale or 1.0, velocities, names)


class Plan:
    """The exchanges for all variables that have had a dense gradient, with their residuals.

    It grows when further variables get gradients. A step skips those that have none. Each device
    has a Part. When only some of a part's variables resume from a checkpoint, the others stay
    behind in it, and a new one takes its place.
    """

    # The opening and the vote reduce these numbers, for begin_early() and begin().
    flags: Array = np.zeros(1, np.int64)

    def __init__(self, options: Options) -> None:
        self._options = options
        self.parts: list[Part] = []
        self._growing: dict[Any, Part] = {}  # the part that takes a device's new variables
        self.identity = ""  # the same on all ranks, and new whenever the plan changes
        self.avoids_device = False  # whether gradients on a GPU must be staged in host memory
        self.other_counts: collections.Counter[str] = collections.Counter()
        self.replicas = Replicas(options.process_set)
        self.early = EarlyStart(self, options.process_set)
        self.lock = threading.RLock()  # for a step, since any thread may save
        _plans.add(self)

    def close(self, reason: str = "a step has failed") -> None:
        """Frees the exchanges and drops their residuals. The next step plans anew."""
        self.early.forget()
        for part in self.parts:
            part.close(reason)
        self._keep([part for part in self.parts if part in self._growing.values()])
        self.identity = ""

    def _keep(self, parts: list[Part]) -> None:
        """Forgets all other parts, which must be closed, but not their counters."""
        for part in self.parts:
            self.other_counts.update({} if part in parts else _counters_of(part))
        self.parts = parts
        self._growing = {device: part for device, part in self._growing.items() if part in parts}

    def set_aside(self) -> None:
        """Gives up exchanges that differ from those of another rank."""
        self.close("the ranks' variables changed")

    def end_job(self) -> None:
        """Frees the exchanges, which would otherwise outlive their job."""
        self.close("hvd.shutdown() was called")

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
        return sum(map(_counters_of, self.parts), self.other_counts.copy())

    def signature(self, sources: Sequence[Source]) -> str:
        """Returns a text that is equal on the ranks whose plans hold these variables alike."""
        parts = [part for part in self.parts if part.exchange.gradients]
        return repr((self.identity, [[part.names.get(s) for s in sources] for part in parts]))

    def holds(self, source: Source) -> bool:
        """Returns whether one of its exchanges has a variable."""
        return any(source in part.names for part in self.parts)

    def new_for_muon(self, vote: Vote) -> dict[Part, set[str]]:
        """Returns by part the names of the matrices that any rank has newly given to Muon."""
        found = {
            part: {part.names[one] for one in vote.for_muon if one in part.names} - part.for_muon
            for part in self.parts
        }
        return {part: names for part, names in found.items() if names and vote.has_all_ranks}

    @property
    def has_state(self) -> bool:
        """Whether it has residuals, or has lost them."""
        return any(part.has_state for part in self.parts)

    def has_loaded(self, sources: Sequence[Source]) -> bool:
        """Returns whether this rank has loaded a state that begin() must take."""
        return any(source.loaded for source in sources)

    # ---- planning, which is collective ----

    def begin_early(self, flags: Array) -> bool:
        """Returns whether a step may begin at its opening, in any thread, in place of begin()."""
        return True

    def begin(self, vote: Vote, sources: Sequence[Source], wanted: Sequence[Source]) -> None:
        """Takes what a rank has loaded for `sources`, and makes places for those in `wanted`."""
        if vote.has_loaded and vote.has_all_ranks:
            self._resume(sources)
        self._include(wanted)
        for part, names in self.new_for_muon(vote).items():
            part.for_muon |= names
            self._replan(part, part.exchange.gradients)

    def _include(self, sources: Sequence[Source]) -> None:
        """Adds the variables that are missing, and keeps the residuals."""
        new = sorted((s for s in sources if not self.holds(s)), key=lambda one: one.position)
        for device in dict.fromkeys(source.device for source in new):
            self._grow(self._part_of(device), [one for one in new if one.device == device])
        lacking = [source for source in new if source.lacks_residuals]
        if any(source.plan().exchange.remembers for source in lacking):
            message = "training resumes without the residuals of compression: the file has none"
            warnings.warn(message, stacklevel=2)
        for source in lacking:
            source.lacks_residuals = False

    def _part_of(self, device: Any) -> Part:
        if device not in self._growing:
            self._growing[device] = Part(self)
            self.parts.append(self._growing[device])
        return self._growing[device]

    def _grow(self, part: Part, new: Sequence[Source]) -> None:
        reserved = [part.reserved.get(source) for source in new], set(part.reserved.values())
        own = set(part.names.values()), [s.name for s in new], secrets.token_hex(8), reserved
        answers = allgather_object(own, process_set=self._options.process_set)
        # Ranks free dropped variables at different times, and may name their variables differently.
        alive = set.intersection(*(answer[0] for answer in answers))
        _, new_names, self.identity, _ = answers[0]
        # Only the rank whose checkpoint was chosen has reserved names.
        saved_names, kept_free = max((answer[3] for answer in answers), key=lambda one: len(one[1]))
        for source, name in list(part.names.items()):
            if name not in alive:
                del part.names[source]
        present = part.exchange.gradients
        planned = [one for one in present if one.name in alive or one.name in kept_free]
        taken = {gradient.name for gradient in present}
        for source, name, saved_name in zip(new, new_names, saved_names):
            part.reserved.pop(source, None)
            source.plan = weakref.ref(part)
            if saved_name is None:
                while name in taken:
                    name = f"{len(taken)}.{name}"
                taken.add(name)
                planned.append(source.planned(name))
            part.names[source] = saved_name or name
        if planned != present:
            positions = {name: source.position for source, name in part.names.items()}
            self._replan(part, sorted(planned, key=lambda one: positions.get(one.name, 0)))

    def _replan(self, part: Part, planned: Sequence[kept.Planned]) -> None:
        """Makes a new exchange, with the state of the last one."""
        part.places = {gradient.name: index for index, gradient in enumerate(planned)}
        with self.closed_on_failure():
            self._make_exchange(part, planned)
            part.exchange.restore()
            part.failure = ""

    def _make_exchange(self, part: Part, planned: Sequence[kept.Planned]) -> None:
        """Makes it for Keras, and checks the momentum of its compressors."""
        options, momentum = self._options, self._options.momentum
        rules = "*=fp16" if options.compression is FP16Compressor and options.spec else ""
        chosen = kept.Options(options.spec or "", rules, momentum=momentum or 0.0, fetchable=True)
        matrices = [one.name for one in planned if is_matrix(one.shape)]
        for_muon = [name for name in matrices if options.has_muon or name in part.for_muon]
        part.for_muon = set(for_muon)
        planned = [one._replace(undoes_momentum=bool(momentum)) for one in planned]
        self._create(part, planned, chosen, for_muon)
        for applied in set(part.exchange.momenta().values()) - {0}:
            if momentum is None or (momentum and not math.isclose(momentum, applied, rel_tol=1e-6)):
                raise ValueError(
                    f"the compressor applies a momentum of {applied:g}: use a "
                    "DistributedOptimizer of SGD with that momentum or none, and without "
                    "nesterov, or use another compressor"
                )

    def _create(
        self, part: Part, planned: Sequence[kept.Planned], chosen: kept.Options, for_muon: list[str]
    ) -> None:
        """Makes it in host memory if the build or the compressor cannot use the GPU."""
        communicator = _job.process_set(self._options.process_set).communicator
        options = muon.options_for(for_muon, chosen, communicator.rank == 0)
        gradients = [
            one._replace(position=index, on_device=one.on_device and not self.avoids_device)
            for index, one in enumerate(planned)
        ]
        try:
            options = options._replace(sums=self._options.op == Sum)
            part.exchange.replan(communicator, gradients, options)
        except tersum.Error as error:
            if error.code != "Unsupported" or not any(one.on_device for one in gradients):
                raise
            warnings.warn(f"gradients on GPUs go through host memory: {error}", stacklevel=2)
            self.avoids_device = True
            self._create(part, planned, chosen, for_muon)

    def _resume(self, sources: Sequence[Source]) -> None:
        """Goes on from the file of Keras that some rank has loaded for `sources`."""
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
        self._keep([part for part in self.parts if part.exchange.gradients])
        staying = [{n for s, n in part.names.items() if s not in own} for part in self.parts]
        first = [i for i, source in enumerate(sources) if source in own] if len(loaded) > 1 else []
        common = saved.planned, saved.scale, saved.velocities, staying, first
        planned, scale, velocities, staying, first = broadcast_object(
            common, members.ranks[holder], process_set=process_set
        )
        self._leave_behind(staying)
        part, on_device = self._part_of(None), any(source.on_device for source in sources)
        self._replan(part, [one._replace(on_device=on_device) for one in planned])
        with self.closed_on_failure():
            if states:
                part.exchange.load(states)
            part.exchange.set_velocities({k: memory_of(v)[0] for k, v in velocities.items()})
            part.exchange.set_loss_scale(scale)
        if holder == process_set.rank():
            for source in restored:
                part.reserved[source], source.plan = saved.names[source], weakref.ref(part)
        if first:  # The step's other variables have their residuals from another exchange.
            self._include([sources[index] for index in first])
            self._resume(sources)
        for source in sources:
            source.loaded = None

    def _leave_behind(self, staying: Sequence[set[str]]) -> None:
        """Lets no part grow any more. Each keeps only the variables with these names."""
        for part, names in zip(self.parts, staying):
            for source, name in list(part.names.items()):
                if name not in names:
                    del part.names[source]
            if not names:
                part.close("a checkpoint was loaded")
        self._keep([part for part, names in zip(self.parts, staying) if names])
        self._growing, self.identity = {}, ""

    # ---- a step ----

    def submit(self, source: Source, gradient: Dense, scale: float) -> Work:
        """Starts to reduce the gradient of a variable that the plan holds, in place.

        scale: the factor by which the loss was multiplied.
        """
        part = next(part for part in self.parts if source in part.names)
        if not part.works and 0 < scale < math.inf:
            part.exchange.set_loss_scale(scale)
        name, (memory, stream) = part.names[source], memory_of(gradient)
        part.works.append(part.exchange.submit({part.places[name]: memory}, stream))
        _timeline.record(f"allreduce.{name}", "allreduce", part.works[-1])
        return part.works[-1]

    def hold_deadlines(self, is_held: bool) -> None:
        """Stops the exchanges' deadlines, or lets them begin."""
        for part in self.parts:
            part.exchange.hold_deadlines(is_held)

    def skip_rest(self) -> None:
        """Skips the variables that have not been submitted in this step."""
        for part in self.parts:
            if part.works:
                part.exchange.skip_rest()

    def end_step(self, has_overflow: bool) -> None:
        """Calls skip_rest(), and waits until the submitted gradients hold their results.

        has_overflow: whether any gradient of the step is not finite on some rank. Such a step
            leaves the residuals as they were, since loss scaling will skip it.
        """
        self.skip_rest()
        for part in self.parts:
            if works := part.works:
                for work in works:
                    work.wait()
                part.works = []
                part.exchange.rollback() if has_overflow else self._commit(part)

    def _commit(self, part: Part) -> None:
        """Under tapes and Keras, each result counts as applied."""
        part.exchange.commit()

    def roll_back(self) -> None:
        """Discards the present step of each exchange. All ranks must do so equally often."""
        for part in self.parts:
            if part.exchange.gradients:
                part.exchange.rollback()
            part.works = []


def _counters_of(part: Part) -> collections.Counter[str]:
    counters = part.exchange.counters()
    del counters["steps"]  # A step may have no dense gradient.
    return counters


class _TapePlan(Plan):
    """The plan of gradient tapes, which cannot tell whether the program applies a result."""

    _REASON = "a gradient tape does not show which gradients are applied"

    def _make_exchange(self, part: Part, planned: Sequence[kept.Planned]) -> None:
        """Drops the state of a compressor that only TERSUM_COMPRESSOR has chosen."""
        super()._make_exchange(part, planned)
        if self._options.spec or not part.exchange.remembers:
            return
        if not part.exchange.can_drop_state:
            raise ValueError(
                f"{self._REASON}, and the compressor cannot work without its state: set "
                "TERSUM_COMPRESSOR=preset:lean, or give the tape compression=hvd.Compression.spec()"
            )
        part.exchange.drop_state()
        if self._options.process_set.rank() == 0:
            remedy = "to keep error feedback, pass compression=hvd.Compression.spec() to the tape"
            logging.getLogger("tersum").warning(DROPS_STATE, f"{self._REASON} ({remedy})")


_of_tapes: dict[tuple[object, ...], Plan] = {}


def plan_of_tapes(options: Options) -> Plan:
    """Returns the plan that tapes with such options share, since a tape lasts for only one step."""
    key = options.spec, options.op, options.predivide, options.process_set
    if key not in _of_tapes:
        _of_tapes[key] = _TapePlan(options)
    return _of_tapes[key]


def _end_job() -> None:
    for plan in list(_plans):
        plan.end_job()


at_end.append(_end_job)
