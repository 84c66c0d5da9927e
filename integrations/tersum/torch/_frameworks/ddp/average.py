"""Averages the gradients of named parameters in each step, through one Exchange."""

from __future__ import annotations

import datetime
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from .... import _momentum, _steps
from ...._velocity import load_velocities, velocities_of
from ..._errors import translated
from ..._gradients.exchange import Declared, Exchange
from ..._gradients.source import NormMeter
from ..._wrappers import parameters_of
from .buckets import segments_in_bucket


class Part(NamedTuple):
    """A parameter and its gradient, as a contiguous real vector in memory order."""

    parameter: Tensor
    values: Tensor


class Arrival:
    """A handle for gradients whose averaging is in flight."""

    def __init__(
        self, work: Any, arrive: Callable[[str, Tensor], None], results: dict[str, Tensor]
    ) -> None:
        """Wraps an exchange's asynchronous `work`, which overwrites `results` with averages.

        arrive: wait() calls it once with the name and the tensor of each result.
        results: The gradients by name. wait() empties this dict.
        """
        self._work, self._arrive, self._results = work, arrive, results
        self.is_overdue = False  # a save after a signal has waited for it in vain

    def wait_for_ranks(self, timeout: datetime.timedelta | None = None) -> None:
        """Blocks until the exchange has ended, or raises TimeoutError after `timeout`."""
        with _steps.waiting():
            self._work.wait(timeout)

    def wait(self) -> None:
        """Blocks the CPU until the gradients hold their averages, and post-processes each once.

        That is done by the constructor's `arrive` callback. Calling wait() again is harmless.
        """
        self.wait_for_ranks()
        with torch.no_grad():
            while self._results:
                self._arrive(*self._results.popitem())


def _common_momentum(optimizers: Sequence[Optimizer], parameters: Sequence[Tensor]) -> float:
    """Returns the SGD momentum that all `parameters` share, or 0 if there is none.

    An optimizer counts only if all its groups have the same momentum, without nesterov, dampening
    or maximize. Under OneCycleLR or CyclicLR, the result is their max_momentum.
    """
    momenta = {
        parameter: _momentum.momentum_of(optimizer)
        for optimizer in optimizers
        for parameter in parameters_of(optimizer)
    }
    found = {momenta.get(parameter, 0.0) for parameter in parameters}
    return float(found.pop()) if len(found) == 1 else 0.0


