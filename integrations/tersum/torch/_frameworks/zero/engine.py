"""Implements what all ZeRO stages share: the exchange, averaging, loss scaling and clipping."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .... import _devices
from ... import _groups
from ..._budget import budget_of
from ..._counters import Hosts
from ..._gradients.local import signs
from ..._gradients.local.sums import HostSums, Limits
from ..._gradients.partitions import Partitions
from ..._gradients.pieces import Piece, PieceSums, choice_for
from ..._gradients.rules import Choice
from ..._gradients.source import NormMeter
from . import weights
from .private import averages, bytes_in_flight, has_partitions, is_stage3, loss_scale

_HOW_TO_SIGN = (
    "Set gradient_accumulation_steps in DeepSpeed's configuration, and call engine.step() after "
    "each micro-batch. Or call engine.set_gradient_accumulation_boundary() before each."
)


@contextlib.contextmanager
def replaced(target: Any, **attributes: Any) -> Iterator[None]:
    """Overrides attributes of `target` for the duration of a `with` block."""
    before = {name: getattr(target, name) for name in attributes}
    vars(target).update(attributes)
    try:
        yield
    finally:
        vars(target).update(before)


class Division(NamedTuple):
    """The factors by which DeepSpeed turns a sum of gradients into their average.

    They are applied in DeepSpeed's order, so that 16-bit floats round and overflow as they do
    there.
    """

    early: float = 1  # divides before the cast to the communication dtype
    late: float = 1  # divides after it
    later: float = 1  # divides once more
    before: float = 1  # multiplies after the cast
    after: float = 1  # multiplies the sum

    @classmethod
    def of(cls, engine: Any) -> Division:
        """Returns the factors that this DeepSpeed engine applies around its sum of gradients."""
        ranks, optimizer = engine.seq_dp_world_size, engine.optimizer
        if is_stage3(engine):
            factor = engine.gradient_predivide_factor() if engine.postscale_gradients() else 1
            return cls(late=factor, later=ranks, after=factor)
        if not averages(engine):
            return cls()
        if has_partitions(engine) and not optimizer.contiguous_gradients:
            return cls(late=ranks)
        if has_partitions(engine) and optimizer.reduce_scatter:
            return cls(early=ranks)
        if engine.postscale_gradients():
            factor = engine.gradient_predivide_factor()
            return cls(before=1 / factor, after=factor / ranks)
        return cls(late=ranks) if has_partitions(engine) else cls(before=1 / ranks)

    def begin(self, gradient: Tensor, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Applies the factors that come before the sum, and returns the flat vector to be summed.

        The vector has this `dtype` and `device`. It shares the memory of `gradient` if no
        conversion is needed, and `gradient` may be changed in either case.
        """
        if self.early != 1:
            gradient.div_(self.early)
        values = gradient.to(device, dtype).contiguous().view(-1)
        for divisor in self.late, self.later:
            if divisor != 1:
                values.div_(divisor)
        return values if self.before == 1 else values.mul_(self.before)

    def end(self, values: Tensor, gradient: Tensor) -> None:
        """Multiplies the sum `values` in place by `after`, and stores the average in `gradient`."""
        if self.after != 1:
            values.mul_(self.after)
        if values.data_ptr() != gradient.data_ptr():
            gradient.copy_(values.view(gradient.shape))


class EngineListener:
    """Hears of an engine's gradients and updates. Error feedback replaces it by a subclass.

    The engine holds it, since its Source must not keep the model alive.
    """

    def __init__(self, names: dict[Tensor, str]) -> None:
        """Takes the name under which each parameter's gradient is exchanged."""
        self.names = names

    def before_submit(self) -> NormMeter | None:
        """Runs before gradients are submitted, and returns what collects their norms."""
        return None

    def after_all_reduce(self) -> None:
        """Runs when the gradients of an engine without partitions hold their averages."""

    def run_update(self, update: Callable[[], None]) -> None:
        """Calls update(), which makes DeepSpeed's optimizer step."""
        update()


