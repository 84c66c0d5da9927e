"""Reduces the gradients of one optimizer or tape over the ranks."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from tersum._steps import meter
from tersum._summary import Setup

from .. import _job
from .._basics import Average, Max, Min, guarded
from . import calls, plain, summary
from .checkpoints import load_deferred
from .early import Backward
from .options import Options
from .plan import Plan
from .sources import (
    Dense,
    Gradient,
    Reduced,
    Source,
    Sparse,
    added,
    as_dense,
    checksum_of,
    is_finite,
    kind_of,
    times,
)
from .vote import Ballot, Vote

_COUNTERS = "steps", "sent_bytes", "dense_bytes"

# Returns a copy of a variable's gradient that the exchange may overwrite, where the variable is.
Stage = Callable[[Source, Dense], Dense]


def _on_host(_: Source, gradient: Dense) -> Dense:
    return np.array(gradient, order="C")


class Step(NamedTuple):
    """The arguments of reduce(), when the step's backward passes have been added up."""

    sources: Sequence[Source]
    gradients: Sequence[Gradient]
    checksums: Sequence[int | None]
    scale: float
    backward: Backward | None
    kinds: Sequence[type] | None = None  # those that a graph has fixed
    applies: bool = True
    may_overflow: bool = False
    stage: Stage = _on_host

    def part(self, indices: Sequence[int]) -> Step:
        """Returns the step of some of the variables."""
        return self._replace(
            sources=[self.sources[index] for index in indices],
            gradients=[self.gradients[index] for index in indices],
            checksums=[self.checksums[index] for index in indices],
            kinds=self.kinds and [self.kinds[index] for index in indices],
        )


def _take_mark(source: Source, gradient: Gradient) -> int:
    """Returns a checksum that is odd unless the gradient is a tape's sum, whose mark it removes.

    Zeros are their own sum. The other marks stay, since their results may still be applied.
    """
    mark = Reduced(False, checksum := checksum_of(gradient))
    if mark in source.pending:
        source.pending.remove(mark)
        return 2 * checksum
    return 2 * checksum + bool(checksum)


def _combined(first: Any, second: Any) -> int:
    """Returns the checksum of two backward passes, which is odd if either is."""
    return 2 * hash((first, second)) + int((first | second) & 1)


def _refuse_doubtful(vote: Vote, step: Step) -> None:
    """Raises ValueError on all ranks for a gradient that may be a changed sum, or may need one."""
    for index, (source, checksum) in enumerate(zip(step.sources, step.checksums)):
        if checksum and checksum % 2 and vote.is_reduced(index):
            raise ValueError(
                f"the gradient of {source.name} is equal on all ranks, but is no unchanged result "
                "of the DistributedGradientTape or compute_gradients() that has reduced that "
                "variable. So Tersum cannot tell whether it is summed already: give the tape's "
                "gradients to a plain optimizer, or use op=hvd.Average"
            )