class DdpAverager:
    """Averages a DDP model's gradients in place through an Exchange, which compresses them.

    A compressor may take over SGD's momentum. The library then turns its velocities (momentum
    buffers) back into gradients, so that the optimizer can stay as it is.
    """

    def __init__(
        self,
        exchange: Exchange,
        names: Mapping[Tensor, str],
        dtypes: Mapping[Tensor, torch.dtype],
        optimizers: Sequence[Optimizer],
    ) -> None:
        """Declares the gradients to `exchange` provisionally, until plan() is called. Collective.

        names: The name of each parameter of the model.
        dtypes: The gradient's real dtype for each parameter that is to be averaged.
        optimizers: The model's optimizers, whose SGD momentum compressors may take over.

        Raises ValueError if a compressor applies momentum, and `optimizers` is empty or conflicts
        with that momentum.
        """
        self.exchange = exchange
        self.norms: NormMeter | None = None  # collects this step's norms, if clipping needs them
        self._names = names
        self._offered = _common_momentum(optimizers, list(dtypes))
        self.has_given_up_momentum = False
        self._declared: list[Declared] = []
        self._arrivals: list[Arrival] = []
        self._submitted: set[int] = set()
        self.last_submitted: list[Tensor] = []  # the parameters of the last step
        self.magnitudes: dict[str, Tensor] = {}  # of each last average that was measured
        self._measures = False
        self._without_momentum = set().union(*map(_momentum.left_to_compressors, optimizers))
        self.plan(dtypes, {parameter: place for place, parameter in enumerate(dtypes)})
        applied = self.exchange.momenta()
        momenta = {parameter: applied[names[parameter]] for parameter in dtypes}
        if any(momenta.values()) and not optimizers:
            raise ValueError(
                "the compressor applies momentum, so it needs to know the optimizer: make that "
                "before the first step, and pass it as optimizer= if you set the model up yourself"
            )
        for optimizer in optimizers:
            _momentum.momenta_to_undo(optimizer, momenta)

    @property
    def _momentum(self) -> float:
        """The momentum that compressors may apply in place of SGD, or 0 once they gave it back."""
        return 0.0 if self.has_given_up_momentum else self._offered

    def plan(self, dtypes: Mapping[Tensor, torch.dtype], places: Mapping[Tensor, int]) -> None:
        """Declares the gradients to the exchange, before the first submit(). Collective.

        Residuals and velocities that were loaded are kept. It also rebuilds `index`, which maps
        each parameter to its index in the exchange.

        dtypes: The gradient's dtype for each parameter that is to be averaged.
        places: The position of each parameter in the forward pass.
        """
        parameters = [parameter for parameter in self._names if parameter in dtypes]
        self.index = {parameter: i for i, parameter in enumerate(parameters)}
        self._declared = [
            Declared(
                self._names[parameter],
                (*parameter.shape, 2) if parameter.is_complex() else tuple(parameter.shape),
                dtypes[parameter],
                places[parameter],
                undoes_momentum=parameter not in self._without_momentum,
                segments=segments_in_bucket(self._names[parameter], parameter),
            )
            for parameter in parameters
        ]
        self.exchange.plan(self._declared, momentum=self._momentum)

    def follow_cycle(self, optimizers: Sequence[Optimizer]) -> None:
        """Rereads the momentum that compressors may take over, if OneCycleLR or CyclicLR sets it.

        It takes the cycle's highest momentum, and does nothing if there was no common momentum at
        construction. Call it before plan(), which applies the new value.
        """
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        if self._offered and any("max_momentum" in group for group in groups):
            self._offered = _common_momentum(optimizers, list(self.index)) or self._offered

    def with_momentum(self) -> list[Tensor]:
        """Returns the parameters whose compressors have taken over the optimizer's momentum."""
        taken = self.exchange.kept.with_velocity() if self._momentum else {}
        return [parameter for parameter in self.index if self._names[parameter] in taken]

    def reset(self, gives_up_momentum: bool) -> None:
        """Drops residuals and momentum buffers, and restarts the exchange's step count. Collective.

        gives_up_momentum: If True, compressors no longer take over the optimizer's momentum, and
            apply only a momentum that their spec names.
        """

        def start_anew() -> None:
            self.has_given_up_momentum = gives_up_momentum
            self.exchange.forget()
            self.exchange.plan([])
            self.exchange.plan(self._declared, momentum=self._momentum)

        self.exchange.rewrite(start_anew)

    def give_up_momentum(self) -> None:
        """Leaves the momentum to the optimizer from now on, and keeps the residuals. Collective."""
        taken = self._momentum if self.with_momentum() else 0.0

        def replan() -> None:
            self.has_given_up_momentum = True
            self.exchange.plan(self._declared, momentum=0.0)
            if 0 < taken < 1:  # The optimizer's momentum will add these velocities up again.
                self.exchange.scale_residuals(1 - taken)

        self.exchange.rewrite(replan)

    def submit(self, parts: Sequence[Part]) -> Arrival:
        """Starts to average the gradients of `parts` in place, and returns a handle to wait on.

        All ranks must submit the same parameters in a step, each at most once.
        """
        indices = [self.index[part.parameter] for part in parts]
        return self._submit(indices, [part.values for part in parts])

    def _submit(self, indices: list[int], values: list[Tensor]) -> Arrival:
        """Starts to average `values` in place, and returns a handle to wait on.

        `indices` are their positions among the declared gradients. If `norms` is set, their local
        norms are added to it first. This object's wait() waits on the handle too.
        """
        if self.norms is not None:
            for one in values:
                self.norms.add_sent(one, 1)
        work = self.exchange.submit(indices, values)
        self._submitted.update(indices)
        results = {self._declared[index].name: one for index, one in zip(indices, values)}
        self._arrivals.append(Arrival(work, self._arrive, results))
        return self._arrivals[-1]

    def _arrive(self, name: str, result: Tensor) -> None:
        """Measures the average `result` of the parameter `name`, as far as that is wanted."""
        if self._measures and result.numel():
            self.magnitudes[name] = torch.linalg.vector_norm(result, math.inf)
        if self.norms is not None:
            self.norms.add_arrived(result, 1)

    def end_submits(self) -> None:
        """Tells the exchange that no more gradients come in this step. It does not block.

        All ranks must have left out the same parameters. These keep their residuals.
        """
        if 0 < len(self._submitted) < len(self._declared):
            self.exchange.skip_rest()
        self.last_submitted = [p for p, index in self.index.items() if index in self._submitted]
        self._submitted = set()

    def wait(self) -> None:
        """Blocks until all submitted gradients hold their averages. Call it after end_submits()."""
        for arrival in self._arrivals:
            arrival.wait()
        self._arrivals = []

    def measure(self, measures: bool) -> None:
        """Says whether the next steps update `magnitudes`."""
        self._measures = measures

    @translated()
    def save(self) -> tuple[Tensor, dict[str, Tensor]]:
        """Returns CPU copies of the state for a checkpoint. It waits for a step that it includes.

        These are this rank's serialized residuals, and the velocities (momentum buffers) by
        parameter name, which are equal on all ranks.
        """
        if not self.exchange.kept.holds_step:
            self.wait()
        velocities = velocities_of(self.exchange.kept)
        return self.exchange.save(), {name: one.reshape(-1) for name, one in velocities.items()}

    def load(self, saved: list[Tensor], velocities: Mapping[str, Tensor]) -> None:
        """Waits for gradients in flight, and restores the state from a checkpoint. Collective.

        saved: A list of the first result of save(), from this rank alone or from every rank.
        velocities: The second result of save(). Missing ones become zero.
        """
        self.wait()
        self.exchange.load(saved)
        load_velocities(self.exchange.kept, velocities)