class Engine:
    """The base class of the objects that compress a DeepSpeed engine's gradients.

    It also wraps the optimizer's step. The DeepSpeed engine keeps this object alive.
    """

    # Whether consecutive gradients mostly have one owner. The other hosts then add them up for it,
    # or its link would be the only busy one. With two hosts, the payloads wait in host memory.
    _comes_by_owner = False
    _local: HostSums | None = None  # keeps the micro-batches before a step's last inside each host
    _is_completing = False  # kept sums are being exchanged, whatever DeepSpeed's boundary says

    def __init__(self, engine: Any, choice: Choice, weight_spec: str) -> None:
        """Creates the gradient exchange, and wraps the engine's optimizer step. Collective.

        The attribute `partitions` then holds the compression state, and its close() undoes this.

        choice: The compressor, and the rules for single parameters.
        weight_spec: A spec such as "delta", with which the all-gathers of weights send only their
            changes, or empty to keep DeepSpeed's own all-gathers.
        """
        self._engine, self._optimizer = engine, engine.optimizer
        self._division = Division.of(engine)
        self._names: dict[Tensor, str] = {p: name for name, p in engine.module.named_parameters()}
        pieces, trainable = self._pieces()
        group, hosts = engine.seq_data_parallel_group, Hosts()
        self._backend, self._spread = _groups.backend_of(group), hosts.ask(group)
        choice = choice_for(choice)
        switch = "offload_optimizer" if is_stage3(engine) else "cpu_offload"
        is_offloaded, has_state = getattr(self._optimizer, switch, False), choice.can_keep_state
        # A job that offloads has no room for residuals on the GPU.
        device = torch.device("cpu" if is_offloaded and has_state else engine.device)
        self._budget = budget_of(engine, torch.device(engine.device))
        self._most = math.inf  # the elements in flight for which the GPU has room
        if self._holds_copies(pieces):
            each = max(bytes_in_flight(engine), *(one.dtype.itemsize for one in pieces))
            self._most = self._budget.window / each
        self._most_in_flight = min(self._limit(pieces, is_offloaded and not has_state), self._most)
        fused = 0 if has_state else self._fused_bytes(pieces)
        arguments = self._backend, choice, pieces, trainable, device, fused, self._comes_by_owner
        may_wait = self._lets_payloads_wait()
        self._sums = PieceSums("engine", *arguments, payloads_wait=may_wait, budget=self._budget)
        self.partitions = Partitions([self._sums], group)
        self.partitions.applied_steps = 0
        self.partitions.replace(engine, _tersum_listener=EngineListener(self._names))
        self._weights = weights.attach(engine, self.partitions, hosts, weight_spec)
        self._take_step = engine._take_model_step
        self.partitions.replace(engine, _take_model_step=self._step)
        self._hosts = hosts
        self._last_boundary: int | None = None  # DeepSpeed's micro-step of the last crossing pass
        self._may_explain = self._backend.rank() == 0

    def accumulate_locally(self, spec: str) -> None:
        """Keeps the micro-batches before DeepSpeed's boundary inside each host. Collective.

        It is for ZeRO 2 and 3, and does nothing if all ranks share a host.
        """
        if self._spread.ring == 0:
            return
        pieces, partitions = self._pieces()[0], self.partitions
        modules = [list(own) for _, own in itertools.groupby(pieces, lambda one: one.parameter)]
        in_flight = self._most_in_flight * min((one.dtype.itemsize for one in pieces), default=1)
        limits = Limits(in_flight, self._fused_bytes(pieces), self._is_busy, self._budget)
        group, device = self._engine.seq_data_parallel_group, torch.device(self._engine.device)
        local = HostSums(group, self._hosts, partitions.counters, modules, device, spec, limits)
        self._local = local
        partitions.accumulate_with(lambda: local.kept, lambda: local.kept)
        self._local_memory = contextlib.ExitStack()  # ZeRO 3 may free it before close().
        self._local_memory.callback(_devices.after_capture, local.close)
        partitions.at_close.callback(self._local_memory.close)
        self._complete_before("finalize_gradient_accumulation_boundary")

    def _complete_before(self, name: str) -> None:
        """Makes the optimizer's method `name`, if it has one, first exchange all kept sums."""
        if (original := getattr(self._optimizer, name, None)) is None:
            return

        @functools.wraps(original)
        def completed(*arguments: Any, **keywords: Any) -> Any:
            """Calls DeepSpeed's method when the gradients are complete. Collective."""
            self._complete()
            return original(*arguments, **keywords)

        self.partitions.replace(self._optimizer, **{name: completed})

    @staticmethod
    def _is_busy(parameter: Any) -> bool:
        """Returns whether a parameter's finished sum must not be given to DeepSpeed yet."""
        return False

    def _take_zeros(self, parameter: Any) -> None:
        """Starts to exchange a gradient of zeros for the parameter. ZeRO 2 and 3 implement it."""
        raise NotImplementedError

    def _end_backward(self) -> None:
        """Gives all sums to DeepSpeed, and runs its gradient epilogue. Subclasses implement it."""
        raise NotImplementedError

    def _is_early(self) -> bool:
        """Returns whether DeepSpeed says that more micro-batches will follow in this step."""
        return not (self._is_completing or self._engine.is_gradient_accumulation_boundary())

    def _stays_in_host(self) -> bool:
        """Returns whether local accumulation applies to this backward pass."""
        return self._is_early()

    def _begin_sum(
        self, parameter: Any, gradient: Tensor, deliver: Callable[[dict[Any, Tensor]], None]
    ) -> tuple[Tensor, bool]:
        """Starts to sum a gradient, either across all ranks or inside the host.

        Returns the flat vector that is being summed, and whether it crosses the link. If so, the
        caller waits for it. Otherwise a later call passes its _own_part() to `deliver`, by its
        parameter. That may happen in this call, if the GPU has no room to keep it.
        """
        local, name = self._local, self._names[parameter]
        dtype = self._optimizer.get_param_comm_dtype(parameter)
        stays = local is not None and self._stays_in_host() and local.takes([name])
        if local is None or not (stays or name in local.kept):
            values = self._division.begin(gradient, dtype, self._sums.device)
        else:
            values = self._division.begin(gradient, dtype, torch.device(self._engine.device))
            if stays:
                own = values[self._own_part(parameter) or slice(None)]
                local.start(parameter, {name: values}, values, lambda: deliver({parameter: own}))
                local.fit()
                return values, False
            local.add_to({name: values})
            values = values.to(self._sums.device)
        self._submit({name: values})
        return values, True

    def _finish_locally(self) -> None:
        """Delivers the sums inside the host at the end of a backward pass.

        In a step's last pass it also starts to exchange those of parameters that it has not used.
        """
        if (local := self._local) is None:
            return
        local.finish()
        if self._is_early():
            self._may_explain = False
            return
        for parameter in [one for one, name in self._names.items() if name in local.kept]:
            self._take_zeros(parameter)
        step = self._engine.micro_steps
        if self._may_explain and self._last_boundary == step and not self._is_completing:
            self._may_explain = False
            signs.explain(_HOW_TO_SIGN)
        self._last_boundary = step

    def _complete(self) -> None:
        """Exchanges all kept sums outside of a backward pass, if there are any. Collective."""
        if self._local is not None and self._local.kept:
            self._is_completing = True
            try:
                self._end_backward()
            finally:
                self._is_completing = False

    def _pieces(self) -> tuple[list[Piece], set[str]]:
        """Returns the pieces of all parameters, and the names of those that should get gradients.

        A piece is a range of one parameter, with the rank that receives its sum. Each subclass
        implements this, and __init__() calls it once.
        """
        raise NotImplementedError

    def _limit(self, pieces: list[Piece], is_short_of_memory: bool) -> float:
        """Returns how many gradient elements may be in flight, which is infinity unless overridden.

        pieces: The ranges of parameters that _pieces() returned.
        is_short_of_memory: The optimizer is offloaded to the CPU, and the exchange is not.
        """
        return math.inf

    def _holds_copies(self, pieces: list[Piece]) -> bool:
        """Returns whether a Window holds gradients that DeepSpeed alone would not hold."""
        return False

    def _lets_payloads_wait(self) -> bool:
        """Returns whether gradients may leave the GPU as soon as they are encoded."""
        return False

    def _own_part(self, parameter: Any) -> slice | None:
        """Returns the part of a summed gradient that DeepSpeed gets, or None for all of it."""
        return None

    def _fused_bytes(self, pieces: list[Piece]) -> int:
        """Returns the size in bytes up to which gradients for the same rank share a message.

        One such message for each rank fills half of what may be in flight. The result is 0, for the
        library's default, if that is unlimited or `pieces` is empty.
        """
        if self._most_in_flight == math.inf or not pieces:
            return 0
        elements = int(self._most_in_flight) // 2 // self._backend.size()
        return max(1, elements * min(piece.dtype.itemsize for piece in pieces))

    def _name(self, parameter: Tensor) -> str:
        """Returns a parameter's name, and makes one up if only the optimizer has the parameter."""
        return self._names.setdefault(parameter, f"parameter {len(self._names)}")

    @property
    def _listener(self) -> EngineListener:
        listener: EngineListener = self._engine._tersum_listener
        return listener

    def _submit(self, gradients: dict[str, Tensor]) -> None:
        """Starts to sum flat gradients in place across ranks. They are given by parameter name."""
        norms = self._listener.before_submit()
        self._sums.submit(gradients, loss_scale(self._engine) / self._division.after, norms)

    def _step(self, *arguments: Any, **keywords: Any) -> None:
        """Runs DeepSpeed's _take_model_step(), the optimizer step, with these arguments."""

        def update() -> None:
            self._take_step(*arguments, **keywords)
            self.partitions.applied_steps = self.partitions.steps

        self._complete()
        self._listener.run_update(update)
