"""Lets the launcher save Tersum's state with the optimizers', and see what these have loaded."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from ... import _optimizers, _patches
from .._compiler import hide_package
from .._frameworks import all_parameters
from .._resume import entry
from .._resume.restorer import Restorer, will_restore
from .._wrappers import parameters_of
from . import boundary, checkpoints
from .attachment import Attachment
from .compressed import CompressAttachment
from .records import record_of

# The watches that deliver the residuals of the models that were handed back.
_delivering: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


def restorer_of(attachment: CompressAttachment) -> Restorer:
    """Makes optimizers restore the state of an attached model, and save any residuals.

    It may be collective.
    """
    if not attachment.has_state:
        return Restorer(attachment, attachment.options.is_dense)
    from .._feedback.carrier import Carrier

    made, record = Carrier(attachment), record_of(attachment.model())
    made.is_exact = True  # A resume from rank 0's file alone is then bitwise identical.
    made.on_fetched = lambda size: record.counters.update(fetched=size)
    return made


def listeners_for_saves() -> dict[_patches.Patch, _patches.Function]:
    """Loads error feedback, and returns the listeners that put residuals into checkpoints."""
    from .._feedback import carrier

    def on_save(state: dict[str, Any], optimizer: Optimizer, /, *_: Any, **__: Any) -> None:
        if carrier.carriers():
            boundary.cross()  # An error must not silently cost a checkpoint its residuals.
        carrier.on_save(state, optimizer)

    hide_package()
    return {_patches.SAVED_OPTIMIZER: on_save, **carrier.DISTRIBUTED_LISTENERS}


def hand_back(attachment: CompressAttachment, close: Callable[[], object]) -> None:
    """Calls close(), and lets the next optimizer steps deliver the residuals. Collective."""
    if attachment.has_state:
        from .._feedback.carrier import follow_hand_back

        watch = follow_hand_back(attachment.listener, attachment.rank, attachment.size)
        _delivering[attachment.model()] = watch
    attachment.listener.hand_back(close)


def catch_up(living: list[Any]) -> None:
    """Notes the optimizers among `living`. Of a state that one has loaded, it finds residuals."""
    for optimizer in _optimizers.search(living):
        entry.adopt(optimizer)


def note_resume(model: Any) -> None:
    """Notes the compressor in what a model's optimizers have loaded, as far as that can tell."""
    parameters = all_parameters(model) if entry.reloaded else []
    reloaded = [one for one in parameters if one in entry.reloaded]
    found = [entry.loaded[one] for one in reloaded if one in entry.loaded]
    if any(found):
        checkpoints.note_resume([model], max(found, key=len, default=[])[:1])


def has_loaded() -> bool:
    """Returns whether an optimizer has loaded a state of Tersum's that no model has taken yet."""
    return bool(entry.loaded)


def release(model: Any) -> bool:
    """Forgets what a model's optimizers have loaded. Returns whether that had residuals.

    It leaves that alone if the program's own compress() will restore it.
    """
    parameters = all_parameters(model)
    if will_restore(parameters):
        return False
    found, _ = entry.take(parameters)
    entry.forget_with_optimizers()  # A framework may have given them other parameters.
    return any("step" not in state for states in found for state in states)


def warn_if_loaded_directly(attachment: Attachment, optimizer: Any) -> None:
    """Warns of missing residuals if the program has loaded a DeepSpeed optimizer's state itself.

    Call it when the engine is taken over. Only load_checkpoint() restores its residuals.
    """
    inner = getattr(optimizer, "optimizer", optimizer)
    parameters = parameters_of(inner) if entry.reloaded and isinstance(inner, Optimizer) else []
    if attachment.has_state and any(one in entry.reloaded for one in parameters):
        attachment.resume_without("only the engine's save_checkpoint() saves the residuals")
