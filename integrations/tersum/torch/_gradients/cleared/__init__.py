"""Takes back the backward passes whose gradients the program clears without using them.

A GAN does that with its discriminator. Error feedback would hand what it has held back of such a
pass to later steps. The ranks vote on each pass when the next one begins. A rank whose optimizers
have stepped knows the outcome, and does not wait for it.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from .... import _torch_private
from ...._names import without_wrappers
from ...._output import Log
from ... import _agreement, _groups
from ..._private_parameters import parameters_by_module
from ..._wrappers import is_fsdp1, is_sharded
from ..forward import weakly
from .evidence import Evidence
from .parts import DdpParts, ModuleParts, Parts, Way

_WARY_STEPS = 16  # For so many steps after the start or a cleared pass, it looks more closely.
_MOST_COPIED = 1 << 28  # A model with more parameters never has its residuals copied.
_DOUBTS = 3  # Fewer may be an accident, such as a learning rate of 0 or a skipped batch.

_UNEQUAL = "only some ranks have cleared the gradients of a backward pass"
_UNSEEN = (
    "gradients are cleared while the weights stay as they are, but no optimizer is seen to update "
    "these weights"
)
_BY_HAND = "gradients are cleared without an optimizer step, but the weights change by other means"
_TOO_MANY = "the gradients of several backward passes in a row are added up, and then cleared"


class Doubt(RuntimeError):
    """Says that residuals may hold gradients that the program has cleared. All ranks raise it."""

    def __init__(self, reason: str) -> None:
        """Adds the remedy to `reason`."""
        super().__init__(
            f"{reason}. So Tersum cannot keep error feedback from adding cleared gradients to "
            "later steps. Run the passes whose gradients you throw away inside no_sync() or with "
            'the model frozen, or use "preset:lean". If you use all gradients, pass follow=False '
            "to compress()"
        )
        self.reason = reason


class _Row(enum.IntEnum):
    """The rows of a vote, which has a column for each part. The first ones are about all parts."""

    SETTLED = 0  # No part of this rank is pending.
    UNFOLLOWED = 1
    OVERFLOWED = 2
    USED = 3
    CHANGED = 4
    ESTABLISHED = 5
    PENDING = 6
    KEPT = 7
    CLEARED = 8
    LACKS_STEP = 9  # This rank could not roll it back, if all parts are undone.
    LACKS_COPY = 10
    LACKS_OWN_STEP = 11  # The same, if only some parts are undone.
    LACKS_OWN_COPY = 12


_Votes = dict[_Row, set[int]]


class ClearedPasses:
    """Undoes what cleared backward passes have done to the residuals of one model."""

    def __init__(
        self, parts: Parts, backends: Sequence[_groups.Backend], optimizers: Iterable[Any]
    ) -> None:
        """Starts to watch the program, until close(). It does not communicate.

        backends: An all-reduce on each in turn must reach all ranks of the model.
        optimizers: Some of the model's optimizers. It finds the others.
        """
        self._parts, self._backends = parts, backends
        self.evidence = Evidence(parts, optimizers)
        sizes = (getattr(p, "ds_numel", p.numel()) for some in parts.parameters for p in some)
        self._may_copy = sum(sizes) <= _MOST_COPIED
        self._calm = self._doubts = 0  # the steps since the last cleared pass, and its doubts
        self._has_changed = False  # Weights have been updated without an optimizer of theirs.
        self._follows_update = self._is_suspect = self._was_absent = False
        self._ever_cleared: set[int] = set()
        self._last_vote: tuple[Any, Tensor] | None = None  # one that this rank did not wait for
        self._gives_up = _agreement.is_called_by_launcher()  # in place of raising Doubt
        self._is_closed = False

    def close(self) -> None:
        """Stops watching."""
        self._is_closed = True
        self.evidence.close()

    @property
    def may_undo(self) -> bool:
        """Whether some pass has had no optimizer step yet, so that it should stay uncommitted."""
        return not (self._is_closed or all(map(self.evidence.has_stepped, self._parts.open())))

    def _is_unapplied(self, parts: Sequence[int]) -> bool:
        """Returns whether a checkpoint is to leave out the last pass of these parts.

        It has no gradients, so it must not have the residuals of those that no step has used.
        """
        evidence = self.evidence
        if _torch_private.is_in_backward() or self._was_absent or not self.may_undo:
            return False
        evidence.look()
        opened = self._parts.open().intersection(parts)
        unused = (opened & evidence.established) - evidence.used - evidence.changed
        if not opened.isdisjoint(evidence.used):  # Only the whole pass can be left out.
            unused &= self._ever_cleared
        if self._parts.is_in_flight():
            return bool(unused)
        return bool(unused) and not evidence.have_changed(unused)

    # ---- the vote ----

    def _own_votes(self) -> _Votes:
        """Returns what this rank has seen of the open parts."""
        evidence, parts = self.evidence, self._parts
        opened = parts.open()
        pending = evidence.pending & opened
        if not (pending or evidence.changed & opened):
            return {_Row.SETTLED: {0}, _Row.USED: evidence.used & opened}
        votes = {
            _Row.UNFOLLOWED: set() if evidence.is_followed else {0},
            _Row.USED: evidence.used,
            _Row.CHANGED: evidence.changed & opened,
            _Row.ESTABLISHED: evidence.established,
            _Row.PENDING: pending,
            _Row.KEPT: pending - evidence.empty,
            # A gradient that stays None, as an unused one of a static graph, has held nothing.
            _Row.CLEARED: {one for one in evidence.cleared & pending if parts.magnitude(one) != 0},
        }
        if evidence.empty and (evidence.skipped & pending or evidence.has_overflowed()):
            votes[_Row.OVERFLOWED] = {0}
        return votes

    def _add_ways(self, votes: _Votes) -> None:
        """Adds in which ways this rank could not undo each open part."""
        rows = (_Row.LACKS_STEP, _Row.LACKS_COPY), (_Row.LACKS_OWN_STEP, _Row.LACKS_OWN_COPY)
        for part in self._parts.open():
            for is_whole, pair in zip((True, False), rows):
                for row, is_possible in zip(pair, self._parts.ways(part, is_whole)):
                    votes.setdefault(row, set()).update([] if is_possible else [part])

    @staticmethod
    def _read(table: Tensor) -> _Votes:
        """Returns the parts that any rank has named in each row."""
        return {row: set(table[row].nonzero().flatten().tolist()) for row in _Row}

    def _vote(self, is_absent: bool) -> _Votes | None:
        """Returns the votes of all ranks, or None if one of them has nothing pending. Collective.

        is_absent: This rank knows nothing, since it has run out of inputs inside join().
        """
        own = {} if is_absent else self._own_votes()
        is_settled = _Row.SETTLED in own
        if not is_settled:
            self._add_ways(own)
        shape = len(_Row), max(1, len(self._parts.parameters))
        table = torch.zeros(shape, dtype=torch.uint8, device="cpu")
        for row, parts in own.items():
            table[row, list(parts)] = 1
        for backend in self._backends:
            table = table.clone()
            work = _groups.start(backend, "all_reduce", table, op="max")
            self._last_vote = (work, table) if self._parts.is_replicated else None
            if is_settled:
                table = table.new_ones(shape)  # The result is not there yet, and cannot matter.
            else:
                work.wait()
        return None if is_settled or table[_Row.SETTLED, 0] else self._read(table)

    def _require_agreement(self) -> None:
        """Raises Doubt if, by the last vote, replicas have cleared what others have applied."""
        vote, self._last_vote = self._last_vote, None
        if vote is not None:
            work, table = vote
            work.wait()
            if not table[_Row.OVERFLOWED, 0] and (table[_Row.USED] & table[_Row.CLEARED]).any():
                raise Doubt(_UNEQUAL)

    # ---- the verdict ----

    def _doubt(self, reason: str) -> None:
        """Counts a pass that could not be told or undone for sure, and raises if that recurs."""
        self._doubts += 1
        if self._doubts >= _DOUBTS:
            raise Doubt(reason)

    def _note_update(self) -> None:
        """Notes that the program has used its gradients."""
        self._calm, self._follows_update = self._calm + 1, True
        if self._calm > _WARY_STEPS:
            self._doubts = 0

    def _undo(self, cleared: set[int], votes: _Votes) -> int:
        """Undoes the passes of these parts. Returns their number if no part is left, or else 0."""
        is_whole = not (votes[_Row.USED] & self._parts.open() or votes[_Row.KEPT])
        cleared = self._parts.open() if is_whole else cleared & self._parts.open()
        lacks_step = votes[_Row.LACKS_STEP if is_whole else _Row.LACKS_OWN_STEP]
        lacks_copy = votes[_Row.LACKS_COPY if is_whole else _Row.LACKS_OWN_COPY]
        ways = dict.fromkeys(cleared, Way.ROLL_BACK)
        ways.update(dict.fromkeys(cleared & lacks_step, Way.LOAD_COPY))
        ways.update(dict.fromkeys(cleared & lacks_step & lacks_copy, Way.DROP))
        is_lossy = Way.DROP in ways.values()
        if not ways or (is_lossy and votes[_Row.OVERFLOWED]):  # These gradients were true ones.
            return 0
        if not votes[_Row.OVERFLOWED]:
            self._calm = 0
            self._ever_cleared |= cleared
        passes = max(map(self._parts.passes, cleared))
        self._parts.undo(ways, is_whole)
        if is_lossy:
            self._doubt(_TOO_MANY)
        return passes if is_whole and not is_lossy else 0

    def _judge(self, votes: _Votes | None) -> tuple[set[int], int]:
        """Acts on a vote. Returns the parts that stay open, and the number of undone passes."""
        if votes is None:
            self._note_update()
            if self._is_suspect:
                self._is_suspect = False
                self._doubt(_BY_HAND)
            return set(), 0
        if votes[_Row.CHANGED]:
            self._has_changed = True
            self._note_update()
            if votes[_Row.CHANGED] & votes[_Row.ESTABLISHED]:
                self._is_suspect, self._calm = True, 0
            return set(), 0
        pending = votes[_Row.PENDING] - votes[_Row.USED]
        kept = pending & votes[_Row.KEPT]
        if kept & votes[_Row.CLEARED] & votes[_Row.ESTABLISHED]:
            raise Doubt(_UNEQUAL)
        is_any_used = bool(votes[_Row.USED] & self._parts.open())
        if is_any_used:
            self._note_update()
        # Beside gradients that are kept or used, a zero one proves nothing by itself.
        needs_proof = kept or (is_any_used and self._parts.is_replicated)
        cleared = pending & votes[_Row.CLEARED] - kept if needs_proof else pending
        if not cleared:
            return kept, 0
        is_unseen = self._has_changed and cleared.isdisjoint(votes[_Row.ESTABLISHED])
        if votes[_Row.UNFOLLOWED] and not is_unseen:  # Nothing shows that this model is trained.
            return kept, 0
        undone = self._undo(cleared, votes)
        if is_unseen and self._follows_update and not votes[_Row.OVERFLOWED]:
            self._follows_update = False
            self._doubt(_UNSEEN)
        return kept, undone

    def _give_up(self, reason: str) -> None:
        """Drops the residuals, and sends all gradients uncompressed from now on. Collective."""
        self.close()
        for exchange in self._parts.source.exchanges():
            exchange.stop_compressing()
        self._parts.source.reset()
        if not any(one.rank() for one in self._backends):
            Log().warning(
                "tersum: this model's gradients go uncompressed from now on, because %s. Error "
                "feedback could add them to later steps. preset:lean has none",
                reason,
            )

    def begin_pass(self) -> int:
        """Undoes the earlier passes that were cleared, and returns their number. Collective.

        Call it before a backward pass sends gradients. Further calls in that pass do nothing. The
        result is 0 if only some parameters were cleared. Raises Doubt, unless the launcher or an
        adapter has set the model up.
        """
        evidence, is_replicated = self.evidence, self._parts.is_replicated
        if self._is_closed or not (evidence.is_new_pass or is_replicated):
            return 0
        is_absent = is_replicated and not _torch_private.is_in_backward()
        kept: set[int] = set()
        undone = 0
        try:
            self._require_agreement()
            kept, undone = self._judge(self._vote(is_absent or self._was_absent))
        except Doubt as doubt:
            if not self._gives_up:
                raise
            self._give_up(doubt.reason)
        finally:
            is_alert = self._calm <= _WARY_STEPS and not self._is_closed
            evidence.is_wary = is_alert or not (evidence.established or self._is_closed)
            evidence.is_new_pass, self._was_absent = False, is_absent
            evidence.begin_pass()
            asks = weakly(self._is_unapplied)
            self._parts.begin_pass(kept, is_alert and self._may_copy, evidence.is_wary, asks)
        return undone


def watch(
    model: Any, source: Any, backends: Sequence[_groups.Backend], optimizers: Iterable[Any]
) -> ClearedPasses:
    """Starts to watch the passes of a DDP or FSDP model that has residuals. Collective."""
    if is_sharded(model):
        return ClearedPasses(ModuleParts(source), backends, optimizers)
    if is_fsdp1(model):
        own = {without_wrappers(k) or "root": v for k, v in parameters_by_module(model).items()}
        parts = Parts(source, [own[one.name] for one in source.sums])
        return ClearedPasses(parts, backends, optimizers)
    # Ranks may begin a step at different points among the program's own collectives.
    return ClearedPasses(DdpParts(source), [one.apart() for one in backends], optimizers)
