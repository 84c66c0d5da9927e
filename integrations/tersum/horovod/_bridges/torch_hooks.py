"""Finds the gradients that apply() will get, while PyTorch's backward pass makes them.

That is a guess from the last step: a variable whose `.grad` went to apply() untouched after so many
backward passes will do so again. The program keeps its own gradients, and may do anything to them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils.weak import TensorWeakRef

from ..._tensors import GradientHook, can_be_trained, guard, release
from ..._torch_private import has_aliases, version_of
from .._host.early import Backward, Site
from .._host.sources import Source


class _Seen:
    """A tensor in `.grad`. Any use counts as a change, since one through `.data` has no trace."""

    def __init__(self, gradient: torch.Tensor) -> None:
        self.tensor: Any = TensorWeakRef(gradient)
        is_plain = type(gradient) is torch.Tensor and not gradient.is_sparse
        # Nor has a change through another tensor in its memory, such as one that a hook has kept.
        self.is_untouched = is_plain and not has_aliases(gradient)
        self.version = -1  # It also counts changes by code that bypasses the guard.

    def touch(self) -> None:
        self.is_untouched = False
        release(self.tensor())


class _Watch:
    """Follows the `.grad` of one variable, for all optimizers that apply it."""

    def __init__(self, parameter: torch.Tensor) -> None:
        self.passes = 0  # the backward passes that have reached it
        self.guesses: weakref.WeakSet[Guess] = weakref.WeakSet()
        self._seen: _Seen | None = None
        if parameter.grad is not None:
            self._seen = _Seen(parameter.grad)
            self._seen.touch()
        GradientHook(parameter, self._arrive)

    def _arrive(self, parameter: torch.Tensor) -> None:
        self.passes += 1
        gradient = parameter.grad
        if gradient is None or not self.guesses:
            return
        release(gradient)
        if self._seen is None or self._seen.tensor() is not gradient:
            self._seen = _Seen(gradient)
        if self._seen.is_untouched:
            self._seen.version = version_of(gradient)
            for guess in list(self.guesses):
                guess.arrive(self, gradient)
            guard(gradient, self._seen.touch)

    def take(self, gradient: Any) -> bool:
        """Returns whether `gradient` is just what the last backward pass has left in `.grad`."""
        seen = self._seen
        if seen is None or gradient is None or seen.tensor() is not gradient:
            return False
        is_untouched = seen.is_untouched
        seen.touch()
        return is_untouched and version_of(gradient) == seen.version


_watches: weakref.WeakKeyDictionary[Source, _Watch] = weakref.WeakKeyDictionary()
_guesses: weakref.WeakSet[Guess] = weakref.WeakSet()


def forget_guesses() -> None:
    """Makes all optimizers wait for their next apply(), since a new one may have replaced them."""
    for guess in _guesses:
        guess.due = {}


class Guess:
    """Offers the gradients that one optimizer is expected to get, each as soon as it exists."""

    def __init__(self, offer: Callable[[Backward, int, torch.Tensor], None]) -> None:
        # For each variable its index, and its count of passes when the gradient is complete.
        self.due: dict[_Watch, tuple[int, int]] = {}
        self._offer = offer
        self._backward: Backward | None = None
        self._offered: dict[_Watch, int] = {}  # with the count of passes at that time
        self._passes: weakref.WeakKeyDictionary[Source, int] = weakref.WeakKeyDictionary()
        _guesses.add(self)

    def arrive(self, watch: _Watch, gradient: torch.Tensor) -> None:
        """Offers a gradient if this backward pass is expected to be its last."""
        index, passes = self.due.get(watch, (0, -1))
        if passes == watch.passes and self._backward is not None:
            self._offered[watch] = passes
            self._offer(self._backward, index, gradient)

    def judge(
        self,
        sources: Sequence[Source],
        parameters: Sequence[torch.Tensor],
        gradients: Sequence[Any],
        scale: float,
    ) -> Backward | None:
        """Returns the pass that has offered these very gradients, if any, and guesses the next."""
        last, offered = self._backward, self._offered
        is_same_site = last is not None and last.site.sources == list(sources)
        is_steady = last is None or (is_same_site and last.scale == scale)
        due, untouched = {}, set()
        for index, (source, parameter, gradient) in enumerate(zip(sources, parameters, gradients)):
            if not (source.is_variable and parameter.is_leaf and can_be_trained(parameter)):
                continue
            if source not in _watches:
                _watches[source] = _Watch(parameter)
            watch = _watches[source]
            watch.guesses.add(self)
            before, self._passes[source] = self._passes.get(source), watch.passes
            if watch.take(gradient):
                untouched.add(watch)
            # A gradient that is missing in this step may come in the next, as with experts.
            if gradient is None or (before is None and gradient is parameter.grad):
                due[watch] = index, watch.passes + 1
            elif before is not None and watch in untouched:
                due[watch] = index, 2 * watch.passes - before
        is_right = all(one in untouched and one.passes == passes for one, passes in offered.items())
        site = last.site if last and is_same_site else Site(sources, applies=True)
        self._backward = Backward(site, last.number + 1 if last else 0, scale)
        self.due, self._offered = due if is_steady else {}, {}
        return last if is_steady and is_right else None
