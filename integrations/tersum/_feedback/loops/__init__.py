"""Holds the one rule by which error feedback follows a training loop in PyTorch.

Error feedback is right only if each exchanged backward pass is applied once, or is surely never
used, as a GAN's pass through its discriminator is. A pass of the second kind is undone. In any
other loop, and in any doubt, the model goes on without state. The ranks vote on a pass when the
next one begins, and the front end carries that vote.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import _devices, _optimizers, _patches, _torch_private
from ..._exchange.marks import DROPS_STATE
from ..._output import Log
from .delivery import Delivery
from .evidence import Evidence, Reason
from .parts import Owed, Parts, Way
from .verdict import ROWS, Doubt, Verdict, hurries, require_agreement, table_of, verdict_of

__all__ = ["ROWS", "Doubt", "LoopWatch", "Owed", "Parts", "Way", "hurries", "require_agreement"]

_WARY_UPDATES = 16  # For so many updates after the start or an undone pass, it looks more closely.

_watches: weakref.WeakSet[LoopWatch] = weakref.WeakSet()


def look_now() -> None:
    """Lets all watches see which gradients have been cleared, before others take their place."""
    for watch in list(_watches):
        watch.look()


class LoopWatch:
    """Watches what a program does with the gradients of one model whose exchanges have state."""

    def __init__(self, parts: Parts, optimizers: Iterable[Any], is_first: bool) -> None:
        """Starts to watch backward passes and all optimizers' steps. It does not communicate.

        optimizers: Some of the model's optimizers. It finds the others.
        is_first: Whether this rank says so when the model goes on without state.
        """
        self._parts, self._is_first = parts, is_first
        self._evidence = Evidence(parts)
        self._delivery: Delivery | None = None
        self.has_state = True
        self.is_new_pass = True  # A backward pass has been started since judge().
        self._calm = 0  # the updates since the start or the last undone pass
        self._ever_cleared: set[int] = set()
        self._was_absent = False
        self._is_handed_back = False  # No further pass is exchanged, so none calls judge().
        for optimizer in optimizers:
            _optimizers.note(optimizer)
        _watches.add(self)
        self._undo = contextlib.ExitStack()
        weakref.finalize(self, self._undo.close).atexit = False
        self._undo.callback(_optimizers.follow())
        self._listen(_patches.SCALED_STEP, self._evidence.note_scaled_step)
        self._listen_to_loop()
        for patch in _patches.REWRITES:
            if patch.exists:
                self._listen(patch, self.note_rewrite)

    def _listen_to_loop(self) -> None:
        """Follows backward passes and optimizer steps, until close()."""
        self._listen(_patches.BACKWARD, self.look)
        self._listen(_patches.AFTER_BACKWARD, self._after_backward)
        # A compiled step must be seen too. PyTorch's optimizers break the graph anyway.
        self._undo.callback(_patches.BEFORE_UPDATE.add_method(self.before_update))
        self._undo.callback(_patches.AFTER_STEP.add_method(self._after_step))

    def _listen(self, patch: _patches.Patch, method: Callable[..., Any]) -> None:
        """Has the patched function call `method`, except where torch.compile() traces it."""
        self._undo.callback(patch.add_method(method, only_looks=True))

    def close(self) -> None:
        """Stops watching, and forgets what is owed. Do not call it in a hook of an optimizer."""
        self.has_state, self._delivery = False, None
        self._undo.close()

    def note_parameters(self) -> None:
        """Notes that the front end has added parameters to its parts, whose number stays."""
        self._evidence.read_parameters()

    # ---- what the program does ----

    def look(self, *_: Any, **__: Any) -> None:
        """Looks at gradients and weights. It runs by itself before any model's backward pass."""
        if _torch_private.is_in_backward() or _devices.is_capturing():
            return
        if self._is_handed_back:
            if self._delivery is None or self._delivery.is_done:
                self.close()
            return
        self.is_new_pass = True
        with _torch_private.outside_of_transforms(), torch.no_grad():
            if self._delivery is not None:
                self._delivery.before_backward()
            elif self.has_state:
                self._evidence.before_backward()

    def _after_backward(self, *_: Any, **__: Any) -> None:
        """Notes the gradients that a backward pass has left."""
        is_over = not (_torch_private.is_in_backward() or _devices.is_capturing())
        if is_over and self._parts.ends_with_backward:
            self.note_gradients()

    def note_gradients(self) -> None:
        """Notes that the gradients hold the results of a backward pass.

        A front end must call it only if it writes them after autograd has returned.
        """
        with _torch_private.outside_of_transforms(), torch.no_grad():
            if self._delivery is not None:
                self._delivery.after_pass()
            elif self.has_state:
                self._evidence.remember_gradients()
                self._evidence.factors.after_pass()

    def note_arrival(self, parameters: Iterable[Tensor]) -> None:
        """Notes that these parameters, whose gradients were in flight, now have their averages."""
        if self.has_state:
            self._evidence.factors.note_arrival(parameters)

    @torch.no_grad()
    def note_rewrite(self, is_done: bool) -> None:
        """Notes that PyTorch begins or has ended to clip or unscale gradients."""
        if not self.has_state or _devices.is_capturing():
            return
        self._evidence.factors.note_rewrite(is_done)
        if is_done:
            self._evidence.remember_gradients()
        else:
            self._evidence.check_writes()

    @contextlib.contextmanager
    def ignoring_weights(self) -> Iterator[None]:
        """Returns a context in which a change of the weights, such as a broadcast, is no update."""
        if self.has_state:
            self._evidence.look()
        yield
        if self.has_state:
            self._evidence.sample_weights(anew=True)

    @torch.no_grad()
    def before_update(self, optimizer: Any, scale: Callable[[], float] | None = None) -> None:
        """Notes that an optimizer is about to apply its gradients, and adds what is owed to them.

        Further calls before after_update() change nothing, unless the gradients were in flight.

        scale: Returns the loss scale that the gradients still have. A fused optimizer knows it.
        """
        if not (held := self._evidence.held_by(optimizer)):
            return
        if self._delivery is not None and not _devices.is_capturing():  # Each replay would add it.
            own = getattr(optimizer, "grad_scale", None) if scale is None else scale()
            self._delivery.before_update(optimizer, held, 1.0 if own is None else float(own))
        elif self.has_state:
            self._evidence.before_update(optimizer, held)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Ends the step of any optimizer. A fused one skips its update itself after an overflow."""
        is_delivering = self._delivery is not None and not _devices.is_capturing()
        is_skipped = is_delivering and getattr(optimizer, "found_inf", False)
        self.after_update(optimizer, bool(is_skipped))

    @torch.no_grad()
    def after_update(self, optimizer: Any, is_skipped: bool = False) -> None:
        """Notes that an optimizer has applied its gradients, or has skipped that."""
        if not (held := self._evidence.held_by(optimizer)):
            return
        if self._delivery is not None and not is_skipped:
            self._delivery.after_update(held)
        elif self.has_state:
            self._evidence.after_update(optimizer, held)
            if self._ever_cleared:
                self._parts.note_applied(self._evidence.applied())
        if self._delivery is not None and self._is_handed_back:  # A replay is a pass, and unseen.
            self._delivery.begin_pass()

    # ---- checkpoints ----

    def note_new_state(self) -> None:
        """Notes that the residuals were reset or loaded, so that earlier factors do not matter."""
        self._evidence.factors.forget()
        self._evidence.doubts.discard(Reason.RESCALED)

    @property
    def may_undo(self) -> bool:
        """Whether some pass has had no optimizer step yet, so that it should stay uncommitted."""
        return self.has_state and not self._evidence.has_stepped()

    @property
    def is_skipped(self) -> bool:
        """Whether a GradScaler has skipped the optimizer step of all open passes."""
        return self.may_undo and self._parts.open() <= self._evidence.skipped

    def owed(self) -> dict[Tensor, Tensor]:
        """Returns what drop_state() has yet to deliver, by parameter. Any thread may call it."""
        return {} if (delivery := self._delivery) is None else delivery.unapplied()

    def load_owed(self, owed: dict[Tensor, Tensor]) -> None:
        """Goes on as a run that has saved this result of owed(): without state. Collective."""
        if not self._parts.can_drop_state():
            return
        if not self.has_state and self._delivery is None:
            self._listen_to_loop()
        self.drop_state("its checkpoint is of the step in which it gave that up" * self.has_state)
        assert self._delivery is not None
        self._delivery.replace(owed)

    def follows_updates(self) -> bool:
        """Returns whether it knows which backward passes have been applied."""
        return self.has_state and not self._was_absent and bool(self._evidence.held())

    def _is_unapplied(self, parts: Sequence[int]) -> bool:
        """Returns whether a checkpoint is to leave out the last pass of these parts.

        It has no gradients, so it must not have the residuals of those that no step has used. This
        call changes nothing, so it may come at any time, and from any thread.
        """
        if self._was_absent or not self.has_state:
            return False
        evidence = self._evidence
        opened, applied = self._parts.open().intersection(parts), evidence.applied()
        if unused := opened - applied:
            unused &= evidence.held()
        if not opened.isdisjoint(applied):  # Another optimizer may still step.
            unused &= self._ever_cleared
        return bool(unused) and (self._parts.is_in_flight() or not evidence.have_changed(unused))

    # ---- the vote ----

    def vote(self, is_absent: bool = False) -> Tensor:
        """Returns this rank's vote, a uint8 CPU tensor, when an exchanged backward pass begins.

        The front end reduces it over all ranks of the model, by maximum or sum, for judge().

        is_absent: This rank knows nothing, since it has run out of inputs inside DDP's join().
        """
        is_informed = self.has_state and not (is_absent or self._was_absent)
        self._was_absent = is_absent
        return table_of(self._evidence if is_informed else None, self._parts)

    def is_routine(self, table: Tensor) -> bool:
        """Returns whether judge(table) would neither drop the state nor raise."""
        with contextlib.suppress(Doubt):
            return not self.has_state or verdict_of(table, self._parts).doubt is None
        return False

    def judge(self, table: Tensor | None) -> int:
        """Undoes the passes that were cleared, or drops the state in a doubt. Collective.

        Call it before a pass sends its first gradient. It returns the number of undone passes, or
        0 if only some parts were cleared. It raises Doubt if the ranks have cleared differently,
        if passes cannot be undone, or in a doubt about a compressor that defines the update.

        table: The reduced vote(). With None, which all ranks must pass alike, the passes count as
            used, and it does not communicate.
        """
        verdict, undone = Verdict(set(), {}), 0
        try:
            if table is not None and self.has_state:
                verdict = verdict_of(table, self._parts)
            if verdict.kept and verdict.doubt is None and self._lacks_room():
                verdict = verdict._replace(doubt=Reason.NO_ROOM)
            self._parts.keep_open(verdict.kept if verdict.doubt is None else set())
            undone = self._undo_passes(verdict)
            if verdict.doubt is not None:
                self._evidence.doubts.clear()
                if Way.DROP in verdict.ways.values():
                    raise Doubt(Reason.NO_ROOM.value)
                self.drop_state(verdict.doubt.value, verdict.has_marked_state)
        finally:
            self._begin_pass(verdict.kept)
        return undone

    def _lacks_room(self) -> bool:
        """Returns whether a copy of the residuals could exhaust a host's memory. Collective."""
        return False

    def _undo_passes(self, verdict: Verdict) -> int:
        """Undoes the passes that the verdict names, and returns judge()'s result. Collective."""
        self._calm += verdict.is_any_used
        if not verdict.ways:
            return 0
        if not verdict.has_overflowed:
            self._calm, self._evidence.follows_undo = 0, True
            self._ever_cleared |= verdict.ways.keys()
        passes = max(map(self._parts.passes, verdict.ways))
        self._parts.undo(verdict.ways, verdict.is_whole)
        return passes if verdict.is_whole and verdict.is_exact else 0

    def _agree_on_factors(self, own: list[float | None]) -> list[float | None]:
        """Returns the factors that a rank has measured. Replicas have all measured the same."""
        return own

    def drop_state(self, reason: str, has_marked_state: bool = False) -> None:
        """Lets the model go on without state, and says so if there is a `reason`. Collective.

        Raises Doubt if a compressor defines the update.

        has_marked_state: Whether all ranks still have the residuals from before the last step.
        """
        if not self._parts.can_drop_state():
            raise Doubt(reason)
        evidence = self._evidence
        held = evidence.held(range(len(self._parts.parameters)))
        previous, last = self._agree_on_factors([evidence.factors.previous, evidence.factors.last])
        if has_marked_state and previous and last and reason == Reason.RESCALED.value:
            # The last step has applied the earlier residuals with its own factor, not with theirs.
            self._parts.owe_marked_state(previous / last - 1)
        self._delivery = Delivery(self._parts, held, evidence.outer, last or 1.0)
        self.has_state = False
        if self._is_first and reason:
            Log().warning(DROPS_STATE, reason)

    def _begin_pass(self, kept: set[int]) -> None:
        """Prepares for the pass that begins. The parts of `kept` stay open."""
        self.is_new_pass, evidence = False, self._evidence
        # The others deliver without an absent rank, and join() ends by copying their weights.
        if self._delivery is not None and (self._delivery.is_done or self._was_absent):
            self.close()
        if self._delivery is not None:
            self._delivery.begin_pass()
        is_alert = self.has_state and self._calm <= _WARY_UPDATES
        evidence.is_wary = is_alert or (self.has_state and not evidence.established)
        evidence.follows_undo &= is_alert
        asks = weakref.WeakMethod(self._is_unapplied)
        self._parts.begin_pass(
            kept,
            self.has_state,
            evidence.is_wary,
            lambda parts: bool((method := asks()) and method(parts)),
        )
        evidence.factors.begin_pass()
        evidence.begin_pass()  # Until the parts are marked, a save needs it.
