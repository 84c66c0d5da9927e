"""Averages the gradients of a set of parameters over the members of an elastic job."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ... import _devices, _momentum
from ..._arrays import Array
from ..._exchange.plan import Planned, read_velocities, write_velocities
from ..._tensors import (
    ELEMENT_TYPES,
    array_of,
    as_real,
    gradient_type,
    store,
    writable,
    zero_gradient,
)
from ..._velocity import load_velocities, velocities_of
from .._replicas import local
from .state import VELOCITIES
from .steps import Steps


class _Velocities:
    """The velocities that the library keeps for one exchange, as a part of the job's state."""

    def __init__(self, steps: Steps, exchange: int, gradients: list[Planned]) -> None:
        """Takes all gradients of the exchange, of which some have `undoes_momentum`."""
        self._native, self._exchange, self._gradients = steps.native, exchange, gradients

    def with_velocity(self) -> dict[str, Planned]:
        return {one.name: one for one in self._gradients if one.undoes_momentum}

    def velocities(self) -> dict[str, bytearray]:
        place = "elastic", self._native.handle, self._exchange
        return read_velocities(self._gradients, self.with_velocity(), *place)

    def set_velocities(self, given: Mapping[str, Array]) -> None:
        place = "elastic", self._native.handle, self._exchange
        write_velocities(self._gradients, self.with_velocity(), given, *place)

    state_dict, load_state_dict = velocities_of, load_velocities


