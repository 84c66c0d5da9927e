"""Starts the delta all-gather of the next module while the present one computes its forward pass.

Such an early all-gather is a guess. It is used only if the framework asks for that module next, and
no rank's shard has changed meanwhile. So the weights have the bits that they have without it.

All ranks of a group make the same all-gathers in the same order. A guess depends only on that order
and on flags that the ranks have agreed on, so all of them guess alike.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module

from ... import _devices, _patches, _torch_private
from .delta import Deltas, bytes_of

# A larger module runs ahead only where the backward pass needs its memory anyway.
_SMALL_BYTES = 24 << 20
_COMPARED_BYTES = 16 << 20  # at a time, which bounds the temporary memory
_PATIENCE_GROWTH, _MOST_PATIENCE = 4, 1024


class Gatherable(Protocol):
    """The weights of one sharded module, as its framework gathers them."""

    key: str

    def early_bytes(self) -> int:
        """Returns the size of the gathered weights, or 0 if they must not be gathered early now."""

    def fits_in_training(self) -> bool:
        """Returns whether a training step holds these weights beside another module's anyway."""

    def start_early(self) -> tuple[dist.Work, Tensor]:
        """Starts the all-gather, unseen by the framework. Returns its Work, and the shard sent."""

    def has_changed(self, sent: Tensor) -> bool:
        """Returns whether the shard that the framework would send now differs from `sent`."""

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


def _batches(tensors: Iterable[Tensor]) -> Iterator[list[Tensor]]:
    """Yields the bytes of the tensors in order, as lists of views of limited total size."""
    batch: list[Tensor] = []
    size = 0
    for tensor in tensors:
        for part in bytes_of(tensor.contiguous()).split(_COMPARED_BYTES) if tensor.numel() else ():
            if size + len(part) > _COMPARED_BYTES:
                yield batch
                batch, size = [], 0
            batch.append(part)
            size += len(part)
    if batch:
        yield batch


def differs(sent: Tensor, tensors: Sequence[Tensor]) -> bool:
    """Returns whether the bytes of `sent` differ from those of `tensors`, laid end to end.

    It compares on their device, and waits once for the current stream.
    """
    if sent.nbytes != sum(one.nbytes for one in tensors):
        return True
    rest, largest = bytes_of(sent), []
    for batch in _batches(tensors):
        size = sum(map(len, batch))
        largest.append(torch.cat(batch).bitwise_xor_(rest[:size]).amax())
        rest = rest[size:]
    if not largest:
        return False
    found = torch.stack(largest).to("cpu", non_blocking=True)
    if not sent.is_cpu:
        _devices.current_stream(sent.device).synchronize()
    return any(found.tolist())


