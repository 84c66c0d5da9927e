"""Hands each gradient of a compiled step to Python when it exists, where it lies."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, Protocol, cast, runtime_checkable

import numpy as np

from .buffers import Buffer, can_use_gpus
from .depths import depths_of, is_in_inner_function
from .private import Arrays, Emitter, HostCall, bind, jax

# XLA orders the calls of a step by these results, whose values mean nothing.
_TICKET = jax.core.ShapedArray((), np.dtype(np.uint8))


class Step(Protocol):
    """The callbacks of a step. Equal ones share a compiled program.

    If the program fails, begin() may get no finish().
    """

    def begin(self, first: Arrays, depths: Sequence[int], on_device: bool) -> None:
        """Runs after all earlier calls of Tersum.

        depths: for each gradient a number that is larger if the gradient exists later.
        on_device: whether the gradients will be on a GPU, which is the current one in all calls.
        """

    def offer(self, index: int, gradient: Buffer) -> None:
        """Lends a gradient that exists before the last ones, on any thread and in any order."""

    def finish(self, numbers: Arrays, gradients: Sequence[Buffer]) -> None:
        """Lends all gradients, also those that were offered. It overwrites them and `numbers`."""


@runtime_checkable
class CopyingStep(Protocol):
    """A Step that needs no gradient again after its offer, since it has made a copy."""

    def copy_of(self, index: int) -> Buffer:
        """Returns that copy, which finish() gets in the gradient's place."""


@dataclasses.dataclass(frozen=True)
class StepCall:
    """Runs a Step, eagerly or from a compiled program. Errors are as for HostCall.

    takes_gpu_memory: if False, a GPU's gradients are copied to the host when the last one exists.
    """

    name: str
    step: Step
    takes_gpu_memory: bool = True

    def __call__(
        self, first: Sequence[Any], numbers: Sequence[Any], gradients: Sequence[Any]
    ) -> tuple[list[jax.Array], list[jax.Array]]:
        """Returns `numbers` and `gradients` as the step's finish() has left them.

        `first` and `numbers` are small arrays. No gradient is offered before `first` exist.
        """
        lowering = _Lowering(self.name, self.step, self.takes_gpu_memory, len(first), len(numbers))
        results = bind([*first, *numbers, *gradients], lowering)
        return lowering.split(results)[1:]


@dataclasses.dataclass(frozen=True)
class _Lowering:
    """Emits the calls of a step whose operands begin with so many `first` and `numbers`."""

    name: str
    step: Step
    takes_gpu_memory: bool
    first: int
    numbers: int
    shapes = None

    def split(self, items: Sequence[Any]) -> tuple[list[Any], list[Any], list[Any]]:
        """Returns the items that stand for `first`, for `numbers` and for the gradients."""
        end = self.first + self.numbers
        return list(items[: self.first]), list(items[self.first : end]), list(items[end:])

    def lower(self, emitter: Emitter, operands: Sequence[Any]) -> Sequence[Any]:
        """Emits the step, and returns its results."""
        is_usable = emitter.platform == "cpu" or (self.takes_gpu_memory and can_use_gpus())
        if not (emitter.lends and is_usable):
            return HostCall(self.name, self._run_on_copies).lower(emitter, operands)
        types = emitter.types
        values = self.split(operands)[2]
        depths = depths_of(values, emitter.module)
        # The last gradients gain nothing by leaving early, and so need no copy.
        deepest = max(depths, default=0) or int(is_in_inner_function())
        early = sorted((i for i, d in enumerate(depths) if d < deepest), key=depths.__getitem__)
        begin = functools.partial(self._begin, depths)
        tickets = []
        if early:
            begun = emitter.lend(begin, operands[: self.first], types[: self.first], [_TICKET])
            for index in early:
                offer = functools.partial(self._offer, index)
                given = [values[index], *begun], [self.split(types)[2][index], _TICKET]
                tickets += emitter.lend(offer, *given, [_TICKET], is_ordered=False)
        # On a CPU, XLA maps the memory of all that it holds at once anew in each step, which takes
        # longer than a step's copies. So it gets these back one by one, and can reuse the memory.
        is_freed = emitter.platform == "cpu" and isinstance(self.step, CopyingStep)
        start, freed = self.first + self.numbers, early if is_freed else []
        kept = sorted(set(range(len(operands))) - {start + index for index in freed})
        finish = functools.partial(self._finish, None if early else begin, frozenset(freed))
        # A scheduler that follows operands depth first meets the offers in their order.
        kept_types = [types[place] for place in kept]
        given = [*tickets, *(operands[i] for i in kept)], [_TICKET] * len(tickets) + kept_types
        results = dict(zip(kept, emitter.lend(finish, *given, kept_types, in_place=True)))
        for index in reversed(freed):
            collect = functools.partial(self._collect, index)
            (results[start + index],) = emitter.lend(collect, [], [], [types[start + index]])
        return [results[place] for place in range(len(operands))]

    def _run_on_copies(self, _inputs: Arrays, outputs: Arrays) -> None:
        first, numbers, gradients = self.split(outputs)
        self.step.begin(first, [0] * len(gradients), False)
        self.step.finish(numbers, [Buffer.of(one) for one in gradients])

    def _begin(self, depths: Sequence[int], stream: int | None, inputs: Any, _: Any) -> None:
        first = [np.array(Buffer.lent(one, stream)) for one in inputs]
        self.step.begin(first, depths, stream is not None)

    def _offer(self, index: int, stream: int | None, inputs: Any, _: Any) -> None:
        self.step.offer(index, Buffer.lent(inputs[0], stream))

    def _copy_of(self, index: int) -> Buffer:
        return cast(CopyingStep, self.step).copy_of(index)

    def _finish(
        self, begin: Any, freed: frozenset[int], stream: int | None, _: Any, outputs: Any
    ) -> None:
        first, numbers, lent = self.split(outputs)
        if begin:
            begin(stream, first, ())
        targets = [Buffer.lent(one, stream) for one in numbers]
        values, rest = [np.array(one) for one in targets], iter(lent)
        gradients = [
            self._copy_of(index) if index in freed else Buffer.lent(next(rest), stream)
            for index in range(len(lent) + len(freed))
        ]
        self.step.finish(values, gradients)
        for target, value in zip(targets, values):
            target.write(value)

    def _collect(self, index: int, stream: int | None, _: Any, outputs: Any) -> None:
        Buffer.lent(outputs[0], stream).write(self._copy_of(index))
