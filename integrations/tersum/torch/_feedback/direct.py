"""Makes optimizers carry the residuals of a compress() that the program has called itself."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from ... import _optimizers, _patches
from .. import _groups
from .._gradients import boundary
from .._gradients.listener import StepListener
from .._gradients.muon import MuonWatch
from .._gradients.source import Request
from .._resume import entry, replicas
from .._resume.entry import FORMAT, State, require_known_format
from . import carrier
from .listener import Feedback


class Residuals:
    """The Carrier's Owner for a DirectFeedback. It lives until that is closed or freed."""

    has_state = True

    def __init__(self, model: Any, feedback: Feedback) -> None:
        """Follows all optimizers of the process, also those with a loaded state. Collective."""
        self.model: Callable[[], Any] = weakref.ref(model)
        self._feedback = weakref.ref(feedback)
        self.is_replicated, self.is_closed = feedback.is_replicated, False
        self.group: Any = model.process_group if self.is_replicated else None
        self.rank, self.size = dist.get_rank(self.group), dist.get_world_size(self.group)
        self.is_first = not any(one.rank() for one in feedback.backends)
        self._carrier: carrier.Carrier | None = carrier.Carrier(self)
        found = _optimizers.search()
        outer = _optimizers.optimizers_of(self._carrier.parameters, found)
        for optimizer in filter(entry.is_in_groups, outer):
            entry.adopt(optimizer)
        for optimizer in found:  # A wrapper may have copied its groups' keys.
            if _optimizers.optimizers_of(self._carrier.parameters, [optimizer]):
                entry.drop_from_groups(optimizer)
        undo = feedback.at_close
        undo.callback(self._close)
        undo.callback(_optimizers.follow())
        undo.callback(_patches.LOADED_OPTIMIZER.add(_own(entry.on_load)))
        undo.callback(_patches.SELF_LOADED_OPTIMIZER.add(_own(entry.on_load)))
        undo.callback(_patches.SAVED_OPTIMIZER.add(_own(carrier.on_save)))
        if self.is_replicated:
            undo.callback(_patches.EXIT_STATUS.add(_own(replicas.note_exit)))
        for patch, listener in carrier.DISTRIBUTED_LISTENERS.items():
            if patch.can_be_imported:
                undo.callback(patch.add(_own(listener)))

    @property
    def listener(self) -> StepListener:
        """The model's listener, which keeps this object alive."""
        feedback = self._feedback()
        assert feedback is not None
        return feedback

    def _close(self) -> None:
        """Ends the saving, and lets go of the model's parameters."""
        self.is_closed, self._carrier = True, None

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each of the model's ranks. Collective."""
        return _groups.gather(self.listener.backends, value)

    def save(self) -> State | str:
        """Returns this rank's state as the launcher saves it, or the reason why it has none."""
        head = {"format": FORMAT, "rank": self.rank, "size": self.size, "sync": ""}
        saved = self.listener.read(self.listener.save_own)
        return saved if isinstance(saved, str) else {**head, **saved}

    def load(self, states: list[State]) -> None:
        """Restores this rank's result of save(), or those of all ranks. Call it on all ranks."""
        first = states[0]
        require_known_format(first)
        if first["size"] == self.size and len(states) > 1:
            states = [states[self.rank]]
        if "exchange" in first:
            self.listener.load_own(states)
        else:
            self.resume_without(f"the checkpoint used {first['sync'] or 'a stateless compressor'}")

    def complete_load(self) -> None:
        """Does nothing, since load() leaves nothing to do."""

    def resume_without(self, reason: str) -> None:
        """Warns on the first rank that a checkpoint was loaded without the residuals."""
        if self.is_first:
            boundary.warn_of_resume(reason)


class DirectFeedback(Feedback):
    """The Feedback of a program's own compress(), whose optimizers save its residuals."""

    def start(self, request: Request, muon: MuonWatch | None) -> None:
        super().start(request, muon)
        if self.is_stateful and self.rollback is not None:
            Residuals(self.model(), self)


def _own(listener: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a listener of its own for one Reducer, which torch.compile() does not trace."""
    return _patches.uncompiled(lambda *arguments, **named: listener(*arguments, **named))
