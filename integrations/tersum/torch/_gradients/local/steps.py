"""Watches what a program does with an FSDP model's gradients while a part of them is still kept.

A gradient that lacks the other hosts' part may be added to, or be thrown away. Anything else would
give a wrong result, and is refused.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from .... import _devices, _patches, _torch_private
from ...._torch_private import is_initialising_optimizer
from ... import _groups
from . import LOCAL, VARIABLE, signs

Drop = Callable[[list[Tensor]], None]
_Result = TypeVar("_Result")

_NO_GRADIENT, _NOT_A_NUMBER, _UNKNOWN = -1.0, -2.0, -3.0  # in place of a largest magnitude
_DROPPED, _INTACT, _CHANGED = range(3)
_UNTIL_LAST = (
    f'With accumulation="{LOCAL}" or {VARIABLE}={LOCAL}, the other '
    "hosts' part arrives only in the last one."
)


class _Owed(NamedTuple):
    """Describes a parameter for whose gradient sums are kept."""

    drop: Drop  # drops the kept sums of the parameters that it is given
    is_visible: bool  # .grad has this host's part, so that the program can change it


def _local_gradient(parameter: Tensor) -> Tensor | None:
    """Returns this rank's shard of the parameter's gradient, or None."""
    gradient: Tensor | None = getattr(parameter.grad, "_local_tensor", parameter.grad)
    return gradient


@torch.no_grad()
def _magnitudes(parameters: Iterable[Tensor]) -> list[Tensor | float]:
    """Starts to find the largest magnitude in each local gradient. It does not wait for a GPU."""
    return [
        _NO_GRADIENT
        if gradient is None
        else (torch.linalg.vector_norm(gradient, math.inf) if gradient.numel() else 0.0)
        for gradient in map(_local_gradient, parameters)
    ]


def _numbers(magnitudes: Sequence[Tensor | float]) -> list[float]:
    """Waits for results of _magnitudes(), with one copy for each device."""
    numbers = [0.0 if isinstance(one, Tensor) else one for one in magnitudes]
    on_device: dict[torch.device, dict[int, Tensor]] = collections.defaultdict(dict)
    for index, one in enumerate(magnitudes):
        if isinstance(one, Tensor):
            on_device[one.device][index] = one.float()
    for tensors in on_device.values():
        for index, number in zip(tensors, torch.stack(list(tensors.values())).tolist()):
            numbers[index] = _NOT_A_NUMBER if math.isnan(number) else number
    return numbers


def _version(parameter: Tensor) -> int:
    """Returns the counter of in-place writes to the parameter's gradient, or 0 without one."""
    return 0 if parameter.grad is None else _torch_private.version_of(parameter.grad)


def _evidence(before: float, now: float, is_written: bool) -> int | None:
    """Returns what has happened to a gradient's shard, or None if it has had nothing to lose.

    A write counts even if it has changed nothing, since it might have changed the whole gradient.
    The magnitudes `before` and `now` also show writes through `.data`, which are not counted.
    """
    if now not in (0, _NO_GRADIENT):
        return _CHANGED if is_written or now != before else _INTACT
    return None if before in (now, _NO_GRADIENT) else _DROPPED


