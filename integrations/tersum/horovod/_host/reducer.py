"""Reduces the gradients of one optimizer or tape over the ranks."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from .._basics import Average, Sum, guarded
from .._compression import NoneCompressor, Spec
from . import calls
from .checkpoints import load_deferred
from .options import Options
from .plan import Plan, plan_of_tapes
from .sources import (
    Gradient,
    Reduced,
    Source,
    Sparse,
    added,
    as_dense,
    is_finite,
    times,
    values_of,
)
from .vote import Vote

_COUNTERS = "steps", "sent_bytes", "dense_bytes"


class Reducer:
    """Accumulates and reduces gradients in host memory. It never changes the arrays that it gets.

    Dense gradients of variables go through a gradient exchange, and sparse ones are all-gathered.
    """

    def __init__(self, options: Options, to_tensor: Callable[[Any], Any], is_tape: bool) -> None:
        """`to_tensor` converts an array for a compressor class of the program's own."""
        self.options = options
        self.local: set[Source] = set()  # the variables that each rank keeps for itself
        self.passes = 0  # the backward passes since the last step
        self._to_tensor = to_tensor
        self._plan = plan_of_tapes(options) if is_tape else Plan(options)
        self._sums: dict[Source, Gradient] = {}
        self._lock = threading.Lock()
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
        return not (self._plan.has_state or any(source and source.loaded for source in sources))

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals of steps, sent_bytes and dense_bytes."""
        counters = self._plan.counters()
        return {name: counters[name] for name in _COUNTERS}

    def reduce(
        self,
        sources: Sequence[Source],
        gradients: Sequence[Gradient],
        scale: float,
        *,
        applies: bool,
        is_graph: bool,
    ) -> list[Gradient] | None:
        """Returns the reduced gradients, or None if the step needs further backward passes.

        scale: the factor by which the loss was multiplied.
        applies: whether the caller applies the results. Otherwise the program gets them.
        is_graph: whether each result must be None, sparse or dense just like its input.
        """
        kinds = [type(gradient) for gradient in gradients] if is_graph else None
        with self._lock, self._plan.lock:
            self.check = None
            for source in sources:
                source.reductions += 1
            if self.options.passes > 1:
                for source, gradient in zip(sources, gradients):
                    self._sums[source] = added(self._sums.get(source), gradient, source)
                self.passes = (self.passes + 1) % self.options.passes
                if self.passes:
                    return None
                factor = 1 / self.options.passes if self.options.averages_passes else 1
                # Variables that only an earlier pass has used wait for their next step.
                gradients = [times(self._sums.pop(source, None), factor) for source in sources]
            if self.is_alone(sources):
                return list(gradients)
            results: list[Gradient] = guarded(self._step, sources, gradients, scale, applies, kinds)
            return results

    def _step(
        self,
        sources: Sequence[Source],
        gradients: Sequence[Gradient],
        scale: float,
        applies: bool,
        kinds: list[type] | None,
    ) -> list[Gradient]:
        """Reduces the gradients that all ranks share, and scales the local ones."""
        results, shared, marks = list(gradients), [], []
        for index, source in enumerate(sources):
            is_scaled = applies and source.reduced is Reduced.LOCAL
            is_local = is_scaled or source in self.local
            marks.append(Reduced.LOCAL if is_local else Reduced.SHARED)
            if not is_local:
                shared.append(index)
            elif not is_scaled and self.options.scale_local_gradients:
                results[index] = times(results[index], 1 / self.options.process_set.size())
        shared_sources = [sources[index] for index in shared]
        shared_gradients = [gradients[index] for index in shared]
        vote = Vote(
            self.options,
            shared_sources,
            shared_gradients,
            fixed_kinds=kinds and [kinds[index] for index in shared],
            may_be_reduced=applies,
            signature=self._plan.signature(shared_sources),
            has_overflow=not all(map(is_finite, gradients)),
            wants_check=any(
                gradient is not None and self._plan.replicas.is_open(source)
                for source, gradient in zip(shared_sources, shared_gradients)
            ),
            has_loaded=self.options.spec is not None and any(s.loaded for s in shared_sources),
        )
        if vote.wants_check:
            self.check = functools.partial(self._check, vote, shared, shared_sources, applies)
        if not vote.has_same_plan:  # as when one rank has loaded its model again
            self._plan.close("the ranks' variables changed")
        if vote.has_loaded and vote.has_all_ranks:
            self._plan.resume(shared_sources)
        reduced = self._exchange(vote, shared_sources, shared_gradients, scale)
        if vote.has_overflow and all(map(is_finite, reduced)):
            # A compressor has dropped it, or it was in a local gradient. All ranks must skip.
            reduced = [times(gradient, np.nan) for gradient in reduced]
        for index, result in zip(shared, reduced):
            results[index] = result
        for source, mark in zip(sources, marks):
            source.reduced = Reduced.NO if applies else mark
        return results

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
        self._plan.replicas.check(sources, own, kinds, applies, self.options.process_set)

    def _exchange(
        self,
        vote: Vote,
        sources: Sequence[Source],
        gradients: Sequence[Gradient],
        scale: float,
    ) -> list[Gradient]:
        """Sends each gradient in the way that suits it, and returns the results."""
        plan, results = self._plan, list(gradients)
        has_exchange = self.options.spec is not None and vote.has_all_ranks
        planned: dict[Source, int] = {}
        plain, sparse = [], []
        for index, source in enumerate(sources):
            if vote.is_reduced(index):
                continue
            if vote.kind(index) is Sparse:
                sparse.append(index)
            elif vote.kind(index) is np.ndarray:
                results[index] = dense = as_dense(gradients[index], source)
                if has_exchange and source.is_variable and dense.size and source not in planned:
                    planned[source] = index
                else:
                    plain.append(index)
        if planned:
            plan.include(list(planned))
            arrays = {source: as_dense(results[i], source) for source, i in planned.items()}
            for source, result in plan.reduce(arrays, scale, vote.has_overflow).items():
                results[planned[source]] = result
        sent_before = calls.sent_bytes(self.options.process_set)
        for indices, send in (plain, self._allreduce), (sparse, self._allgather):
            if indices:
                for index, gradient in zip(
                    indices, send([(sources[i], results[i]) for i in indices])
                ):
                    results[index] = gradient
        sent = calls.sent_bytes(self.options.process_set) - sent_before
        steps = int(bool(planned or plain or sparse))
        plan.other_counts.update(steps=steps, sent_bytes=sent, dense_bytes=sent)
        return results

    def _allreduce(self, pairs: Sequence[tuple[Source, Gradient]]) -> Sequence[Gradient]:
        """Reduces dense gradients without an exchange, and so without Tersum's compressors."""
        options = self.options
        compression = (
            NoneCompressor if isinstance(options.compression, Spec) else options.compression
        )
        to_tensor = self._to_tensor if options.spec is None else np.asarray
        packed = [compression.compress(to_tensor(gradient)) for _, gradient in pairs]
        results = calls.allreduce(
            [np.asarray(tensor) for tensor, _ in packed],
            options.op,
            options.process_set,
            scales=(1 / options.predivide, options.predivide),
        )
        return [
            np.asarray(compression.decompress(to_tensor(result), context))
            for result, (_, context) in zip(results, packed)
        ]

    def _allgather(self, pairs: Sequence[tuple[Source, Gradient]]) -> Sequence[Gradient]:
        """Reduces sparse gradients by concatenating the rows of all ranks."""
        options = self.options
        if options.op not in (Average, Sum):
            raise ValueError(
                "sparse gradients can be summed or averaged: pass sparse_as_dense=True"
            )
        arrays = []
        for source, gradient in pairs:
            if not isinstance(gradient, Sparse):
                gradient = Sparse(np.empty((0, *source.shape[1:]), source.dtype), np.empty(0))
            arrays += [values_of(gradient), gradient.indices.astype(np.int64)]
        gathered = [array for array, _ in calls.allgather(arrays, options.process_set)]
        factor = 1 / options.process_set.size() if options.op == Average else 1
        return [times(Sparse(*pair), factor) for pair in zip(gathered[::2], gathered[1::2])]
