"""Delays the setup of a model until a pass in which all its ranks must take part.

One rank may run a forward pass alone, as for a model summary or an evaluation, while the others
wait in a barrier. So unless that pass all-gathers weights from all ranks, the setup waits for a
backward pass that reduces gradients.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from typing import Any

from .._compress import is_compressed, listener_of
from .._frameworks import all_parameters
from .kinds import kind_of

# These models wait for a backward pass. Each has the GradScaler that has scaled its loss, if any.
_waiting: weakref.WeakKeyDictionary[Any, Callable[[], Any]] = weakref.WeakKeyDictionary()


def wait_for_backward(model: Any) -> None:
    """Makes start_waiting() start the model before a backward pass that reduces its gradients.

    Call it before each forward pass with gradients, until that has happened. It does not touch the
    model.
    """
    own = set(all_parameters(model)) if _waiting else set()
    for other in list(_waiting):  # Only some ranks may still have an earlier wrapper.
        if other is not model and not own.isdisjoint(all_parameters(other)):
            stop_waiting(other)
    if not kind_of(model).defers_gradients():
        stop_waiting(model)  # Models start in the order of their last forward passes.
        _waiting[model] = lambda: None


def stop_waiting(model: Any) -> None:
    """Undoes wait_for_backward(), if that was called."""
    _waiting.pop(model, None)


def note_scaler(scaler: Any, /, *_: Any, **__: Any) -> None:
    """Remembers the GradScaler that scales a loss, which a later Reducer would miss."""
    for model in list(_waiting):
        _waiting[model] = weakref.ref(scaler)


def _will_reduce(model: Any, outputs: tuple[Any, ...], inputs: tuple[Any, ...]) -> bool:
    """Returns whether torch.autograd.backward(outputs, inputs=inputs) reduces a model's gradients.

    The model must be in the graph. One that the program has dropped may wait on only some ranks.
    """
    if inputs and set(model.parameters()).isdisjoint(inputs):
        return False
    return kind_of(model).will_reduce(outputs)


def start_waiting(
    start: Callable[[Any], object], outputs: tuple[Any, ...], inputs: tuple[Any, ...]
) -> None:
    """Calls start(model) for the waiting models whose gradients this backward pass will reduce."""
    due = [weakref.ref(one) for one in list(_waiting) if _will_reduce(one, outputs, inputs)]
    if any(kind_of(one()).nests for one in due):  # FSDP's graph may hide its parameters.
        gc.collect()  # Then no rank has a model that the program has dropped.
    for model in [one for reference in due if (one := reference()) is not None]:
        scaler = _waiting.pop(model)()
        with kind_of(model).before_backward():
            start(model)
        if is_compressed(model) and scaler is not None:
            listener_of(model).note_scaler(scaler)