class ElasticAverager:
    """Averages parameters' gradients over an elastic job: submit() each, then call finish().

    The average is over the members, which are the processes or DDP or FSDP models that join and
    leave. Gradients on a GPU stay there. Each call of finish() is one step of the library.
    """

    def __init__(
        self,
        steps: Steps,
        named: Mapping[str, torch.nn.Parameter],
        choice: tuple[str, str],
        extras: int,
    ) -> None:
        """Declares the gradients to the library. Call it before the job's first step.

        named: the parameters whose gradients are averaged, by name.
        choice: the compressor spec, and the rules that give some parameters another spec.
        extras: how many extra scalars finish() averages, uncompressed, beside the gradients.
        """
        self._steps, self._member, self._device = steps, steps.member, steps.member.device_for()
        self.names: dict[Tensor, str] = {p: name for name, p in named.items()}
        parts = {p: self._member.part(p) for p in self.names}
        self._kinds = {
            p: (part.numel(), ELEMENT_TYPES[gradient_type(p).to_real()])
            for p, part in parts.items()
        }
        own = [p for p in self.names if self._kinds[p][0]]
        self._index: dict[Tensor, int] = {p: index for index, p in enumerate(own)}
        declared = {self.names[p]: (tuple(parts[p].shape), self._kinds[p][1]) for p in own}
        # A flag for each gradient comes first, because optimizers skip those that no rank has.
        self._extras = torch.zeros(len(named) + extras, dtype=torch.float32, device="cpu")
        kind = (len(self._extras),), ELEMENT_TYPES[torch.float32]
        declared[f"(notes of {self._member.kind})"] = kind
        left = set().union(*map(_momentum.left_to_compressors, steps.state.optimizers))
        undone = {self.names[p] for p in own if p not in left}
        with _devices.on_device(self._device):
            on_gpu = self._device.type != "cpu"
            self.exchange = steps.native.add_exchange(declared, *choice, on_gpu, undone)
        self._momenta = {p: steps.native.momentum(self.exchange, i) for p, i in self._index.items()}
        self._kept: dict[Tensor, Tensor] = {}  # averages that the present gradients include
        self.in_flight: dict[Tensor, Tensor] = {}
        self.norms: Any = None  # collects this step's gradient norms, if they are needed
        self.dense_bytes = 0

    # ---- compressors with momentum ----

    def refuse_double_momentum(self, optimizer: torch.optim.Optimizer) -> None:
        """Raises ValueError if both the optimizer and a compressor would apply momentum.

        A compressor with momentum also needs an optimizer like SGD, so Adam raises too.
        """
        if _momentum.momenta_to_undo(optimizer, self._momenta):
            raise ValueError(
                "under sync() both the compressor and the optimizer would apply momentum: set "
                "momentum=0 in SGD, or use a compressor without momentum"
            )

    def undo_momentum(self) -> None:
        """Puts the velocities into the job's state, where compressor and SGD both have momentum.

        The library then returns plain gradients. Raises ValueError if a compressor has momentum and
        its optimizer is not SGD, or has a nonzero momentum that does not match.
        """
        undone = self._momenta
        for optimizer in self._steps.state.optimizers:
            undone = _momentum.momenta_to_undo(optimizer, undone)
        if not undone:
            return
        shapes = {p: tuple(self._member.part(p).shape) for p in self._index}
        planned = [
            Planned(self.names[p], shape, self._kinds[p][1], 0, undoes_momentum=p in undone)
            for p, shape in shapes.items()
        ]
        velocities = _Velocities(self._steps, self.exchange, planned)
        self._steps.state.method_state[VELOCITIES] = velocities

    @torch.no_grad()
    def keep(self, has_averages: bool) -> None:
        """Copies the present gradients, so that the next exchange sends only what is added to them.

        submit() subtracts the copies, and finish() adds them back. This is done only for
        compressors with momentum, which would amplify their own error if they got an average again.

        has_averages: whether the gradients are averages onto which the program accumulates. If not,
            the call only drops the earlier copies.
        """
        self._kept = {
            p: self._member.part(p.grad).to(self._device).nan_to_num(0, 0, 0)
            for p, momentum in (self._momenta.items() if has_averages else ())
            if momentum and p.grad is not None
        }

    def scale_residuals(self, factor: float) -> None:
        """Multiplies by `factor` all that is carried over into later gradients.

        That is the compressors' residuals and velocities, and the results that are held back for
        parameters without a gradient.
        """
        self._steps.native.scale_residuals(self.exchange, factor)
        for held in self._steps.state.held.values():
            held.mul_(factor)

    def set_loss_scale(self, before: float, now: float) -> None:
        """Follows a new loss scale. That is a part of the job's state, which newcomers get."""
        if now != before:
            self.scale_residuals(now / before)

    # ---- a step ----

    @torch.no_grad()
    def submit(self, parameter: Tensor, max_norm: float | None = None) -> None:
        """Starts to average the parameter's gradient, or zeros if it has none, without waiting.

        Leave the gradient alone until finish() returns. Raises RuntimeError if it is sparse, or if
        its dtype or size has changed since this object was created.

        max_norm: if given, the gradient is first clipped to this L2 norm.
        """
        name, gradient = self.names[parameter], parameter.grad
        if gradient is not None and gradient.is_sparse:
            raise RuntimeError(
                f"{name} has a sparse gradient, which elastic() does not support: make it dense"
            )
        values = as_real(local(zero_gradient(parameter) if gradient is None else gradient))
        values = values.to(self._device).contiguous()
        own = self._member.part(values)
        memory = array_of(own)
        if (memory.count, memory.dtype) != self._kinds[parameter]:
            raise RuntimeError(
                f"{name} has changed its dtype or size: convert the model before calling elastic()"
            )
        if max_norm is not None:
            wide = torch.promote_types(values.dtype, torch.float32)
            values.mul_((max_norm / torch.linalg.vector_norm(values, dtype=wide)).clamp(max=1))
        self.in_flight[parameter] = values
        if parameter not in self._index:
            return
        if self.norms is not None:
            self.norms.add_sent(own, 1)
        if parameter in self._kept:
            own.sub_(self._kept[parameter])
        stream = _devices.handle_of(_devices.current_stream(self._device))
        self._steps.native.submit(self.exchange, self._index[parameter], memory.pointer, stream)

    @torch.no_grad()
    def finish(self, *extras: float) -> list[float] | None:
        """Blocks until the gradients are averaged, and stores the averages in `.grad`. Collective.

        Every parameter must have been submitted. One for which no rank had a gradient gets none.

        Returns the averages of the scalars in `extras`. Returns None if the step has not counted on
        this rank, which then gets no averages. It will join again, and the other members' state
        will overwrite whatever the program does until then.
        """
        used = [p.grad is not None for p in self.names]
        self._extras.copy_(torch.tensor([*used, *extras], dtype=torch.float32, device="cpu"))
        self._steps.native.submit(self.exchange, len(self._index), self._extras.data_ptr())
        has_counted = self._steps.finish()
        results = [self.in_flight[p] for p in self.names]
        kept, self._kept, self.in_flight = self._kept, {}, {}
        if not has_counted:
            return None
        _devices.keep_for_current_stream(results)  # hooks on other streams may have made them
        parts = list(map(self._member.part, results))
        ranks, size = len(self._steps.members), sum(one.nbytes for one in parts)
        self.dense_bytes += 2 * size * (ranks - 1) // ranks
        for parameter, part in zip(self.names, parts):
            if parameter in kept:
                part.add_(kept[parameter])
            if self.norms is not None:
                self.norms.add_arrived(part, 1)
        if self._member.is_ddp:
            results = [one.to(p.device) for p, one in zip(self.names, results)]
            self._member.gather_rows(results)
        means: list[float] = self._extras.tolist()
        for (parameter, name), result, is_used in zip(self.names.items(), results, means):
            self._deliver(name, parameter, result, bool(is_used))
        return means[len(used) :]

    def _deliver(self, name: str, parameter: Tensor, result: Tensor, is_used: bool) -> None:
        """Stores the average `result` in `parameter.grad`, if `is_used`: some rank had a gradient.

        Otherwise `result` consists of residuals. It is then held back, and added to the parameter's
        next average, or dropped if it is not finite.
        """
        held = self._steps.state.held
        if not is_used:
            if result.any() and result.isfinite().all():
                held[name] = held.get(name, 0) + result.cpu()
            return
        if name in held:
            result.add_(held.pop(name).to(result.device))
        if parameter.grad is None:
            parameter.grad = zero_gradient(parameter)
        if 0 in parameter.grad.stride():
            parameter.grad = writable(parameter.grad)
        store(local(parameter.grad), result)