class Steps:
    """Knows for which parameters of an FSDP model sums are kept, and keeps the program from harm.

    It sees zero_grad() by its effect, since there are many ways to clear a gradient. A rank may
    keep sums for a parameter of which it has no shard, so the ranks vote.
    """

    def __init__(self, backends: Sequence[_groups.Backend], how_to_sign: str) -> None:
        """Starts to watch the steps of all optimizers, until close().

        backends: An all-reduce on each in turn must reach all ranks that keep sums for each other.
        how_to_sign: A sentence that tells a user how to mark the micro-batches before the last.
        """
        self._backends, self._how_to_sign = backends, how_to_sign
        self._owed: dict[Tensor, _Owed] = {}  # in the same order on all ranks
        self._marks: dict[Tensor, Tensor | float] = {}
        self._versions: dict[Tensor, int] = {}
        self._passes_since_step, self._may_explain = 0, not any(one.rank() for one in backends)
        self._undo = [
            _patches.BEFORE_STEP.add_method(self._before_step),
            _patches.AFTER_STEP.add_method(self._after_step),
            _patches.CLIPPING.add_method(self._note_clipping),
        ]

    def owe(self, parameters: Iterable[Tensor], drop: Drop, is_visible: bool) -> None:
        """Notes that sums are kept for these parameters. _Owed explains the other arguments."""
        self._owed.update(dict.fromkeys(parameters, _Owed(drop, is_visible)))

    def settle(self, parameters: Iterable[Tensor]) -> None:
        """Notes that no sums are kept for these parameters any more."""
        for parameter in parameters:
            self._owed.pop(parameter, None)
            self._marks.pop(parameter, None)
            self._versions.pop(parameter, None)

    def _visible(self) -> list[Tensor]:
        """Returns the parameters whose .grad lacks a kept sum."""
        return [parameter for parameter, owed in self._owed.items() if owed.is_visible]

    def begin_pass(self, is_early: bool, parameters: Iterable[Tensor]) -> None:
        """Drops the sums of gradients that the program has thrown away. Call it on all ranks.

        Raises RuntimeError if the program has changed an incomplete gradient in another way.

        is_early: The framework says that this backward pass is not the last of its step.
        parameters: Some whose gradients this pass will add to. They show whether it accumulates.
        """
        self._drop_cleared()
        self._may_explain &= not is_early
        if self._may_explain and self._passes_since_step > 0:
            gradients = map(_local_gradient, parameters)
            if any(one is not None and one.any() for one in gradients):
                self._may_explain = False
                signs.explain(self._how_to_sign)
        self._passes_since_step += 1

    def end_pass(self) -> None:
        """Remembers what the incomplete gradients look like. Call it when they are all in place."""
        visible = self._visible()
        self._marks = dict(zip(visible, _magnitudes(visible)))
        self._versions = {parameter: _version(parameter) for parameter in visible}

    def overlooking(self, parameters: Sequence[Tensor], write: Callable[[], _Result]) -> _Result:
        """Calls FSDP's `write`, and does not blame the program for its writes to the gradients."""
        before = {one: _version(one) for one in parameters if one in self._versions}
        result = write()
        for parameter, version in before.items():
            self._versions[parameter] += _version(parameter) - version
        return result

    def _note_clipping(self, parameters: list[Tensor], max_norm: float, _: Tensor) -> float:
        """Counts a clipping as a write, which PyTorch does not for a list of DTensors."""
        for parameter in self._versions.keys() & parameters:
            self._versions[parameter] = -1
        return max_norm

    def _look(self, parameters: Sequence[Tensor]) -> list[int | None]:
        """Returns what this rank's shards show of each parameter's gradient since end_pass()."""
        before = [self._marks.get(parameter, _UNKNOWN) for parameter in parameters]
        numbers = _numbers([*before, *_magnitudes(parameters)])
        written = [self._versions.get(one) != _version(one) for one in parameters]
        return list(map(_evidence, numbers[: len(before)], numbers[len(before) :], written))

    def _drop_cleared(self) -> None:
        """Implements the first part of begin_pass(). It is collective if a .grad is incomplete."""
        if not (visible := self._visible()):
            return
        rows = [[found == kind for kind in range(3)] for found in self._look(visible)]
        votes = torch.tensor(rows, dtype=torch.uint8, device="cpu")
        for backend in self._backends:
            _groups.all_reduce(backend, votes, "max")
        dropped, intact, changed = votes.bool().unbind(1)
        if (changed | (dropped & intact)).any():
            raise RuntimeError(
                "gradients were clipped, unscaled or otherwise changed before the last micro-batch "
                f"of their step. {_UNTIL_LAST} Change them after that one, or throw them away with "
                "zero_grad() on all ranks"
            )
        if dropped.any() and not intact.any():  # Gradients that were all zeros show nothing.
            dropped.fill_(True)
        by_module = collections.defaultdict(list)
        for parameter, is_dropped in zip(visible, dropped.tolist()):
            if is_dropped:
                by_module[self._owed[parameter].drop].append(parameter)
        for drop, parameters in by_module.items():
            self.settle(parameters)
            drop(parameters)

    def is_unfinished(self) -> bool:
        """Returns whether sums are kept that the program has not thrown away. Not collective."""
        visible = self._visible()
        return len(visible) < len(self._owed) or not {_INTACT, _CHANGED}.isdisjoint(
            self._look(visible)
        )

    def keeps_sums(self) -> bool:
        """Does what is_unfinished() does, with one answer for all ranks. It may be collective."""
        if not _devices.is_capturing():
            self._drop_cleared()
        return bool(self._owed)

    def _before_step(self, optimizer: Any, arguments: Sequence[Any], keywords: Any) -> None:
        """Checks an optimizer step, unless it has a closure, which may still run the last pass."""
        if not any(map(callable, (*arguments[1:], *keywords.values()))):
            self._require_complete(optimizer)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Checks an optimizer step that had a closure, and begins to count passes anew."""
        self._passes_since_step = 0
        self._require_complete(optimizer)

    def _require_complete(self, optimizer: Any) -> None:
        """Raises RuntimeError if sums are kept for a parameter of `optimizer`."""

        def lacks_sums() -> bool:
            """Returns whether that is so, as far as is known."""
            groups = optimizer.param_groups if self._owed else ()
            return any(one in self._owed for group in groups for one in group["params"])

        if not lacks_sums() or is_initialising_optimizer():
            return
        self._drop_cleared()
        if lacks_sums():
            raise RuntimeError(
                "optimizer.step() was called, but the last backward pass was marked as one that "
                f"more micro-batches follow. {_UNTIL_LAST} Run a step's last micro-batch with "
                "gradient synchronisation on, and under Accelerate with sync_gradients true, also "
                "if the step is shorter than the others"
            )

    def close(self) -> None:
        """Stops watching."""
        for undo in self._undo:
            undo()
        self._owed, self._marks, self._versions = {}, {}, {}
