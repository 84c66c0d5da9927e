"""Applies sync() to the model of a trainer that announces its checkpoints and its last step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .. import _sync
from .._gradients import boundary
from .._sync import own
from .._weights import untrained
from .attachment import Attachment, State
from .kinds import kind_of


class SyncAttachment(Attachment):
    """The Attachment of a model whose replicas differ between sync rounds."""

    state_name = "the state of sync()"

    def _start(self, model: Any) -> None:
        """Calls sync(), and turns DDP's all-reduce off.

        Raises ValueError for a DeepSpeed engine, or if there is no optimizer.
        """
        inner = kind_of(model).module_for_sync()
        if not self.optimizers:
            raise ValueError(
                "sync() needs an optimizer, but none has the parameters of "
                f"{type(getattr(model, 'module', model)).__name__}: make one before the forward "
                "pass. If this model is not trained, freeze it, or run it under torch.no_grad()"
            )
        untrained.release(inner)
        self.handle = _sync.sync(inner, self.optimizers, self.options.sync, self.group)
        if self.is_replicated:
            self.handle.local_gradients.turn_off(model)

    def _add_optimizers(self, new: Sequence[Any]) -> None:
        self._start(self.model())

    def before_save(self) -> None:
        """Averages the weights, unless no optimizer has stepped since the last average."""
        if not self.handle._may_have_ended:
            self.handle.average()

    def finish(self) -> None:
        """Averages the weights."""
        self.handle.average()

    def save(self) -> State | str:
        """Returns the state of sync(), with this rank's weights and optimizer state."""
        return boundary.attempt(self._state, "")

    def _state(self) -> State:
        """Implements save(), and raises if a rank is lost."""
        sync = self.handle
        rounds = sync.state_dict()
        synchronized = [param for part in sync._rounds.parts for param in part.named.values()]
        local = own.save(sync.model, self.optimizers, synchronized)
        return self._with_header({"rounds": rounds, "own": local})

    def _load(self, states: list[State]) -> None:
        if (size := states[0]["size"]) != self.size:
            self.resume_without(f"the checkpoint has {size} ranks, not {self.size}")
            return
        state = states[self.rank if len(states) > 1 else 0]
        own.load(self.handle.model, self.optimizers, state["own"])
        self.handle.load_state_dict(state["rounds"])