class Ahead:
    """Guesses the next all-gather of a model's forward pass in one process group, and starts it.

    It looks one module ahead, and no guess outlasts its pass. It does not keep the model alive.
    """

    def __init__(self, deltas: Deltas, roots: Iterable[Module]) -> None:
        """Registers hooks that tell where passes begin and end, until close(). Collective.

        deltas: Gathers the weights. If it lacks a copy of some, nothing is guessed, because a wrong
            guess would send them whole.
        roots: A call of one of these modules is a pass, unless it lies inside another pass.
        """
        self.deltas = deltas
        self._weights: weakref.WeakValueDictionary[str, Gatherable] = weakref.WeakValueDictionary()
        self._successors: dict[tuple[str, int], _Successor] = collections.defaultdict(_Successor)
        self._calls: collections.Counter[str] = collections.Counter()  # in this pass
        self._last: _Successor | None = None  # that of the latest all-gather
        self._guesses: list[_Guess] = []  # two only during a vote
        self._root: int | None = None  # the id of the module whose pass is running
        self._has_gradients = False
        self._all_have_gradients: bool | None = None
        self._hooks: list[Any] = []
        if not deltas.keeps_all():
            return
        # A first vote loads kernels and allocates, which waits for the whole GPU. So it comes now.
        byte = torch.zeros(1, dtype=torch.uint8, device=deltas.device)
        deltas.vote(differs(byte, [byte]))()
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
            self._root, self._all_have_gradients = id(root), None
            self._has_gradients = torch.is_grad_enabled()

    @_patches.uncompiled
    def _end(self, root: Module, *_: Any) -> None:
        """Ends the pass of `root`, also after an exception, and drops a guess that is left."""
        if self._root == id(root) and not _torch_private.is_in_backward():
            self._root = None
            self._drop()

    def note_other(self) -> None:
        """Announces an all-gather that is no module's own in a forward pass, and drops any guess.

        Examples are those of the backward pass, of the user's prefetching and of unshard().
        """
        self._drop()
        if self._last is not None:
            self._last.note(None)
        self._last = None

    # Selective activation checkpointing would take our operations for the module's own.
    @_torch_private.outside_of_transforms()
    def take(self, weights: Gatherable) -> dist.Work | None:
        """Announces that a module needs `weights` for its forward pass. Collective.

        Returns the Work of their early all-gather, if that has sent the present shard of every
        rank. Otherwise it returns None, and the caller gathers them.
        """
        if self._root is None or _torch_private.is_in_backward():
            self.note_other()
            return None
        if self._last is not None:
            self._last.note(weights.key if self._calls else None)
        self._weights[weights.key] = weights
        self._calls[weights.key] += 1
        self._last = self._successors[weights.key, self._calls[weights.key]]
        if not self._guesses:
            return None
        guess = self._guesses[0]
        if guess.weights is not weights:
            self._vote_against(guess.sent)
        elif self._vote_on(guess):
            del self._guesses[0]
            guess.source.judge(True)
            return guess.work
        self._drop_oldest()
        return None

    def _vote_on(self, guess: _Guess) -> bool:
        """Returns whether no rank's shard has changed since `guess` was sent. Collective.

        While the votes travel it starts the next guess, if that needs little memory.
        """
        following, size = self._following()
        goes_on = following is not guess.weights and 0 < size <= _SMALL_BYTES
        result = self.deltas.vote(guess.weights.has_changed(guess.sent), goes_on)
        if goes_on:
            self._start(following)
        return not result()[0]

    def _vote_against(self, like: Tensor) -> None:
        """Tells the other ranks that this one needs another module than was guessed. Collective.

        like: A tensor on the device of the weights.
        """
        if self.deltas.vote(True, False)()[1]:
            # The ranks run different modules, and some have gone on. This call fails with theirs,
            # so that the next one meets their next, and tells all ranks which keys differ.
            output = like.new_zeros(self.deltas.size)
            with contextlib.suppress(dist.DistBackendError):
                self.deltas.all_gather("no module", output, like.new_zeros(1)).wait()

    @_torch_private.outside_of_transforms()
    def go_on(self) -> None:
        """Starts the all-gather that will probably come next, unless take() has. Collective.

        Call it once after take(), when the module has its weights and before it computes.
        """
        if not self._guesses:
            weights, size = self._following()
            is_large = size > _SMALL_BYTES
            if size and (not is_large or (weights.fits_in_training() and self._is_training())):
                self._start(weights)

    def _following(self) -> tuple[Any, int]:
        """Returns the Gatherable that will probably come next and its bytes, or else 0 bytes."""
        last = self._last
        if last is None or last.key is None or last.streak < last.patience:
            return None, 0
        weights = self._weights.get(last.key)
        return weights, 0 if weights is None else weights.early_bytes()

    def _start(self, weights: Gatherable) -> None:
        """Starts the early all-gather of `weights`, which _following() has named."""
        assert self._last is not None
        self._guesses.append(_Guess(weights, *weights.start_early(), self._last))

    def _is_training(self) -> bool:
        """Returns whether all ranks run this pass with gradients. Collective, once in a pass."""
        if self._all_have_gradients is None:
            self._all_have_gradients = not self.deltas.vote(not self._has_gradients)()[0]
        return self._all_have_gradients

    def _drop_oldest(self) -> None:
        """Waits for the oldest guess, and frees it as a wrong one."""
        guess = self._guesses[0]
        with contextlib.suppress(dist.DistBackendError):  # a lost rank fails the next call too
            guess.work.wait()
        del self._guesses[0]
        guess.source.judge(False)
        self.deltas.count_as_needless(guess.sent.nbytes)
        guess.weights.free_early()

    def _drop(self) -> None:
        """Waits for all guesses, and frees them as wrong ones."""
        while self._guesses:
            self._drop_oldest()

    def close(self) -> None:
        """Removes the hooks, drops any guess, and closes `deltas`."""
        while self._hooks:
            self._hooks.pop().remove()
        self._root = None
        self.note_other()
        self.deltas.close()
