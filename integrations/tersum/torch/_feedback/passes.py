"""Applies the one rule for loops to a model of DDP, FSDP or DeepSpeed, and carries its vote.

A rank whose optimizers have stepped in the ordinary way knows the verdict, and does not wait for
the vote.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ... import _devices, _patches, _torch_private
from ..._feedback.loops import Doubt, LoopWatch, hurries, require_agreement
from ..._output import Log
from .. import _agreement, _groups
from .._counters import Hosts, _own_host
from .._errors import translated
from .._gradients import guard
from .parts import SourceParts

_SURE_ROOM = 1 << 30  # So many bytes of residuals are copied without a look at a host's memory.


class Passes(LoopWatch):
    """Watches the loop of one model whose compressors remember values between steps."""

    def __init__(
        self, parts: SourceParts, backends: Sequence[_groups.Backend], optimizers: Iterable[Any]
    ) -> None:
        """Starts to watch the program, until close(). It does not communicate.

        backends: An all-reduce on each in turn must reach all ranks of the model.
        optimizers: Some of the model's optimizers. It finds the others.
        """
        super().__init__(parts, optimizers, is_first=not any(one.rank() for one in backends))
        self.source, self._backends = parts.source, backends
        self._sizes, self._may_run_out_of_inputs = parts.sizes, parts.may_run_out_of_inputs
        self._last_vote: tuple[Any, Tensor] | None = None  # one for which some rank did not wait
        self.is_fetched = False  # Rank 0 may fetch the other ranks' state at any time.
        self._release: _groups.Pending | None = None  # It ends when rank 0 has applied the pass.
        self._has_pass = self._has_checked_room = False
        self._never_raises = _agreement.is_attached()
        for patch in _patches.CAPTURE_BEGIN if self._never_raises else ():
            if patch.exists:  # hand_back() cannot look at gradients during a capture.
                self._listen(patch, self.look)

    def names(self) -> dict[Tensor, str]:
        """Returns a name for each parameter, which tells its place, its size and its shards."""
        shards = 1 if self._parts.is_replicated else math.prod(b.size() for b in self._backends)
        return {one: f"{i} of {size} in {shards}" for i, (one, size) in enumerate(self._sizes())}

    def _reduce(self, table: Tensor) -> Tensor | None:
        """Returns the votes of all ranks, or None if one does not wait for them. Collective."""
        is_known = hurries(table)
        for backend in self._backends:
            result = table.clone()
            work = _groups.start(backend, "all_reduce", result, op="max")
            if not is_known:
                work.wait()
                table = result
            if self._parts.is_replicated and hurries(table):
                self._last_vote = work, result
        return None if hurries(table) else table

    def _start_release(self) -> _groups.Pending:
        """Starts the message by which rank 0 says that it no longer needs the earlier state."""
        word = torch.zeros(1, dtype=torch.uint8, device="cpu")
        return _groups.start(self._backends[0], "broadcast", word, 0)

    def after_update(self, optimizer: Any, is_skipped: bool = False) -> None:
        """Does what LoopWatch does. Once the pass is applied, rank 0 releases the other ranks."""
        super().after_update(optimizer, is_skipped)
        if self._has_pass and self._release is None and self.has_state and not self.may_undo:
            with contextlib.suppress(ReferenceError, dist.DistError):  # The next pass reports it.
                if self.source.overlap is None and not self._may_run_out_of_inputs():
                    self._release = self._start_release()

    def wait_for_rank_0(self) -> None:
        """Keeps the state from before the last pass until rank 0 has applied that. Collective.

        Rank 0 may save before its update, while the others run ahead. Its message has had the whole
        forward pass to arrive. Without an update, the vote makes the ranks wait for each other.
        """
        release, self._release = self._release, None
        if release is None and self._has_pass and self.has_state:
            self._start_release()
        elif release is not None and not self._is_first:
            release.wait()
        self._has_pass = self.is_fetched

    def _check_last_vote(self) -> None:
        """Raises Doubt if, by the last vote, replicas have cleared what others have applied."""
        vote, self._last_vote = self._last_vote, None
        if vote is not None:
            vote[0].wait()
            require_agreement(vote[1])

    def _lacks_room(self) -> bool:
        """Does what LoopWatch does, once. Linux would grant the memory, and kill the job later."""
        if self._has_checked_room or not self._parts.can_drop_state():
            return False
        self._has_checked_room, backends = True, list(self._backends)
        exchanges = [one.kept for one in self.source.exchanges() if one.is_stateful]
        own = sum(4 * math.prod(one.shape) for kept in exchanges for one in kept.gradients)
        needed = collections.Counter[str]()
        for host, size in _groups.gather(backends, [_own_host(), own]):
            needed[host] += size
        if (most := max(needed.values())) <= _SURE_ROOM:
            return False
        rooms = [Hosts().room(one, "host", torch.device("cpu")) for one in backends]
        return any(_groups.gather(backends, most > min(rooms)))

    def _agree_on_factors(self, own: list[float | None]) -> list[float | None]:
        """Returns the factors of the rank that has measured most. A shard may have shown none."""
        measured: list[list[float | None]] = _groups.gather(list(self._backends), own)
        return min(measured, key=lambda factors: factors.count(None))

    def drop_state(self, reason: str, has_marked_state: bool = False) -> None:
        """Does what LoopWatch does, and keeps saves out of it."""
        drop = functools.partial(super().drop_state, reason, has_marked_state)
        guard.rewrite(drop, self._backends)

    def _go_on_despite(self, doubt: Doubt) -> None:
        """Ends error feedback without an error, and drops the residuals if it must. Collective."""
        if self._parts.can_drop_state():
            self.drop_state(doubt.reason)
            return
        self.close()
        for exchange in self.source.exchanges():
            exchange.stop_compressing()
        self.source.reset()
        if self._is_first:
            Log().warning(
                "tersum: this model's gradients are sent uncompressed from now on, because %s. "
                "preset:lean works with any training loop",
                doubt.reason,
            )

    @translated()
    def begin_pass(self) -> int:
        """Does what judge() does, with a vote of all ranks. Collective.

        Call it before a backward pass sends gradients. Further calls in that pass do nothing.
        Raises Doubt only if the program has called compress() itself.
        """
        is_replicated = self._parts.is_replicated
        if not (self.is_new_pass or is_replicated):
            return 0
        return self._vote_and_judge(is_replicated and not _torch_private.is_in_backward())

    def _vote_and_judge(self, is_absent: bool) -> int:
        """Implements begin_pass(). vote() explains `is_absent`."""
        table = self.vote(is_absent)
        try:
            self._check_last_vote()
            return self.judge(self._reduce(table) if self.has_state else None)
        except Doubt as doubt:
            if not self._never_raises:
                raise
            self._go_on_despite(doubt)
        return self.judge(None)

    def hand_back(self, close: Callable[[], object]) -> None:
        """Calls close(), which closes the reducer, and lets the next updates get the residuals.

        It is collective. During the capture of a CUDA graph, its communication waits for the end.
        """
        self.look()
        had_state, delivery = self.has_state, self._delivery

        @translated()
        def finish() -> None:
            """Judges the last passes, takes what is owed, and frees the exchanges."""
            self.has_state, self._delivery = had_state, delivery
            if had_state and self._parts.can_drop_state():
                self.wait_for_rank_0()
                self._vote_and_judge(is_absent=False)
                if self.has_state:
                    self.drop_state("")
            for exchange in self.source.exchanges():
                exchange.kept.close()
            self.has_state, self._is_handed_back = False, True
            if self._delivery is not None and not self._delivery.is_done:
                self._delivery.begin_pass()
                self._listen_to_loop()

        close()  # It closes this watch too, which so sees nothing of a captured step.
        _devices.after_capture(finish)


def passes_of(
    parts: SourceParts, backends: Sequence[_groups.Backend], optimizers: Iterable[Any]
) -> Passes | None:
    """Starts to watch a model's loop, unless no compressor remembers any values. Collective."""
    exchanges = [one.kept for one in parts.source.exchanges()]
    own = any(one.remembers for one in exchanges), not all(one.can_drop_state for one in exchanges)
    flags = torch.tensor(own, dtype=torch.uint8, device="cpu")
    for backend in backends:
        _groups.all_reduce(backend, flags, "max")
    remembers, parts.defines_update = map(bool, flags)
    return Passes(parts, backends, optimizers) if remembers else None
