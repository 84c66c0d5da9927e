"""Hands the gradients of a DistributedOptimizer to the reducer, as backward hooks deliver them."""

from __future__ import annotations

import collections
import contextlib
import math
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from tersum import _devices, _steps, _tensors, _torch_private, _torch_steps

from .. import _environment, _job
from .._basics import guarded
from .._compression import FP16Compressor
from .._host import reducer, summary
from .._host.early import Backward, Site
from .._host.sources import Sparse
from .._host.vote import Vote
from ..common.exceptions import HorovodInternalError
from ._checkpoints import Residuals, drop_from_groups, residuals_in_groups
from ._gradients import Gradient, NamedCalls, Options, Parameter, layout_of, or_zeros
from ._plan import OptimizerPlan

_CHECK_AT_UPDATE, _CHECK_NOW = 1, 2  # the values of Vote.wants_check
_reducers: weakref.WeakSet[Reducer] = weakref.WeakSet()


class _InFlight:
    """A step, from the first gradient that is ready until Reducer.complete()."""

    def __init__(self, key: str, sources: list[Parameter], calls: NamedCalls) -> None:
        self.job, self.key, self.sources, self.calls = _job.job(), key, sources, calls
        self.ready: dict[torch.Tensor, Gradient | None] = {}  # Their backward passes are done.
        self.missing: set[torch.Tensor] = set()  # They are expected, but are not ready.
        self.guarded: dict[torch.Tensor, torch.Tensor] = {}
        self.has_exchange = any(source.takes_exchange for source in sources)
        self.offered: dict[Parameter, int] = {}  # with the index that each has in the site
        self.backward = Backward(Site([], applies=True), 0, 1.0)
        self.voted: tuple[Vote, reducer.Step] | None = None