class Reducer:
    """Accumulates and reduces gradients. The exchange overwrites only what a Stage returns.

    Dense gradients of variables go through a gradient exchange, and sparse ones are all-gathered.
    """

    def __init__(self, options: Options, to_tensor: Callable[[Any], Any], plan: Plan) -> None:
        """`to_tensor` converts an array for a compressor class of the program's own."""
        self.options = options
        self.local: set[Source] = set()  # the variables that each rank keeps for itself
        self.passes = 0  # the backward passes since the last step
        self.plan = plan
        self._to_tensor = to_tensor
        self._setup: Setup | None = None  # once the step meter follows it
        self._offering = threading.Lock()
        self._sums: dict[Source, Gradient] = {}
        self._checksums: dict[Source, int | None] = {}  # of all that is in a sum
        self._sums_may_overflow = False
        self._adds_up = options.op not in (Average, Min, Max)  # A second reduction would harm.
        self._factor = 1 / options.passes if options.averages_passes else 1
        # If reduce() has set it, the caller passes it the digest of each variable, on all ranks.
        self.check: Callable[[Sequence[int]], None] | None = None

    def is_alone(self, sources: Iterable[Source | None] = ()) -> bool:
        """Returns whether this rank has nobody to share its gradients with.

        A lone rank still needs an exchange if it has loaded residuals for some of `sources`.
        """
        load_deferred()
        process_set = self.options.process_set
        if process_set.process_set_id is None:
            raise ValueError(
                f"{process_set} is not registered: pass it to hvd.init() or hvd.add_process_set()"
            )
        if not process_set.included() or process_set.size() > 1:
            return not process_set.included()
        return not (self.plan.has_state or any(source and source.loaded for source in sources))

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals of steps, sent_bytes and dense_bytes."""
        counters = self.plan.counters()
        return {name: counters[name] for name in _COUNTERS}

    def offer(
        self, backward: Backward, index: int, gradient: Dense, stage: Stage = _on_host
    ) -> None:
        """Starts to reduce a gradient of a pass that is under way, if the step is as usual.

        It waits for no rank. reduce() must still get all gradients, with their present values.
        """
        source = backward.site.sources[index]
        with self._offering:  # The plan's lock is then busy only with a step's end, or a save.
            if source in backward.site.eligible and self.plan.lock.acquire(blocking=False):
                try:
                    self._offer(backward, source, gradient, stage)
                finally:
                    self.plan.lock.release()

    def _offer(self, backward: Backward, source: Source, gradient: Gradient, stage: Stage) -> None:
        is_due = self.passes == self.options.passes - 1
        is_kept = source in self.local or (backward.site.applies and source.pending)
        is_planned = self.plan.holds(source) and not source.loaded
        if is_due and is_planned and not is_kept and self.plan.early.takes(backward):
            total = None  # The gradient itself may only be lent.
            if self.options.passes > 1:
                total = times(added(self._sums.get(source), gradient, source), self._factor)
                gradient = total
            self.plan.early.add(backward, source, total, self._staged(source, gradient, stage))

    def reduce(
        self,
        sources: Sequence[Source],
        gradients: Sequence[Gradient],
        scale: float,
        *,
        applies: bool,
        is_graph: bool,
        stage: Stage = _on_host,
        backward: Backward | None = None,
        may_overflow: bool = True,
        hash_of: Callable[[int], int] | None = None,
    ) -> list[Gradient] | None:
        """Returns the reduced gradients, or None if the step needs further backward passes.

        scale: the factor by which the loss was multiplied.
        applies: whether the caller applies the results. Otherwise the program gets them.
        is_graph: whether each result must be None, sparse or dense just like its input.
        backward: the pass that has offered these gradients.
        may_overflow: False if the framework has found all gradients finite.
        hash_of: hashes the gradient with an index. A framework without tapes needs none.
        """
        kinds = list(map(kind_of, gradients)) if is_graph else None
        with self.plan.lock:
            checksums: list[int | None] = []
            self.check = None
            for index, source in enumerate(sources):
                source.reductions += 1
                if not (applies and source.pending and not source.pending[0].is_local):
                    checksums.append(None)
                elif self._adds_up:
                    checksums.append(_take_mark(source, gradients[index]))
                else:
                    checksums.append(hash_of(index) if hash_of else None)
            options = scale, backward, kinds, applies, may_overflow, stage
            step = self._accumulate(Step(sources, gradients, checksums, *options))
            results = None if step is None else list(step.gradients)
            if step is not None and not self.is_alone(sources):
                results = self._measured_step(step)
            for source in sources:
                if applies and source.pending and (source.pending[0].is_local or not self._adds_up):
                    source.pending.popleft()
            return results

    def _measured_step(self, step: Step) -> list[Gradient]:
        """Calls _step(), and tells the step meter. The update itself runs in the framework."""
        if self._setup is None and summary.is_measured():
            self._setup = setup = summary.describe(self.options, on_gpus=None)
            reference = weakref.ref(self)

            def counts() -> dict[str, float] | None:
                if (own := reference()) is None:
                    return None
                return summary.counts_of(setup, own.plan.counters(), own.statistics())

            weakref.finalize(self, meter.follow(counts, setup.job, _job.rank()))
        with meter.waiting():
            results: list[Gradient] = guarded(self._step, step)
        meter.count_passes(self.options.passes)
        meter.note_update(id(self))
        return results

    def _accumulate(self, step: Step) -> Step | None:
        """Adds a backward pass to the sums. After a step's last one it returns these."""
        if self.options.passes == 1:
            return step
        self.passes = (self.passes + 1) % self.options.passes
        totals = {} if self.passes else self.plan.early.totals(step.backward)
        for source, gradient, own in zip(step.sources, step.gradients, step.checksums):
            if source not in totals:
                self._sums[source] = added(self._sums.get(source), gradient, source)
            both = self._checksums.get(source, 0), own
            self._checksums[source] = None if None in both else _combined(*both)
            self._sums_may_overflow |= step.may_overflow or source.dtype == np.float16
        if self.passes:
            return None
        sums = [(source, self._sums.pop(source, None)) for source in step.sources]
        step = step._replace(
            gradients=[totals[s] if s in totals else times(g, self._factor) for s, g in sums],
            checksums=[self._checksums.pop(source, None) for source in step.sources],
            may_overflow=self._sums_may_overflow,
        )
        # Variables that only an earlier pass has used wait for their next step.
        self._sums_may_overflow &= bool(self._sums)
        return step

    def _step(self, step: Step) -> list[Gradient]:
        """Reduces the gradients that all ranks share, and scales the local ones."""
        results, indices = list(step.gradients), []
        for index, source in enumerate(step.sources):
            is_scaled = step.applies and source.pending and source.pending[0].is_local
            is_local = is_scaled or source in self.local
            if not is_local:
                indices.append(index)
            elif not is_scaled and self.options.scale_local_gradients:
                results[index] = times(results[index], 1 / self.options.process_set.size())
        shared = step.part(indices)
        has_overflow = step.may_overflow and not all(map(is_finite, step.gradients))
        wants_check = any(
            gradient is not None and self.plan.replicas.is_open(source, step.applies)
            for source, gradient in zip(shared.sources, shared.gradients)
        )
        vote = self._vote(shared, has_overflow, wants_check).wait()
        if self._adds_up:
            _refuse_doubtful(vote, shared)
        if vote.wants_check:
            self.check = functools.partial(self._check, vote, indices, shared.sources, step.applies)
        reduced = self._exchange(vote, shared)
        if vote.has_overflow and all(map(is_finite, reduced)):
            # A compressor has dropped it, or it was in a local gradient. All ranks must skip.
            reduced = [times(gradient, np.nan) for gradient in reduced]
        for index, result in zip(indices, reduced):
            results[index] = result
        for source, result in () if step.applies else zip(step.sources, results):
            is_local = source in self.local
            is_hashed = self._adds_up and source.is_variable and not is_local
            source.pending.append(Reduced(is_local, checksum_of(result) if is_hashed else None))
        return results

    def _vote(
        self, step: Step, has_overflow: bool, wants_check: int, name: str | None = None
    ) -> Vote:
        plan = self.plan
        ballot = Ballot(
            plan.early.report(step.backward),
            plan.signature(step.sources),
            has_overflow,
            wants_check,
            self.options.spec is not None and plan.has_loaded(step.sources),
            plan.flags,
            plan.replicas.noted(),
        )
        sent = step.sources, step.gradients
        return Vote(self.options, *sent, ballot, step.kinds, step.checksums, name)

    def _check(
        self,
        vote: Vote,
        shared: Sequence[int],
        sources: Sequence[Source],
        applies: bool,
        digests: Sequence[int],
    ) -> None:
        """Compares the replicas of `sources`, whose indices among `digests` are `shared`."""
        self.check = None
        own = [int(digests[index]) for index in shared]
        kinds = [vote.kind(index) for index in range(len(shared))]
        self.plan.replicas.check(sources, own, kinds, applies)

    def _exchange(self, vote: Vote, step: Step) -> list[Gradient]:
        """Sends each gradient in the way that suits it, and returns the results."""
        self.plan.early.end_openings(vote)
        results, fixed = list(step.gradients), self.plan.early.fixed()
        has_exchange = self.options.spec is not None and vote.has_all_ranks
        planned: dict[Source, int] = {}
        wanted, dense, sparse = [], [], []
        for index, source in enumerate(step.sources):
            kind = type(None) if vote.is_reduced(index) else vote.kind(index)
            if kind is Sparse and self._gathers(vote):
                sparse.append(index)
                continue
            is_suited = has_exchange and source.takes_exchange and source not in planned
            is_suited = is_suited if fixed is None else source in fixed
            if is_suited and (kind is not type(None) or index in vote.expected):
                wanted.append(source)
            if kind is not type(None) and is_suited:
                planned[source] = index
            elif kind is not type(None):
                dense.append(index)
        for source, reduced in self._through_plan(vote, step, planned, wanted).items():
            results[planned[source]] = times(reduced, self.options.predivide)
        for index, result in zip(dense + sparse, self._by_calls(vote, step, dense, sparse)):
            results[index] = result
        self.plan.other_counts.update(steps=int(bool(planned or dense or sparse)))
        return results

    def _gathers(self, vote: Vote) -> bool:
        """Returns whether sparse gradients travel as they are."""
        return not self.options.sparse_as_dense

    def _by_calls(
        self, vote: Vote, step: Step, dense: list[int], sparse: list[int]
    ) -> list[Gradient]:
        """Reduces the gradients with these indices by Horovod's calls, and returns the results."""
        options, results = self.options, []
        sent_before = calls.sent_bytes(options.process_set)
        allreduce = functools.partial(plain.allreduce, options=options, to_tensor=self._to_tensor)
        allgather = functools.partial(plain.allgather, options=options)
        for indices, send in (dense, allreduce), (sparse, allgather):
            if indices:
                results += send([(step.sources[i], step.gradients[i]) for i in indices])
        sent = calls.sent_bytes(options.process_set) - sent_before
        self.plan.other_counts.update(sent_bytes=sent, dense_bytes=sent)
        return results

    def _through_plan(
        self, vote: Vote, step: Step, planned: dict[Source, int], wanted: list[Source]
    ) -> dict[Source, Dense]:
        """Gives the plan a place for `wanted`, and reduces the variables with these indices."""
        plan = self.plan
        is_current = vote.has_same_plan and not (vote.has_loaded and vote.has_all_ranks)
        is_current = is_current and not plan.new_for_muon(vote)
        fits = is_current and all(map(plan.holds, wanted)) and vote.early <= {*planned.values()}
        is_fixed = plan.early.fixed() is not None
        if not vote.has_same_plan:  # as when one rank has loaded its model again
            plan.set_aside()
        with plan.closed_on_failure():
            results = plan.early.settle(step.backward, vote, fits)
        if not is_fixed:
            plan.begin(vote, step.sources, wanted)
        with plan.closed_on_failure():
            for source, index in planned.items():
                if source not in results:
                    results[source] = self._staged(source, step.gradients[index], step.stage)
                    plan.submit(source, results[source], step.scale)
            if results:
                plan.end_step(vote.has_overflow)
        return results

    def _staged(self, source: Source, gradient: Gradient, stage: Stage) -> Dense:
        stage = _on_host if self.plan.avoids_device else stage
        return stage(source, as_dense(times(gradient, 1 / self.options.predivide), source))
