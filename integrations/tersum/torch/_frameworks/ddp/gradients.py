"""Implements the DDP communication hook, through which all of a DDP model's gradients pass.

The hook starts the exchange of a bucket in place, and returns a future that is complete already. A
callback at the end of the backward pass waits, just before DDP reads the buckets. So no Python runs
on Tersum's threads, no GPU stream waits, and errors reach the caller of backward() as they are.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from .... import _momentum, _torch_private
from ...._output import warn
from ... import _groups, _replicas
from ..._budget import budget_of
from ..._counters import Counters, Hosts, all_reduce_bytes
from ..._errors import translated
from ..._gradients.exchange import Exchange
from ..._gradients.forward import Hook
from ..._gradients.source import NormMeter, Request, Source
from ..._wrappers import left_off, unwrap_optimizer
from . import private
from .accumulation import AccumulationWatch
from .average import DdpAverager, Part
from .in_flight import Overlap
from .model import Ddp, reduced_parameters, trained_parameters
from .parallel import keeping_replicas_equal, outside_of
from .tap import Early, GradientOrder, refuse_unsupported, release_with, tap_of

# This key is saved once accumulation was seen. Its value is 1 if momentum was given up already.
_ACCUMULATES = "accumulates"


def _split(buffer: Tensor, parameters: Sequence[Tensor]) -> list[Part]:
    """Splits DDP's flat bucket into one flat real view for each of its parameters.

    bucket.gradients() is not used, because it mishandles complex dtypes and strides.
    """
    real = torch.view_as_real(buffer).flatten() if buffer.is_complex() else buffer
    sizes = [parameter.numel() * (2 if parameter.is_complex() else 1) for parameter in parameters]
    return [Part(*pair) for pair in zip(parameters, real.split_with_sizes(sizes))]


class _Step:
    """Holds the state that the hook keeps between the buckets of one backward pass."""

    def __init__(self) -> None:
        self.is_active = _torch_private.is_in_backward()  # False once this rank is out of inputs
        self.ends_in_hook = not self.is_active
        self.is_overlapped = False
        self.factor = 1.0
        self.buckets_left: int | None = None  # used if DDP does not mark the last bucket
        self.max_norm: float | None = None  # the max_norm of each parameter's local gradient
        self.held: list[Part] = []  # these wait for the plan, or to learn if any rank used them
        self.early: set[Tensor] = set()  # submitted before their buckets were full
        self.rebuilt: list[Part] | None = None  # all parts, once DDP's buckets are final
        self.bypasses: list[dist.Work] = []


class DdpSource(Source):
    """Compresses and averages a DDP model's gradients. It does not keep the model alive."""

    overlap: Overlap | None = None

    def __init__(self, model: DistributedDataParallel, request: Request) -> None:
        """Hooks the model, and declares its gradients to a new exchange. Collective.

        Raises ValueError for DDP options that are not supported.
        """
        choice, optimizers = request.choice, list(map(unwrap_optimizer, request.optimizers))
        refuse_unsupported(model)
        self.group = model.process_group
        self._model: Any = weakref.proxy(model)
        self._backend = _groups.backend_of(self.group)
        self._optimizers, self._check_every = optimizers, request.check_every
        self._scaler, self._clip, self._follows = request.scaler, request.clip, request.follow
        self._names = Ddp(model).parameter_names()
        hosts, outside = Hosts(), outside_of(model)
        outside.refuse_hidden_replicas(choice)
        choice = keeping_replicas_equal(model, outside, hosts, choice)
        self.outside_backends = outside.backends()  # these reach the tensor-parallel ranks
        self._reduced = reduced_parameters(model)
        backend, budget = outside.backend_of(self.group), budget_of(model, model.device)
        self._average = DdpAverager(
            Exchange(backend, choice, model.device, budget=budget),
            self._names,
            {p: p.dtype.to_real() for p, is_sparse in self._reduced.items() if not is_sparse},
            optimizers,
        )
        self._tap: Any = weakref.proxy(tap := tap_of(model))
        self._order: GradientOrder | None = tap.watch_order()  # None once there is a plan
        self._usage = tap.watch_usage() if self._average.exchange.is_stateful else None
        if self._usage is None:
            tap.end_usage()
        self._frozen = [p for p in self._names if p not in trained_parameters(model)]
        self._early: Early | None = None
        self._watch: AccumulationWatch | None = None
        self._step: _Step | None = None
        self._steps, self._was_static, self.counters = 0, False, Counters()
        self._spread = hosts.ask(self.group)
        self.on_arrival: Callable[[list[Tensor]], None] = lambda _: None  # as for Overlap
        tap.register()  # This comes last, so that an error above leaves the model as it was.
        tap.on_bucket = self._on_bucket
        release_with(model, self)
        self._hooks = [
            model.register_forward_pre_hook(Hook(torch.compiler.disable(self._before_forward))),
            model.register_forward_hook(Hook(torch.compiler.disable(self._after_forward))),
        ]

    def overlapped(self) -> Overlap:
        """Returns the model's one Overlap. After this, backward() need not wait for averages."""
        if self.overlap is None:
            self.overlap = Overlap(self._model, self._reduced, self.on_arrival)
        return self.overlap

    def _before_forward(self, model: DistributedDataParallel, _: Any) -> None:
        """With autograd on, notes that a pass begins, and raises if DDP still awaits gradients."""
        if not torch.is_grad_enabled():
            return
        if self._order is not None:
            self._order.arrived.clear()
        self._raise_if_unused(model)

    def _raise_if_unused(self, model: DistributedDataParallel) -> None:
        """Raises RuntimeError, with names, if DDP still awaits gradients of the last backward."""
        unused = private.unreduced_parameters(model)
        if unused and max(unused) < len(self._reduced):
            names = [self._names[parameter] for parameter in self._reduced]
            raise RuntimeError(
                "the last backward pass did not finish its reduction. It gave no gradient to: "
                f"{', '.join(names[index] for index in unused)}. If some parameters are unused in "
                "some steps, use DistributedDataParallel(..., find_unused_parameters=True)"
            )

    def _after_forward(self, model: DistributedDataParallel, *_: Any) -> None:
        """Decides whether the next backward pass submits gradients before their bucket is full."""
        if self._early is None or self._step is not None or not torch.is_grad_enabled():
            return
        self._early.stop()
        if model.require_backward_grad_sync and private.may_copy_early(model):
            self._early.start()

    def _on_early(self, parts: list[Part]) -> None:
        """Clips and submits gradients whose bucket is not yet full. It may begin the step."""
        step = self._step or self._begin()
        step.early.update(part.parameter for part in parts)
        self._take(step, parts)

    @torch.no_grad()
    def _take(self, step: _Step, parts: list[Part]) -> None:
        """Counts the bytes of local gradients, clips them in place, and starts to average them.

        In the first step, or if this rank has not used them, they wait in `step.held` for _end().
        """
        size = sum(part.values.nbytes for part in parts)
        self.counters.count_replaced(self._spread, all_reduce_bytes(size, self._backend.size()))
        ready: list[Part] = []
        for part in parts:
            self._clip_and_scale(step, part.values)
            is_used = self._usage is None or part.parameter in self._usage.used
            (ready if is_used and self._order is None else step.held).append(part)
        self._submit(step, ready)

    def _on_bucket(self, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        """Starts to average a bucket in place, and returns a future that is complete already.

        The bucket holds its average only after _end(), which the last bucket calls or schedules.
        """
        step = self._step or self._begin()
        buffer, parameters = bucket.buffer(), bucket.parameters()
        known = self._average.index if self._order is None else self._names
        if buffer.is_sparse or not all(parameter in known for parameter in parameters):
            self._bypass(step, buffer)
        else:
            parts = _split(buffer, parameters)
            if self._early is not None:
                self._early.leave(parts[0])
            if step.rebuilt is not None:
                step.rebuilt += parts
            self._take(step, [part for part in parts if part.parameter not in step.early])
        if step.buckets_left is not None:
            step.buckets_left -= 1
        if step.buckets_left == 0 or (bucket.is_last() and step.ends_in_hook):
            self._end()
        elif bucket.is_last() and not self._model.skip_all_reduce_unused_params:
            _torch_private.after_backward(self._end)
        future = torch.futures.Future[Tensor](devices=[] if buffer.is_cpu else [buffer.device])
        future.set_result(buffer)
        return future

    def _begin(self) -> _Step:
        """Starts a backward pass: awaits earlier averages and adjusts residuals. Collective."""
        self._average.exchange.members.require_same()
        model, step = self._model, _Step()
        if self.overlap is not None:
            step.is_overlapped = self.overlap.begin(self._order is None)
        # The first step of a static graph reads the buckets right after their hooks, and gives
        # all of them the index 0.
        if model.static_graph and not self._was_static:
            if step.is_active and not private.has_rebuilt_buckets(model):
                step.buckets_left = self._tap.first_buckets
            step.ends_in_hook = self._was_static = True
        # Ranks that are out of inputs run our collectives before DDP's own, so all ranks must.
        if private.is_under_join(model) and not model.skip_all_reduce_unused_params:
            step.ends_in_hook = True
        if model.skip_all_reduce_unused_params and not step.ends_in_hook:
            _torch_private.after_backward(self._end)  # the last bucket may never come
        self._average.wait()
        if self._order is None:  # The first step calls it in _end(), where it may block.
            self.before_pass()
        if self._clip is not None:
            scale = 1 if self._scaler is None else self._scaler.get_scale()
            step.max_norm = self._clip / self._backend.size() ** 0.5 * scale
        if self._early is None and private.has_rebuilt_buckets(model):
            step.rebuilt = [] if private.may_copy_early(model) else None
        if self._has_seen_accumulation():
            self._give_up_momentum()
        if self._steps == 3 and self._backend.rank() == 0:
            self._warn_if_too_coarse()
        if private.divides_by_active_ranks(model):
            active = torch.tensor([int(step.is_active)], device="cpu")
            _groups.all_reduce(self._backend, active)
            step.factor = self._backend.size() / int(active)
        self._step = step
        return step

    def _watch_accumulation(self) -> None:
        """Restarts the detection of gradient accumulation without no_sync().

        It is off until the first step ends, and while no compressor applies SGD's momentum.
        """
        self._has_seen_accumulation()  # waits for the all-reduce of an earlier watch
        parameters = self._average.with_momentum() if self._order is None else []
        self._watch = AccumulationWatch(self._backend, parameters) if parameters else None

    def _has_seen_accumulation(self) -> bool:
        """Returns whether any rank accumulated without no_sync() in the last step. It may wait."""
        return self._watch is not None and self._watch.has_seen()

    def _give_up_momentum(self) -> None:
        """Gives SGD's momentum back to the optimizer, and warns. Collective."""
        self._watch = None
        self._average.give_up_momentum()
        warn(
            "tersum: gradients are accumulated without model.no_sync(), which breaks momentum in "
            "the compressor. From now on the optimizer applies momentum, unless the spec sets one. "
            "Use no_sync() for all backward passes of a step but the last one.",
            stacklevel=1,
        )

    def _clip_and_scale(self, step: _Step, values: Tensor) -> None:
        """Clips a local gradient in place to `step.max_norm`, and multiplies it by `step.factor`.

        That factor makes up for ranks that are out of inputs under join(). Clipping precedes error
        feedback, so that residuals are not cut off when they arrive.
        """
        if step.max_norm is not None:
            wide = torch.promote_types(values.dtype, torch.float32)
            values.mul_((step.max_norm / torch.linalg.vector_norm(values, dtype=wide)).clamp(max=1))
        if step.factor != 1:
            values.mul_(step.factor)

    def _warn_if_too_coarse(self) -> None:
        """Warns if an Adam-like optimizer gets gradients that are compressed more than 15 times."""
        counters = self.statistics()
        if self._spread.ring > 0:
            dense = counters["dense_bytes"] * self._spread.once
            counters = {"sent_bytes": counters["link_sent_bytes"], "dense_bytes": round(dense)}
        for optimizer in self._optimizers:
            _momentum.warn_if_too_coarse(optimizer, counters)

    @torch.no_grad()
    def _bypass(self, step: _Step, buffer: Tensor) -> None:
        """Averages a sparse or undeclared bucket in place, with clipping but without compression.

        It is collective. A dense all-reduce is only started, and is added to `step.bypasses`.
        """
        ranks, spread = self._backend.size(), self._spread.by_tersum()
        if buffer.is_sparse:
            rows = buffer.coalesce()
            size = (rows.indices().nbytes + rows.values().nbytes) * (ranks - 1)
            self.counters.count_dense(spread, size)
            self._clip_and_scale(step, rows.values())
            if rows is not buffer:
                buffer.copy_(rows)
            _groups.sum_sparse(self._backend, buffer.div_(ranks))
        else:
            self.counters.count_dense(spread, all_reduce_bytes(buffer.nbytes, ranks))
            self._clip_and_scale(step, buffer)
            step.bypasses.append(_groups.start(self._backend, "all_reduce", buffer.div_(ranks)))

    def _submit(self, step: _Step, parts: list[Part]) -> None:
        """Starts to average `parts` in place. With overlap(), each gets a handle of its own."""
        if self.overlap is not None and step.is_overlapped:
            for part in parts:
                self.overlap.started(part, self._average.submit([part]))
        elif parts:
            self._average.submit(parts)

    def _plan(self, order: GradientOrder, parts: list[Part]) -> None:
        """Declares the first step's gradients `parts` to the exchange for good. Collective.

        It stops the recorder `order`, and gives all ranks the forward order of rank 0.
        """
        self._tap.end_order()
        dtypes = {part.parameter: part.values.dtype for part in parts}
        if self._model.skip_all_reduce_unused_params:
            dtypes = {**{p: p.dtype.to_real() for p in self._average.index}, **dtypes}
        forward = [p for p in order.forward_order(self._model.module) if p in dtypes]
        own = {parameter: place for place, parameter in enumerate(forward)}
        places = torch.tensor([own.get(parameter, 0) for parameter in self._names], device="cpu")
        _groups.broadcast(self._backend, places)
        if self._follows:
            self._average.follow_cycle(self._optimizers)
        self._average.plan(dtypes, dict(zip(self._names, places.tolist())))
        self._frozen = [parameter for parameter in self._frozen if parameter not in dtypes]
        self._watch_accumulation()

    def _used_by_any(self, parts: list[Part]) -> list[Part]:
        """Returns the parts whose parameters any rank used, and resets that record. Collective.

        If usage is not tracked, it returns all `parts` without communication.
        """
        if self._usage is None:
            return parts
        flags = torch.tensor([p in self._usage.used for p in self._names], device="cpu")
        self._usage.used.clear()
        _groups.all_reduce(self._backend, flags, "max")
        used = {parameter for parameter, flag in zip(self._names, flags.tolist()) if flag}
        return [part for part in parts if part.parameter in used]

    def _end(self) -> None:
        """Ends a backward pass: submits the gradients held back, and waits for all. Collective.

        With overlap() they stay in flight. The first call also fixes the exchange's gradient list.
        Raises RuntimeError if `check_every` finds that the ranks' parameters differ.
        """
        step, self._step = self._step, None
        assert step is not None
        if self._order is not None:
            self.before_pass()
            order, self._order = self._order, None
            self._plan(order, step.held)
        self._submit(step, self._used_by_any(step.held))
        self._average.end_submits()
        if self._early is not None:
            self._early.stop()
        elif step.rebuilt:
            self._early = Early(step.rebuilt, self._on_early)
        self._steps += 1
        delayed = sum(parameter.nbytes for parameter in private.delayed_parameters(self._model))
        self.counters.count_dense(self._spread, all_reduce_bytes(delayed, self._backend.size()))
        for work in step.bypasses:
            work.wait()
        if self.overlap is not None and step.is_overlapped:
            _torch_private.after_backward(self.overlap.hide)  # after DDP's own callback
        else:
            self._average.wait()
        if self._watch is not None:
            self._watch.end_step()
        self._check(step)

    def _check(self, step: _Step) -> None:
        """Warns once of parameters that were unfrozen after DDP was created.

        Every `check_every` steps it is collective, and raises RuntimeError if replicas differ.
        """
        if any(parameter.requires_grad for parameter in self._frozen):
            name = next(self._names[p] for p in self._frozen if p.requires_grad)
            self._frozen = []
            warn(
                f"tersum: {name} was frozen when DistributedDataParallel was created, so DDP does "
                "not average its gradient. Wrap the model again, and set the new one up like the "
                "old one.",
                stacklevel=1,
            )
        if self._check_every is not None and self._steps % self._check_every == 0:
            named = {
                name: parameter
                for name, parameter in self._model.module.named_parameters()
                if parameter in self._reduced or name not in self._model.parameters_to_ignore
            }
            with translated():
                _replicas.require_equal(self._backend.communicator, named, step.is_active)

    def statistics(self) -> dict[str, int]:
        """Returns Reducer.statistics(). Between backward passes it first waits for all averages."""
        if self._step is None:
            self._average.wait()
        return self.counters.read(self._steps, self.exchanges())

    def exchanges(self) -> list[Exchange]:
        """Returns a list with the model's only exchange."""
        return [self._average.exchange]

    @property
    def steps(self) -> int:
        """The number of backward passes whose gradients have all been submitted."""
        return self._steps

    def wait(self) -> None:
        self._average.wait()

    def measure(self, norms: NormMeter | None) -> None:
        self._average.norms = norms

    def scale_residuals(self, factor: float) -> None:
        """Waits for all averages, and multiplies residuals and momentum buffers by `factor`."""
        self.wait()
        self._average.exchange.scale_residuals(factor)

    def set_loss_scale(self, before: float, now: float) -> None:
        """Reports a loss scale. If it is a new one, the exchange waits for all averages."""
        self._average.exchange.set_loss_scale(before, now)

    def reset(self) -> None:
        """Drops residuals and momentum buffers. Compressors retake SGD's momentum. Collective."""
        self._average.wait()
        self._average.reset(gives_up_momentum=False)
        self._watch_accumulation()

    def close(self) -> None:
        """Applies the optimizer steps that overlap() deferred, and restores DDP's all-reduce."""
        if self.overlap is not None:
            self.overlap.close()
        for hook in self._hooks:
            hook.remove()
        self._early = self._usage = self._watch = None
        with contextlib.suppress(ReferenceError):
            self._tap.on_bucket = None
            self._tap.stop_watching()

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Returns this rank's state and the velocities, by name.

        The state has uint8 tensors, with the residuals under "". Velocities are momentum buffers.
        """
        saved, velocities = self._average.save()
        parts, has_given_up = {"": saved}, self._average.has_given_up_momentum
        is_held = self._average.exchange.kept.holds_step
        if has_given_up or (not is_held and self._has_seen_accumulation()):
            parts[_ACCUMULATES] = torch.tensor([has_given_up], dtype=torch.uint8, device="cpu")
        return parts, velocities

    def load(self, states: list[dict[str, Tensor]], velocities: dict[str, Tensor]) -> None:
        """Restores the two results of save(). Collective.

        `states` lists the first result of this rank alone, or of every rank. Raises ValueError if
        it is not a DDP model's. Warns if the saved run had to give momentum back to the optimizer.
        """
        if not all("" in state for state in states):
            raise ValueError(
                "this state was not saved for a DistributedDataParallel with compress()"
            )
        average, mark = self._average, states[0].get(_ACCUMULATES)
        has_given_up = mark is not None and bool(mark)
        average.wait()
        took_momentum = bool(average.with_momentum())
        if has_given_up != average.has_given_up_momentum:
            average.reset(gives_up_momentum=has_given_up)
        average.load([state[""] for state in states], velocities)
        if mark is not None and not has_given_up:  # the saved run was about to give it up
            average.give_up_momentum()
        self._watch_accumulation()
        if mark is not None and took_momentum:
            warn(
                "tersum: this checkpoint comes from a run that accumulated gradients without "
                "model.no_sync(), so the optimizer applies momentum, not the compressor. If the "
                "loop uses no_sync() now, resume once without Tersum's state: see "
                "docs/guide/checkpoints.md.",
                stacklevel=1,
            )


def make_source(model: DistributedDataParallel, request: Request) -> DdpSource:
    """Implements compress() for DDP. Collective."""
    source = DdpSource(model, request)
    if model in left_off:
        left_off.discard(model)
        model.require_backward_grad_sync = model.require_forward_param_sync = True
    return source
