"""Averages gradients for sync() in an elastic job, during a warm-up or in all steps of "bsp"."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from ..._tensors import ELEMENT_TYPES
from .._elastic.average import ElasticAverager
from .._elastic.gradients import Trainable
from .._elastic.steps import Steps
from .._gradients.rules import Choice
from .._wrappers import parameters_of
from . import rules
from .hooks import ProcessHooks, StepHooks


def _choice_of(method: str) -> tuple[str, str]:
    """Returns the compressor and the rules for gradients from a spec "bsp|compressor;rules".

    Any other method averages gradients only in its initial warm-up steps. For these the settings
    choose the compressor, such as TERSUM_COMPRESSOR or TERSUM_AUTO.
    """
    head, _, own_rules = method.partition(";")
    name, _, compressor = head.partition("|")
    if not name.strip().startswith("bsp"):
        compressor = own_rules = ""
    return Choice.of(compressor.strip()).compressor, own_rules


class WarmUp:
    """Averages gradients over an elastic job's members (replicas) in sync()'s warm-up or "bsp".

    It does so right before each optimizer's step. Only the program knows which optimizers step in a
    batch. So the members wait for each other, and none replays these steps. A member without a
    batch is told of each exchange, and contributes zeros. Then it gets the state of the others.
    """

    def __init__(
        self, steps: Steps, trained: Trainable, method: str, is_on: Callable[[], bool]
    ) -> None:
        """Declares a gradient exchange for each of the job's optimizers, and hooks their steps.

        steps: the state machine that drives the job's loop.
        trained: the parameters whose gradients are averaged.
        method: the spec of the sync method.
        is_on: returns whether the current step averages gradients.

        Raises ValueError if both an optimizer and its compressor would apply momentum.
        """
        self._steps, self._trained, self._is_on = steps, set(trained.named.values()), is_on
        self._optimizers = optimizers = steps.state.optimizers
        self._averages = []
        for optimizer in optimizers:
            own = set(parameters_of(optimizer))
            named = {name: p for name, p in trained.named.items() if p in own}
            choice = _choice_of(rules.for_part(method, named))
            self._averages.append(ElasticAverager(steps, named, choice, extras=2))
            self._averages[-1].refuse_double_momentum(optimizer)
        self._announced = torch.zeros(len(optimizers), dtype=torch.float32, device="cpu")
        declared = {"(optimizer)": (tuple(self._announced.shape), ELEMENT_TYPES[torch.float32])}
        self._announcements = steps.native.add_exchange(declared, "none")
        self._waiting: list[int] = []  # the optimizers that have not stepped in the last batch
        self._has_idle_member = self._has_announced = False  # in this batch
        self._hooks = [StepHooks(self, optimizer) for optimizer in optimizers]
        self._process_hooks = ProcessHooks(self)
        steps.state.method_state["warm-up"] = self

    def state_dict(self) -> dict[str, Any]:
        """Returns under "waiting" the indices of the optimizers whose gradients await a step."""
        return {"waiting": self._waiting}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a result of state_dict()."""
        self._waiting = state["waiting"]

    def _average(self, index: int, has_batch: bool = True, has_overflow: bool = False) -> bool:
        """Averages the gradients of optimizer `index` over the members with a batch. Collective.

        `has_batch` and `has_overflow` tell whether this rank has a batch, and an infinity or a NaN.
        Returns whether any rank has an overflow. If the job has gone on without this rank, nothing
        is averaged, and it returns `has_overflow`.
        """
        average = self._averages[index]
        for parameter in reversed(average.names):
            average.submit(parameter)
        self._steps.native.wait_for_all()
        share, overflow = average.finish(has_batch, has_overflow) or (0, has_overflow)
        if self._has_idle_member and share:
            self._multiply(index, 1 / share)
        return bool(overflow)

    def _multiply(self, index: int, factor: float) -> None:
        """Multiplies the gradients of optimizer `index` by `factor`, in place."""
        for parameter in self._averages[index].names:
            if parameter.grad is not None:
                parameter.grad.detach().mul_(factor)

    def _announce(self, indices: Sequence[int] = ()) -> list[int]:
        """Tells all members the indices of the optimizers that step next here. Collective.

        Returns the indices that any member has given. It does not mark any sample as used.
        """
        native = self._steps.native
        self._announced.zero_()[list(indices)] = 1
        native.wait_for_all()
        native.submit(self._announcements, 0, self._announced.data_ptr())
        self._steps.signals.wait(native.finish_step)
        return [index for index, one in enumerate(self._announced.tolist()) if one]

    # ---- what the hooks call ----

    def notice(self, optimizer: Optimizer) -> None:
        """Does nothing, because the job has only the optimizers that were passed to elastic()."""

    def before_step(self, optimizer: Optimizer) -> bool:
        """Returns whether combine() must follow: in a batch whose step averages gradients."""
        return self._steps.is_in_batch and self._is_on()

    def combine(self, optimizer: Optimizer, has_overflow: bool) -> bool:
        """Averages this optimizer's gradients over the members. Collective.

        `has_overflow` tells whether this rank has an infinity or a NaN. Returns whether any has, so
        that the step is to be skipped. Raises RuntimeError if trained parameters were added to the
        optimizer after sync().
        """
        index = self._optimizers.index(optimizer)
        if self._trained.intersection(parameters_of(optimizer)).difference(
            self._averages[index].names
        ):
            raise RuntimeError(
                f"parameters were added to {type(optimizer).__name__} after sync(), and the "
                "elastic job does not average their gradients: add them from the start, with lr=0"
            )
        self._waiting = [one for one in self._waiting if one != index]
        if self._has_idle_member:
            self._has_announced = True
            self._announce([index])
        return self._average(index, has_overflow=has_overflow)

    def after_step(self, optimizer: Optimizer) -> None:
        """Does nothing, because ElasticSync counts the steps."""

    # ---- what ElasticSync calls ----

    def share_gradients(self) -> bool:
        """Averages the gradients of the optimizers that did not step in the last batch. Collective.

        Returns whether there were such optimizers. After the warm-up it only returns False.
        """
        waiting, self._waiting = self._waiting if self._is_on() else [], []
        scaler = self._steps.state.scaler
        scale = 1.0 if scaler is None else scaler.get_scale()  # each rank has its own
        for index in waiting:
            self._multiply(index, 1 / scale)
            self._average(index)
            self._multiply(index, scale)
        return bool(waiting)

    def begin_batch(self) -> None:
        """Marks all optimizers as not yet stepped, and notes whether some member has no batch.

        All members call it, and it does not communicate.
        """
        self._waiting = list(range(len(self._optimizers)))
        self._has_idle_member = self._steps.has_idle_member and self._is_on()
        self._has_announced = False

    def end_batch(self) -> None:
        """Tells the members without a batch that no more optimizers will step in this batch.

        It is collective if there are such members, and else does nothing.
        """
        if self._has_idle_member:
            self._has_idle_member = False
            self._announce()
            if self._has_announced:
                self._steps.native.wait_for_all()
                self._steps.native.submit(self._announcements, 0, self._announced.data_ptr())
                self._steps.finish()

    def skip_batch(self) -> None:
        """On a member without a batch, contributes zeros to each averaging that others announce.

        It blocks until they end their batch, and overwrites the gradients of the optimizers that
        they step. After the warm-up it does nothing.
        """
        while self._has_idle_member and (announced := self._announce()):
            self._has_announced = True
            self._optimizers[announced[0]].zero_grad()
            self._average(announced[0], has_batch=False)
        self._has_idle_member = False
        if self._has_announced:
            self._steps.native.skip(self._announcements)
            self._steps.finish()

    def remove_hooks(self) -> None:
        """Removes the hooks from the optimizers and from the process."""
        self._process_hooks.close()
        for hooks, optimizer in zip(self._hooks, self._optimizers):
            hooks.remove(optimizer)
