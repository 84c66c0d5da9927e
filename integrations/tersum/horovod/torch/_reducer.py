"""Reduces the gradients of one DistributedOptimizer's parameters in every step."""

from __future__ import annotations

import collections
import threading
import warnings
import weakref
import zlib
from typing import Any

import torch

import tersum
from tersum import _torch_private
from tersum._tensors import StandIns, can_be_trained, on_gradient, release, writable

from ... import _devices
from .. import _environment, _job
from ..common.exceptions import HorovodInternalError
from . import _calls
from ._exchanges import NOTHING, RESIDUALS, Exchanges, Residuals
from ._step import Group, Step
from .compression import FP16Compressor, NoneCompressor, Spec
from .mpi_ops import Average, Sum

_reducers: weakref.WeakSet[Reducer] = weakref.WeakSet()


class Reducer:
    """Receives each gradient from a hook in the backward pass, and owns the step in flight.

    names: the names of the optimizer's parameters, and perhaps of others, in the order of the
        forward pass.
    """

    def __init__(
        self,
        optimizer: Any,
        names: dict[torch.Tensor, str],
        compression: Any,
        op: int,
        predivide: float,
        sparse_as_dense: bool,
        process_set: Any,
    ) -> None:
        if isinstance(compression, Spec) and op not in (Average, Sum):
            raise ValueError("Compression.spec() goes with op=hvd.Average or op=hvd.Sum")
        self.names, self.compression, self.op = names, compression, op
        self.predivide, self.sparse_as_dense = predivide, sparse_as_dense
        self.process_set = process_set
        self.order = {parameter: i for i, parameter in enumerate(names)}
        self.lock = threading.RLock()  # the backward pass has one thread for each GPU
        self.hooks: dict[torch.Tensor, Any] = {}
        self.group_of: dict[torch.Tensor, Group] = {}
        self.exchanges = Exchanges(compression, op, process_set)
        # The layout of the parameters that the exchanges were built for.
        self.layout: list[Any] | None = None
        self.gathered: set[torch.Tensor] = set()  # parameters whose last gradients were sparse
        self.stand_ins = StandIns()
        self.step: Step | None = None
        self.is_combined = False
        self.failure: BaseException | None = None  # the error of the last step
        self._optimizer = weakref.ref(optimizer)
        self._passes: collections.Counter[torch.Tensor] = collections.Counter()
        self._watched_pass = -1
        self._counters: collections.Counter[str] = collections.Counter()
        self._has_gpu_code = True
        self._rank: int = _job.rank()
        shapes = [(names[p], tuple(p.shape)) for p in self._all()]
        self._key = f"optimizer.{zlib.crc32(repr(shapes).encode()):08x}"
        self._is_needed = process_set.included() and (
            _job.size() > 1 or _environment.is_on("HOROVOD_ELASTIC")
        )
        self.adopt(take_over=True)

    # ---- the parameters ----

    def _all(self) -> list[torch.Tensor]:
        """Returns the parameters of all the optimizer's groups."""
        optimizer: Any = self._optimizer()
        return [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def adopt(self, take_over: bool) -> None:
        """Hooks the optimizer's parameters that have no hook of this reducer yet.

        take_over: whether to take back parameters that another optimizer has taken from this one.
        """
        if not self._is_needed:
            return
        # The reference is weak, so that a discarded optimizer does nothing.
        hook = weakref.WeakMethod(self._on_gradient)
        for parameter in self._all():
            if parameter in self.hooks or not can_be_trained(parameter):
                continue
            holders = [other for other in _reducers if parameter in other.hooks]
            if holders and not take_over and parameter in self.group_of:
                continue
            for other in holders:
                other._give_up(parameter)
            self.names.setdefault(parameter, f"allreduce.noname.added.{len(self.names)}")
            self.order.setdefault(parameter, len(self.order))
            self.group_of[parameter] = (parameter,)
            self.hooks[parameter] = on_gradient(parameter, lambda p: (call := hook()) and call(p))
        _reducers.add(self)

    def _give_up(self, parameter: torch.Tensor) -> None:
        """Unhooks a parameter that another optimizer takes over, and dissolves its group."""
        self.hooks.pop(parameter).remove()
        self.group_of.update({member: (member,) for member in self.group_of[parameter]})

    def call_name(self, parameter: torch.Tensor) -> str:
        """Returns the name under which the parameter's collectives run in this step.

        Generated names get the step's key, because two optimizers generate the same ones.
        """
        name = self.names[parameter]
        assert self.step is not None
        return f"{name}.{self.step.key}" if name.startswith("allreduce.noname.") else name

    def takes_exchange(self, parameter: torch.Tensor) -> bool:
        """Returns whether the parameter's dense gradients use an exchange, not named calls."""
        _devices.check_device(parameter)
        if parameter.numel() == 0:
            return False
        if isinstance(self.compression, Spec):
            return True
        is_plain = self.compression in (NoneCompressor, FP16Compressor)
        return (
            is_plain and not parameter.is_cpu and self.op in (Average, Sum) and self._has_gpu_code
        )

    def gradient_of(self, parameter: torch.Tensor) -> torch.Tensor | None:
        """Returns this rank's gradient of this step, unguarded and writable, or None."""
        gradient = parameter.grad
        if gradient is None or self.stand_ins.holds(parameter):
            return None
        if not parameter.requires_grad and not self._passes[parameter]:
            return None  # the gradient is from an earlier step
        release(gradient)
        if (copy := writable(gradient)) is not gradient:
            parameter.grad = copy
        return copy

    def build(self, parameters: list[torch.Tensor], key: str) -> None:
        """Rebuilds the exchanges for `parameters`. This is a collective call."""
        names = {p: self.names[p] for p in sorted(parameters, key=self.order.__getitem__)}
        try:
            self.exchanges.build(names, self._optimizer(), key)
        except tersum.Error as error:
            if error.code != "Unsupported" or isinstance(self.compression, Spec):
                raise
            warnings.warn(f"gradients on GPUs go through host memory: {error}", stacklevel=2)
            self._has_gpu_code = False
            self.exchanges.close()

    # ---- a step ----

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Counts a parameter's backward pass, and sends its group after the step's last one."""
        optimizer: Any = self._optimizer()
        if optimizer is None:
            return
        with self.lock:
            if self.step is not None and self.step.job is not _job.job():
                self.abandon()
            if self.step is not None and parameter in self.step.ready:
                raise AssertionError(
                    "Gradients were computed more than backward_passes_per_step times before "
                    "step(). Increase backward_passes_per_step to add up gradients of several "
                    "passes."
                )
            self.is_combined = False
            self._passes[parameter] += 1
            if self._passes[parameter] < optimizer.backward_passes_per_step:
                return
            step = self._open()
            if self._watched_pass != _torch_private.backward_pass():
                self._watched_pass = _torch_private.backward_pass()
                _torch_private.after_backward(self._after_backward)
            group = self.group_of[parameter]
            if all(self._passes[p] >= optimizer.backward_passes_per_step for p in group):
                step.add(group)

    def _open(self) -> Step:
        """Returns the step in flight, and begins one if there is none."""
        if self.step is None:
            self.adopt(take_over=False)
            self.stand_ins.remove_all()
            self.take_loaded()
            key = self._key
            while any(other.step is not None and other.step.key == key for other in _reducers):
                key += "+"  # two models have the same names and shapes
            self.failure = None
            self.step = Step(self, key)
        return self.step

    def _after_backward(self) -> None:
        """Guards the gradients that have not been sent, too, since another rank may have one."""
        with self.lock:
            if self.step is None:
                return
            self.step.advance()
            for parameter in self.hooks:
                if parameter.requires_grad and parameter not in self.step.ready:
                    if parameter.grad is None:
                        self.stand_ins.place(parameter)
                    self.step.guard(parameter)

    def complete(self) -> None:
        """Blocks until the gradients are reduced over all ranks.

        Raises HorovodInternalError if the communication fails, and then drops the gradients.
        """
        with self.lock:
            if self.step is None:
                self.raise_failure()
                self.adopt(take_over=False)
                if self.is_combined or not self.hooks:
                    return
            step = self._open()
            try:
                if self.failure is not None:
                    raise self.failure
                _calls.guarded(step.complete)
            except BaseException as error:
                self.abandon()
                self.failure = error
                if isinstance(error, tersum.Error):
                    raise HorovodInternalError(str(error)) from error
                raise
            self.step, self.is_combined = None, True
            self._passes.clear()

    def raise_failure(self) -> None:
        """Raises HorovodInternalError if the last reduction failed, to prevent an update."""
        if self.failure is not None:
            raise HorovodInternalError(
                f"the gradients of this step could not be combined: {self.failure}"
            ) from self.failure

    def abandon(self) -> None:
        """Abandons the step that is in flight, and drops its gradients."""
        if self.step is not None:
            self.step.abandon()
            self.step = None
        self.begin_anew()

    def begin_anew(self) -> None:
        """Resets the state of the step, after its gradients have been used or dropped."""
        self.stand_ins.remove_all()
        self._passes.clear()
        self.is_combined, self.failure = False, None

    # ---- state and counters ----

    @property
    def rank(self) -> int:
        """This process's rank in the job. After shutdown() it is the last known one."""
        if _job.is_initialized():
            self._rank = _job.rank()
        return self._rank

    def take_loaded(self) -> None:
        """Moves this rank's loaded residuals from the first parameter group to the exchanges."""
        optimizer: Any = self._optimizer()
        saved = optimizer.param_groups[0].pop(RESIDUALS, None)
        if saved is None or not isinstance(self.compression, Spec):
            return
        own = saved.get(f"rank{self.rank}")
        if own is None and any(Residuals(*other).exchanges for other in saved.values()):
            warnings.warn(
                f"the optimizer's state has no residuals of rank {self.rank}, so what "
                "compression had held back there is lost. To keep it, save and load on each rank.",
                stacklevel=2,
            )
        self.exchanges.loaded = NOTHING if own is None else Residuals(*own)

    def count(self, tensor: torch.Tensor, times: float) -> None:
        """Counts the bytes of a named call that sends `times` times the size of `tensor`."""
        size = tensor.numel() * tensor.element_size()
        self._counters["sent_bytes"] += round(times * size)
        self._counters["host_copy_bytes"] += 0 if tensor.is_cpu else size

    def count_step(self, parameters: list[torch.Tensor], ranks: int) -> None:
        """Counts a step, and the bytes of a dense fp32 all-reduce of these parameters."""
        elements = sum(p.numel() * (2 if p.is_complex() else 1) for p in parameters)
        self._counters.update(steps=1, dense_bytes=8 * elements * (ranks - 1) // ranks)

    def statistics(self) -> dict[str, int]:
        """Returns the counters steps, sent_bytes, dense_bytes and host_copy_bytes."""
        names = ("steps", "sent_bytes", "dense_bytes", "host_copy_bytes")
        counters = {name: self._counters[name] for name in names}
        counters["sent_bytes"] += self.exchanges.statistics()["sent_bytes"]
        return counters
