"""Defines what an attached model offers to the adapters, whether it uses compress() or sync()."""

from __future__ import annotations

import abc
import weakref
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from .. import _agreement, _groups
from .._frameworks import reshard, unwrap_model
from .._gradients import boundary
from .._gradients.forward import Hook
from .._resume.entry import FORMAT, require_known_format
from .._weights import untrained
from .._wrappers import unwrap_optimizer
from . import policy
from .kinds import is_first_rank, kind_of
from .policy import Options
from .records import name_of

State = dict[str, Any]

_attachments: weakref.WeakKeyDictionary[Any, weakref.ref[Attachment]] = weakref.WeakKeyDictionary()


class Attachment(abc.ABC):
    """Holds one model's compress() or sync() setup, and saves and restores its state.

    The model keeps the attachment alive, and the attachment does not keep the model alive.
    """

    state_name: str  # what log messages call its state
    handle: Any  # the object that compress() or sync() has returned

    def __init__(self, model: Any, optimizers: Sequence[Any], options: Options) -> None:
        """Sets the model up as the options say. This is a collective call.

        model: A DDP or FSDP model, or a DeepSpeed engine.
        optimizers: The optimizers that update the model. They are ignored for DeepSpeed.
        """
        self.options, self.model, self._name = options, weakref.ref(model), name_of(model)
        untrained.release(model)
        kind = kind_of(model)
        self.is_replicated = kind.is_replicated
        self.is_saved_by_engine = kind.owns_step  # Its checkpoints include Tersum's state.
        self.group: Any = model.process_group if self.is_replicated else None
        # These refer to the ranks whose states make up a checkpoint.
        self.rank, self.size = dist.get_rank(self.group), dist.get_world_size(self.group)
        self.optimizers = [] if self.is_saved_by_engine else list(map(unwrap_optimizer, optimizers))
        reshard(model)
        self.groups = kind.framework.groups()
        with _agreement.called_by(problem=options.problem, is_attached=True):
            self._start(model)
        self._backends = list(map(_groups.backend_of, self.groups))
        hook = Hook(torch.compiler.disable(self.before_forward))
        self._unhook = hook.remover(model.register_forward_pre_hook(hook, prepend=True))
        self.is_first, self.is_closed = is_first_rank(kind.groups()), False
        _attachments[model] = weakref.ref(self)

    @abc.abstractmethod
    def _start(self, model: Any) -> None:
        """Calls compress() or sync(), and stores the result in `handle`."""

    def before_forward(self, *_: Any) -> None:  # noqa: B027
        """Runs as the model's forward pre-hook, through which the model keeps this object alive."""

    def close(self) -> None:
        """Gives a model with compress() its own collectives back. Call it on all ranks."""
        self.handle.close()
        self._unhook()
        self.is_closed = True
        _attachments.pop(self.model(), None)

    def set_optimizers(self, optimizers: Sequence[Any]) -> None:
        """Replaces the optimizers when the model is trained again. This is a collective call."""
        given = [] if self.is_saved_by_engine else list(map(unwrap_optimizer, optimizers))
        new = [optimizer for optimizer in given if optimizer not in self.optimizers]
        self.optimizers = given
        if new:
            self._add_optimizers(new)

    @abc.abstractmethod
    def _add_optimizers(self, new: Sequence[Any]) -> None:
        """Extends the setup to optimizers that it has not seen before."""

    def before_save(self) -> None:  # noqa: B027
        """Prepares the weights for a trainer's checkpoint. Call it on all ranks."""

    @abc.abstractmethod
    def finish(self) -> None:
        """Gives all ranks the same, final weights. Call it on all ranks."""

    def statistics(self) -> dict[str, int]:
        """Returns the counters of tersum.torch.statistics(), or those of sync()."""
        counters: dict[str, int] = self.handle.statistics()
        return counters

    @property
    def has_sent_gradients(self) -> bool:
        """Whether a backward pass has submitted any. That is assumed where nothing counts them."""
        return True

    # ---- checkpoints ----

    @property
    def has_state(self) -> bool:
        """Whether checkpoints need more than the step number, as with sync() or residuals."""
        return True

    def all_gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of each of the model's ranks, the first rank's first.

        It is collective, except for a DeepSpeed engine, where it only returns [value].
        """
        return _groups.gather(self._backends, value)

    def needs_saving(self, steps: int | None = None) -> bool:
        """Returns whether a checkpoint must include the result of save().

        steps: The step count that the framework will restore. None stands for the optimizers'.
        """
        return True

    @abc.abstractmethod
    def save(self) -> State | str:
        """Returns this rank's state for a framework's checkpoint, or the reason why it has none.

        It has none if a rank is lost. Pass the reason to warn_of_checkpoint().
        """

    def _with_header(self, content: State) -> State:
        """Returns a result of save() that has this content."""
        rank, size = self.rank, self.size
        state = {"format": FORMAT, "rank": rank, "size": size, "sync": self.options.sync, **content}
        if policy.launched.chooses:  # A resumed run may choose otherwise.
            state.update(model=self._name, compressor=self.options.choice.spec or "none")
        return state

    def load(self, states: list[State]) -> None:
        """Restores results of save(). Call it on all ranks.

        It calls resume_without() instead if the checkpoint does not fit this job's options. Raises
        ValueError if a newer Tersum has saved it in a newer format.

        states: A list of this rank's state alone, or of the states of all ranks that saved, in rank
            order. Residuals from another world size need the latter.
        """
        first = states[0]
        require_known_format(first)
        if first["sync"] == self.options.sync:
            self._load(states)
        else:
            self.resume_without(f"the checkpoint used {first['sync'] or 'compressed gradients'}")

    @abc.abstractmethod
    def _load(self, states: list[State]) -> None:
        """Implements load() for states that were saved with this job's sync method, if any."""

    def warn_of_checkpoint(self, reason: str) -> None:
        """Warns that a checkpoint is being saved without Tersum's state, and why.

        It is silent if there is only a step number to save.
        """
        if self.has_state:
            boundary.warn_of_checkpoint(reason, self.state_name)

    def resume_without(self, reason: str) -> None:
        """Notes that a checkpoint was loaded without Tersum's state. Call it on all ranks.

        With sync() or residuals, rank 0 logs a warning with `reason`.
        """
        if self.is_first and self.has_state:
            boundary.warn_of_resume(reason, self.state_name)


def attachment_of(model: Any) -> Attachment | None:
    """Returns the Attachment that the driver has made for this model, or None."""
    reference = _attachments.get(unwrap_model(model))
    return None if reference is None else reference()
