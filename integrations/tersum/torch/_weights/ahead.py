"""Starts the delta all-gathers of the next modules while the present one computes a forward pass.

Such an early all-gather is a guess. It is used only if the framework asks for that module next, and
no rank's shard has changed meanwhile. So the weights have the bits that they have without it.

All ranks of a group make the same all-gathers in the same order. A guess depends only on that order
and on the outcome of their votes, so all of them guess alike.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module

from ... import _patches, _torch_private
from .delta import Deltas, Shards
from .votes import Outcome, Verdict, Votes

_MOST_GUESSES = 3  # One is being found and packed, one is on the link, and one is being applied.
_PATIENCE_GROWTH, _MOST_PATIENCE = 4, 1024


class Gatherable(Protocol):
    """The weights of one sharded module, as its framework gathers them."""

    key: str

    def early_bytes(self) -> int:
        """Returns the size of the gathered weights, or 0 if they must not be gathered early now."""

    def room_in_training(self) -> int:
        """Returns the bytes that a step holds anyway for this module, beside the previous one.

        These are its weights if the backward pass holds both modules, and its unsharded gradient.
        """

    def start_early(self) -> tuple[dist.Work, Tensor]:
        """Starts the all-gather, unseen by the framework. Returns its Work, and the shard sent."""

    def shards(self) -> Shards:
        """Returns what the framework would send now, for a comparison with the shard sent."""

    def free_early(self) -> None:
        """Frees the output of the early all-gather, which has ended and is of no use."""


@dataclasses.dataclass
class _Successor:
    """Remembers which module has followed one call of a module in the last forward passes."""

    key: str | None = None  # None stands for the end of the pass, or an all-gather of another kind
    streak: int = 0  # the passes in a row in which it has followed
    patience: int = 1  # the streak that a guess needs

    def note(self, key: str | None) -> None:
        """Notes that `key` has followed in this pass."""
        self.key, self.streak = key, self.streak + 1 if key == self.key else 1

    def judge(self, was_right: bool) -> None:
        """Makes guesses rarer after a wrong one, and slowly more frequent after right ones."""
        if was_right:
            self.patience = max(1, self.patience - 1)
        else:
            self.streak, self.patience = 0, min(_MOST_PATIENCE, _PATIENCE_GROWTH * self.patience)


class _Guess(NamedTuple):
    """An early all-gather that the framework has not asked for yet."""

    weights: Gatherable
    work: dist.Work
    sent: Tensor  # this rank's part of the output
    source: _Successor
    size: int  # the bytes of the output


class Ahead:
    """Guesses the next all-gathers of a forward pass in one process group, and starts them.

    It looks as far ahead as the budget allows, and further where the backward pass needs that
    memory anyway. No guess outlasts its pass. It does not keep the model alive.
    """

    def __init__(self, deltas: Deltas, roots: Iterable[Module]) -> None:
        """Registers hooks that tell where passes begin and end, until close(). Collective.

        deltas: Gathers the weights. If it lacks a copy of most, nothing is guessed, because a wrong
            guess would send them whole.
        roots: A call of one of these modules is a pass, unless it lies inside another pass.
        """
        self.deltas, self._votes = deltas, Votes(deltas)
        self._weights: weakref.WeakValueDictionary[str, Gatherable] = weakref.WeakValueDictionary()
        self._successors: dict[tuple[str, int], _Successor] = collections.defaultdict(_Successor)
        self._calls: collections.Counter[str] = collections.Counter()  # in this pass
        self._last: _Successor | None = None  # that of the latest all-gather
        self._guesses: list[_Guess] = []  # in the order in which the pass should need them
        self._root: int | None = None  # the id of the module whose pass is running
        self._kind = Verdict.INFERENCE  # that of the running pass on this rank
        self._verdict = Verdict.OTHER  # that of all ranks on the latest all-gather
        self._open: tuple[Gatherable, Callable[[], Outcome]] | None = None  # a vote for go_on()
        self._hooks: list[Any] = []
        if not deltas.keeps_most():
            return
        deltas.vote(0)()  # The first vote makes a communicator, so it comes before any pass.
        for root in roots:
            self._hooks.append(root.register_forward_pre_hook(self._begin, prepend=True))
            self._hooks.append(root.register_forward_hook(self._end, always_call=True))

    @_patches.uncompiled
    def _begin(self, root: Module, *_: Any) -> None:
        """Begins a pass. One rank may run it alone, so nothing is learned before an all-gather."""
        # The same root again means that an interrupt has ended its last pass without the hook.
        if self._root in (None, id(root)) and not _torch_private.is_in_backward():
            self._drop()
            self._calls.clear()
            self._root = id(root)
            self._kind = Verdict.TRAINING if torch.is_grad_enabled() else Verdict.INFERENCE

    @_patches.uncompiled
    def _end(self, root: Module, *_: Any) -> None:
        """Ends the pass of `root`, also after an exception, and drops a guess that is left."""
        if self._root == id(root) and not _torch_private.is_in_backward():
            self._root = None
            self._drop()

    def interrupt(self) -> None:
        """Drops any guess, and notes that no module's own all-gather follows the latest one."""
        self._drop()
        if self._last is not None:
            self._last.note(None)
        self._last = self._open = None

    def note_other(self, weights: Gatherable) -> None:
        """Announces an all-gather of `weights` that is not for their own forward pass. Collective.

        Examples are those of the backward pass, of the user's prefetching and of unshard().
        """
        if _torch_private.is_in_backward():
            self._votes.skip()
        elif self._guesses:
            self._decide(weights, Verdict.OTHER)
        elif self._hooks:
            self._votes.cast_other()
        self.interrupt()

    def take(
        self, weights: Gatherable, meanwhile: Callable[[], None] | None = None
    ) -> dist.Work | None:
        """Announces that a module needs `weights` for its forward pass. Collective.

        Returns the Work of their early all-gather, if that has sent the present shard of every
        rank. Otherwise it returns None, and the caller gathers them.

        meanwhile: May be called while the votes travel, to unpack the early all-gather. If that
            then proves wrong, `weights.free_early()` must undo it.
        """
        if self._root is None or _torch_private.is_in_backward():
            self.note_other(weights)
        elif self._guesses:
            return self._decide(weights, self._kind, meanwhile)
        else:  # the vote travels beside the caller's all-gather
            self._open = weights, self._votes.cast(self._kind)
        return None

    def _learn(self, weights: Gatherable) -> None:
        """Notes that the forward pass has come to the module of `weights`."""
        if self._last is not None:
            self._last.note(weights.key if self._calls else None)
        self._weights[weights.key] = weights
        self._calls[weights.key] += 1
        self._last = self._successors[weights.key, self._calls[weights.key]]

    def _decide(
        self, weights: Gatherable, verdict: Verdict, meanwhile: Callable[[], None] | None = None
    ) -> dist.Work | None:
        """Returns the Work of the guess if all ranks can use it for `weights`, or else drops it.

        It is collective. While the votes travel it starts one more guess, if that fits. The later
        guesses stay only if the pass has kept its order.

        verdict: Why this rank needs `weights`.
        meanwhile: As in take().
        """
        guess = self._guesses[0]
        is_guessed, is_own = guess.weights is weights, verdict is not Verdict.OTHER
        found = self._following() if is_guessed else None
        self._learn(weights)
        if is_own and not is_guessed:
            verdict = Verdict.STALE
        compared = (guess.sent, weights.shards()) if is_own and is_guessed else None
        outcome = self._votes.cast(verdict, found is not None and is_own, compared)
        if found and is_own:
            self._start(*found)
        if meanwhile is not None and verdict < Verdict.STALE:
            meanwhile()
        self._verdict, has_gone_on = outcome()
        if has_gone_on and not found:
            self._fail_with_the_others(guess.sent)
        elif has_gone_on and found and not is_own:
            self._start(*found)
        if self._verdict < Verdict.STALE:
            del self._guesses[0]
            guess.source.judge(True)
            return guess.work
        if self._verdict is Verdict.OTHER:
            self.interrupt()
        else:
            self._drop(only_oldest=is_guessed)
        return None

    @_torch_private.outside_of_transforms()
    def _fail_with_the_others(self, like: Tensor) -> None:
        """Meets the guess of ranks that run another module than this one. Collective.

        This all-gather fails with theirs, so that the next one meets their next, and tells all
        ranks which keys differ.

        like: A tensor on the device of the weights.
        """
        output = like.new_zeros(self.deltas.size)
        with contextlib.suppress(dist.DistBackendError):
            self.deltas.all_gather("no module", output, like.new_zeros(1)).wait()

    def go_on(self) -> None:
        """Starts the all-gathers that will probably come next. Collective.

        Call it once after take(), when the module has its weights and before it computes.
        """
        if self._open is not None:
            (weights, outcome), self._open = self._open, None
            self._verdict = outcome().verdict
            if self._verdict is Verdict.OTHER:
                self.interrupt()
            else:
                self._learn(weights)
        while len(self._guesses) < _MOST_GUESSES and (found := self._following()):
            self._start(*found)

    def _following(self) -> tuple[Gatherable, _Successor, int] | None:
        """Returns what will probably follow the guesses, its source and its bytes, if it fits."""
        guessed, source = [one.weights for one in self._guesses], self._last
        if guessed:
            source = self._successors[guessed[-1].key, self._calls[guessed[-1].key] + 1]
        if source is None or source.key is None or source.streak < source.patience:
            return None
        weights = self._weights.get(source.key)
        if weights is None or weights in guessed or not (size := weights.early_bytes()):
            return None
        room = self.deltas.budget.ahead
        if self._verdict is Verdict.TRAINING:
            room += [*guessed, weights][0].room_in_training()
        fits = sum(one.size for one in self._guesses) + size <= room
        return (weights, source, size) if fits else None

    # Selective activation checkpointing would take our operations for the module's own.
    @_torch_private.outside_of_transforms()
    def _start(self, weights: Gatherable, source: _Successor, size: int) -> None:
        """Starts the early all-gather that _following() has named."""
        self._guesses.append(_Guess(weights, *weights.start_early(), source, size))

    def _drop(self, only_oldest: bool = False) -> None:
        """Waits for the guesses, and frees them. The oldest counts as a wrong one."""
        if self._guesses:
            self._guesses[0].source.judge(False)
        for guess in self._guesses[: 1 if only_oldest else None]:
            with contextlib.suppress(dist.DistBackendError):  # a lost rank fails the next call too
                guess.work.wait()
            del self._guesses[0]
            self.deltas.count_as_needless(guess.sent.nbytes)
            guess.weights.free_early()

    def close(self) -> None:
        """Removes the hooks, drops any guess, and closes `deltas`."""
        while self._hooks:
            self._hooks.pop().remove()
        self._root = None
        self.interrupt()
        self.deltas.close()