class Reducer(reducer.Reducer):
    """Reduces the `.grad` of an optimizer's parameters in place. No hook waits for another rank.

    A rank votes as soon as it has all its gradients, so the others need not wait for its step().
    """

    options: Options
    plan: OptimizerPlan

    def __init__(
        self, optimizer: Any, names: dict[torch.Tensor, str], chosen: Options, predivide: float
    ) -> None:
        """Hooks the optimizer's parameters, which other optimizers' reducers then lose.

        names: of those parameters, and perhaps of others, in the order of the forward pass.
        """
        self._optimizer = weakref.ref(optimizer)
        super().__init__(chosen, torch.as_tensor, OptimizerPlan(chosen, self._optimizer, predivide))
        self.names, self.lock = (
            names,
            self.plan.lock,
        )  # The backward pass has a thread for each GPU.
        self.hooks: dict[torch.Tensor, Any] = {}
        self.group_of: dict[torch.Tensor, tuple[torch.Tensor, ...]] = {}
        self.stand_ins = _tensors.StandIns()
        self.step: _InFlight | None = None
        self.is_combined = False
        self.failure: BaseException | None = None  # the error of the last step
        self._sources: dict[torch.Tensor, Parameter] = {}
        self._streams = _devices.Streams()  # those on which hooks have seen gradients
        self._passes: collections.Counter[torch.Tensor] = collections.Counter()
        self._counters: collections.Counter[str] = collections.Counter()
        self._broadcast: set[torch.Tensor] = set()
        self._averaged: set[Parameter] = set()  # since the last update
        self._has_stepped = self._must_compare = False
        self._watched_pass = -1
        shapes = [(names[p], tuple(p.shape)) for p in self._all()]
        self._key = f"optimizer.{zlib.crc32(repr(shapes).encode()):08x}"
        self._is_needed = chosen.process_set.included() and (
            _job.size() > 1 or _environment.is_on("HOROVOD_ELASTIC")
        )
        self.adopt(take_over=True)
        self.take_loaded()
        largest = max(self._all(), key=torch.numel, default=None)
        if self._is_needed and largest is not None and summary.is_measured():
            bits = 16 if chosen.compression is FP16Compressor else 8 * largest.element_size()
            self._setup = summary.describe(chosen, not largest.is_cpu, bits)
            _torch_steps.follow(self, Reducer._counts, self._setup.job, _job.rank(), largest.device)

    def _counts(self) -> dict[str, float]:
        """Returns the totals for the step meter."""
        assert self._setup is not None
        return summary.counts_of(self._setup, self.plan.counters(), self.statistics())

    # ---- the parameters ----

    def _all(self) -> list[torch.Tensor]:
        """Returns the parameters of all the optimizer's groups."""
        optimizer: Any = self._optimizer()
        return [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def adopt(self, take_over: bool) -> None:
        """Adds a gradient hook to each of the optimizer's parameters that lacks this reducer's.

        Frozen parameters are included. Other reducers lose their hook on each parameter that it
        hooks. It does nothing outside the process set, or in a job of one rank that is not elastic.

        take_over: whether to take back parameters that another optimizer has taken from this one.
        """
        if not self._is_needed:
            return
        # The reference is weak, so that a discarded optimizer does nothing.
        hook = weakref.WeakMethod(self._on_gradient)
        for parameter in self._all():
            if parameter in self.hooks or not _tensors.can_be_trained(parameter):
                continue
            holders = [other for other in _reducers if parameter in other.hooks]
            if holders and not take_over and parameter in self.group_of:
                continue
            for other in holders:
                other._give_up(parameter)
            self.names.setdefault(parameter, f"allreduce.noname.added.{len(self.names)}")
            self.group_of[parameter] = (parameter,)
            self.hooks[parameter] = _tensors.GradientHook(
                parameter, lambda p: (call := hook()) and call(p)
            )
        _reducers.add(self)

    def _give_up(self, parameter: torch.Tensor) -> None:
        """Removes this reducer's hook from a parameter that another optimizer takes over.

        The gradients that were sent together with its own are from now on sent one by one.
        """
        self.hooks.pop(parameter).remove()
        self.group_of.update({member: (member,) for member in self.group_of[parameter]})

    def take_loaded(self) -> None:
        """Takes the residuals that the plain optimizer has loaded, if any."""
        optimizer = self._optimizer()
        if (loaded := residuals_in_groups(optimizer, self.plan.rank)) is not None:
            self.note_load(loaded)
        drop_from_groups(optimizer)

    def note_load(self, loaded: Residuals | None) -> None:
        """Lets the next step go on from these residuals, or from none."""
        if (
            self.plan.note_load(loaded)
            and not self._is_needed
            and self.options.process_set.included()
        ):
            self._is_needed = True  # A lone rank delivers them too.
            self.adopt(take_over=True)

    def _current_sources(self) -> list[Parameter]:
        """Returns those of the hooked parameters, in an order that is the same on all ranks."""
        old, self._sources = self._sources, {}
        for position, (parameter, name) in enumerate(self.names.items()):
            if parameter in self.hooks:
                source = old.get(parameter)
                if source is None or source.layout != layout_of(parameter):
                    if source is not None and self.plan.holds(source):
                        self.plan.set_aside()
                    source = Parameter(parameter, name, position, self.options)
                self._sources[parameter] = source
            elif parameter in old and self.plan.holds(old[parameter]):
                self.plan.set_aside()
        return sorted(self._sources.values(), key=lambda source: source.name)

    # ---- during the backward pass ----

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Counts a backward pass of `parameter`. It is the hook that runs when `.grad` is updated.

        After backward_passes_per_step passes it begins a step if none is in flight. Once all
        parameters that are sent together with this one have had that many, it starts their
        reduction without waiting. Raises AssertionError for a further pass after that, before the
        step is complete.
        """
        optimizer: Any = self._optimizer()
        if optimizer is None:
            return
        with self.lock:
            if self.step is not None and self.step.job is not _job.job():
                self.abandon()
            if self.step is not None and parameter in self.step.ready:
                raise AssertionError(
                    "Gradients were computed more than backward_passes_per_step times before "
                    "step(). Increase backward_passes_per_step to accumulate gradients."
                )
            self.is_combined = False
            self._passes[parameter] += 1
            if self._passes[parameter] < optimizer.backward_passes_per_step:
                return
            step = self._open(has_pass=True)
            self._streams.add_current(parameter.device)
            if self._watched_pass != _torch_private.backward_pass():
                self._watched_pass = _torch_private.backward_pass()
                _torch_private.after_backward(self._after_backward)
            group = self.group_of[parameter]
            if all(self._passes[p] >= optimizer.backward_passes_per_step for p in group):
                self._add(step, group)

    def _open(self, has_pass: bool) -> _InFlight:
        """Returns the step in flight, and begins one if there is none. It does not communicate."""
        if self.step is not None:
            return self.step
        self.adopt(take_over=False)
        self.stand_ins.remove_all()
        self.take_loaded()
        key, plan, self.failure = self._key, self.plan, None
        while any(other.step is not None and other.step.key == key for other in _reducers):
            key += "+"  # two models have the same names and shapes
        step = _InFlight(
            key, self._current_sources(), NamedCalls(self.options, plan.predivide, key)
        )
        step.missing = {one for one in self.hooks if one.requires_grad or self._passes[one]}
        for one in step.sources:
            is_dense = one.tensor in step.missing and not one.was_gathered
            one.is_expected = one.takes_exchange and is_dense
        expected = [source for source in step.sources if source.is_expected]
        if not plan.has_loaded() and all(map(plan.holds, expected)):
            step.offered = {source: index for index, source in enumerate(expected)}
        site = Site(list(step.offered), applies=True, is_certain=True)
        step.backward = Backward(site, 0, plan.loss_scale.of_new_step(has_pass))
        plan.open_step()
        self.step = step
        return step

    def _gradient_of(self, parameter: torch.Tensor) -> Gradient | None:
        """Returns the parameter's `.grad` without its guard, or None if this step has none."""
        gradient = parameter.grad
        if gradient is None or self.stand_ins.holds(parameter):
            return None
        if not parameter.requires_grad and not self._passes[parameter]:
            return None  # The gradient is from an earlier step.
        _tensors.release(gradient)
        if (copy := _tensors.writable(gradient)) is not gradient:
            parameter.grad = copy
        return Gradient(self._sources[parameter], copy, self.options.compression)

    def _add(self, step: _InFlight, group: Sequence[torch.Tensor]) -> None:
        """Starts to reduce a group's gradients, as far as it can, and guards them."""
        if len(group) > 1:  # The other hooks may have run on other streams.
            self._streams.join()
        step.ready.update((parameter, self._gradient_of(parameter)) for parameter in group)
        step.missing.difference_update(group)
        dense = [g for p in group if (g := step.ready[p]) is not None and g.kind is not Sparse]
        if step.voted is not None or not step.has_exchange:  # The first was unfrozen in flight.
            if len(dense) == len(group):
                step.calls.allreduce(dense)
        else:
            for gradient in (one for one in dense if one.source in step.offered):
                self.offer(step.backward, step.offered[gradient.source], gradient)
        if not step.missing and step.voted is None:
            step.voted = self._cast_vote(step)
        for parameter in group:
            self._guard(step, parameter)

    def _guard(self, step: _InFlight, parameter: torch.Tensor) -> None:
        """Makes any operation on the parameter's `.grad`, if any, first call complete()."""
        if parameter.grad is not None:
            step.guarded[parameter] = parameter.grad
            _tensors.guard(parameter.grad, self.complete)

    def _cast_vote(self, step: _InFlight) -> tuple[Vote, reducer.Step]:
        ready, replicas = step.ready, self.plan.replicas
        tensors = (source.tensor for source in step.sources)
        gradients = [ready[one] if one in ready else self._gradient_of(one) for one in tensors]
        whole = reducer.Step(
            step.sources, gradients, [None] * len(gradients), step.backward.scale, step.backward
        )
        check = _CHECK_AT_UPDATE * any(map(replicas.is_due, step.sources))
        # A program that updates by hand shows no update, just like a tape.
        if not self._has_stepped and self._in_doubt():
            check = _CHECK_NOW
        return self._vote(whole, False, check, f"{step.key}.vote"), whole

    def _after_backward(self) -> None:
        """Guards the gradients that are not yet sent, so that reading one first calls complete().

        It runs after a backward pass, and does nothing if no step is in flight. A trainable
        parameter without a gradient gets zeros as a placeholder, since another rank may have one.
        """
        with self.lock:
            if self.step is None:
                return
            for parameter in self.hooks:
                if parameter.requires_grad and parameter not in self.step.ready:
                    if parameter.grad is None:
                        self.stand_ins.place(parameter)
                    self._guard(self.step, parameter)

    # ---- the end of a step ----

    def complete(self) -> None:
        """Blocks until the gradients are reduced over the process set. This is a collective call.

        It returns at once if they are already reduced, or if no parameter is hooked. Otherwise it
        takes part even without a backward pass. After any error it sets the gradients to None.
        Failed communication raises HorovodInternalError, and so does each further call until a new
        step begins or begin_anew() is called.
        """
        with self.lock:
            self._streams.join()  # also if a read on another stream has completed the step
            if self.step is None:
                self.raise_failure()
                self.adopt(take_over=False)
                if self.is_combined or not self.hooks:
                    return
            step = self._open(has_pass=False)
            try:
                with _steps.waiting():
                    vote = guarded(self._finish, step)
            except BaseException as error:
                self.abandon()
                self.failure = error
                raise
            self.step, self.is_combined, self.plan.is_in_flight = None, True, False
            self._passes.clear()
            self.plan.loss_scale.end_step()
            if self.plan.watch is not None:
                self.plan.watch.note_gradients()
            self.plan.replicas.take_noted(vote.has_same_replicas)
            self._must_compare = bool(vote.wants_check) or not vote.has_same_replicas
            if vote.wants_check == _CHECK_NOW:
                self._compare(self._in_doubt(), applies=False)

    def _finish(self, step: _InFlight) -> Vote:
        """Sends what is left, waits for all ranks, and stores the results in `.grad`.

        A parameter gets none if no rank has a gradient, or if the program has set it to None.
        The CPU waits, and not a stream, because CUDA loads no kernel while a stream waits.
        """
        if not _job.is_initialized() or step.job is not _job.job():
            raise HorovodInternalError("hvd.shutdown() was called while gradients were in flight")
        for tensor in step.guarded.values():
            _tensors.release(tensor)
        dropped = {p for p, old in step.guarded.items() if p in step.ready and p.grad is not old}
        for parameter in (one for one in dropped if one.grad is not None):
            raise ValueError(
                f"the gradient of {self.names[parameter]} was replaced while it was in flight: "
                "call optimizer.synchronize() first"
            )
        vote, whole = step.voted or self._cast_vote(step)
        step.calls.find_sparse(vote.wait(), whole.sources, whole.gradients)
        results: list[Any] = self._exchange(vote, whole)
        elements = 0
        for index, source in enumerate(step.sources):
            gradient = step.calls.started.get(source, results[index])
            is_reduced = source in step.calls.started or vote.kind(index) is not type(None)
            elements += math.prod(source.shape) * (is_reduced or source.tensor.requires_grad)
            if is_reduced:
                source.was_gathered = (
                    vote.kind(index) is Sparse and not self.options.sparse_as_dense
                )
                self._averaged.add(source)
                if source.tensor not in dropped:
                    self._deliver(
                        source.tensor, gradient.result(), step.calls.sparse_dims.get(source)
                    )
        size = self.options.process_set.size()
        self._counters.update(steps=1, dense_bytes=8 * elements * (size - 1) // size)
        self._counters.update(step.calls.counters(vote.has_all_ranks))
        return vote

    def _gathers(self, vote: Vote) -> bool:
        """A rank in hvd.join() takes part only in all-reduces."""
        return super()._gathers(vote) and vote.has_all_ranks

    def _staged(self, source: Any, gradient: Any, stage: reducer.Stage) -> Gradient:
        staged = or_zeros(source, gradient, self.options.compression)
        staged.stage(self.plan.predivide, self.plan.avoids_device)
        if (held := self.plan.held.pop(source.name, None)) is not None:
            staged.sent.add_(held.to(staged.sent.device) / self.plan.predivide)
        return staged

    def _by_calls(
        self, vote: Vote, step: reducer.Step, dense: list[int], sparse: list[int]
    ) -> list[Any]:
        assert self.step is not None
        named, sources = self.step.calls, self.step.sources
        groups = {} if self.step.has_exchange else self.group_of
        named.allreduce_rest({sources[index]: step.gradients[index] for index in dense}, groups)
        for index in sparse:
            named.allgather(sources[index], step.gradients[index])
        named.wait()
        return [named.started[sources[index]] for index in dense + sparse]

    def _deliver(self, parameter: torch.Tensor, result: torch.Tensor, dims: int | None) -> None:
        """Sets `.grad`. With `dims` it must be sparse, even if it has travelled as a dense one."""
        if dims is not None and not result.is_sparse:
            result = _tensors.sparse_of(result, _tensors.nonzero_entries(result, dims))
        if self.stand_ins.holds(parameter) and not result.is_sparse:
            assert parameter.grad is not None
            result = parameter.grad.copy_(result)
        self.stand_ins.keep(parameter)
        _tensors.replace_gradient(parameter, result)

    def raise_failure(self) -> None:
        """Raises HorovodInternalError if the last reduction failed, to prevent an update."""
        if self.failure is not None:
            raise HorovodInternalError(
                f"the gradients of this step could not be reduced: {self.failure}"
            ) from self.failure

    def abandon(self) -> None:
        """Drops the step in flight, if any, sets its gradients to None, and calls begin_anew().

        If that step has submitted gradients to an exchange, the residuals are lost too.
        """
        step, self.step, self.plan.is_in_flight = self.step, None, False
        if step is not None:
            self.plan.early.forget()
            if any(part.works for part in self.plan.parts):
                self.plan.close()
            for gradient in step.guarded.values():
                _tensors.release(gradient)
            for source in step.sources:
                source.tensor.grad = None
        self.begin_anew()

    def begin_anew(self) -> None:
        """Prepares for the next step, after the gradients have been used or dropped.

        It removes placeholder gradients, and forgets the counted backward passes, the last failure,
        and that the gradients are reduced.
        """
        self.stand_ins.remove_all()
        self._passes.clear()
        self.is_combined, self.failure = False, None

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals: steps, sent_bytes, dense_bytes and host_copy_bytes."""
        names = "steps", "sent_bytes", "dense_bytes", "host_copy_bytes"
        counters = {name: self._counters[name] for name in names}
        counters["sent_bytes"] += self.plan.counters()["sent_bytes"]
        return counters

    # ---- replicas ----

    def compare_replicas(self) -> None:
        """Raises RuntimeError on all ranks if the last vote had a doubt, and replicas differ."""
        must_compare, self._must_compare = self._must_compare, False
        if must_compare:
            self._compare(set(filter(self.plan.replicas.is_due, self._sources.values())), True)

    def _in_doubt(self) -> set[Parameter]:
        """Returns what has been averaged, but was neither broadcast nor ever seen to be equal."""
        averaged = (one for one in self._averaged if one.tensor not in self._broadcast)
        return {one for one in averaged if self.plan.replicas.is_open(one, applies=False)}

    def _compare(self, chosen: set[Parameter], applies: bool) -> None:
        sources = sorted(self._sources.values(), key=lambda source: source.name)
        digests = [_digest_of(one) if one in chosen else 0 for one in sources]
        kinds = [np.ndarray if one in chosen else type(None) for one in sources]
        self.plan.replicas.check(sources, digests, kinds, applies, f"{self._key}.replicas")

    def note_update(self) -> None:
        """Notes that the optimizer has applied the reduced gradients, and calls begin_anew()."""
        self.plan.replicas.note_update(self._averaged, _digest_of)
        self._averaged, self._has_stepped = set(), True
        self.begin_anew()

    def note_broadcast(self, addresses: set[int]) -> None:
        """Notes that all ranks have got the same tensors at these addresses."""
        self._broadcast.update(one for one in self.hooks if one.data_ptr() in addresses)


def _digest_of(source: Any) -> int:
    return _tensors.digest_of_replica(source.tensor)


@contextlib.contextmanager
def broadcasting(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """Keeps a broadcast, which changes only some ranks' weights, from counting as an update."""
    reducers = list(_reducers)
    with contextlib.ExitStack() as stack:
        for watch in filter(None, (one.plan.watch for one in reducers)):
            stack.enter_context(watch.ignoring_weights())
        yield
    addresses = {tensor.data_ptr() for tensor in tensors}
    for one in reducers:
        one.note_broadcast(addresses)
