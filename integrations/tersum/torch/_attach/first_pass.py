"""Delays the setup of a DDP model until its first backward pass.

That is the first moment at which all ranks are sure to take part. One rank may run a forward pass
alone, as for a model summary, while the others wait in a barrier.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ... import _patches, _torch_private
from .._compress import is_compressed, reducer_of
from .._gradients.tap import tap_of

Start = Callable[[Any], object]

_scheduled: weakref.WeakSet[Any] = weakref.WeakSet()


def _at_first_bucket(model: Any, start: Start) -> None:
    """Arranges for start(model) to run when DDP is about to reduce its next gradient bucket.

    start: Is expected to call compress(). That bucket is then compressed already, and the Reducer
        is told of a GradScaler that has scaled the loss. If it does not call compress(), gradients
        stay uncompressed, and it may be scheduled again.
    """
    tap, reference, scalers = tap_of(model), weakref.ref(model), []
    tap.watch_order()
    tap.watch_usage()
    remove = _patches.LOSS_SCALE.add(lambda scaler, *_, **__: scalers.append(scaler))
    stop_listening = weakref.finalize(model, remove)

    def first(bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Calls start(model), and then starts to reduce the bucket and returns its future."""
        model = reference()
        assert model is not None
        with torch.enable_grad():
            start(model)
        stop_listening()
        if not is_compressed(model):
            tap.on_bucket = None
            tap.watch_order().end()
            tap.end_usage()
            _scheduled.discard(model)
        elif scalers:
            reducer_of(model)._note_scaler(scalers[-1])
        return tap(bucket)

    tap.on_bucket = first


def start_keeping_buffers(model: Any, start: Start) -> None:
    """Calls start(model) with gradients enabled, and then restores the model's buffers.

    `start` calls sync(), which may overwrite this rank's buffers. The model has already run forward
    passes, before which DDP synchronized the buffers, so each rank keeps its own updates.
    """
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
    with torch.enable_grad():
        start(model)
    for buffer, own in buffers:
        buffer.data.copy_(own)


def _after_first_gradients(model: Any, start: Start) -> None:
    """Arranges for start(model) to run once, at the end of the model's next backward pass.

    Changes that `start` makes to the model's buffers are undone.
    """
    reference = weakref.ref(model)

    def at_end() -> None:
        """Calls start(model), if the model is still alive, and restores its buffers."""
        if (model := reference()) is not None:
            start_keeping_buffers(model, start)

    def first(_: torch.Tensor) -> None:
        """Schedules at_end() for the end of this backward pass, and removes all these hooks."""
        if hooks:
            _torch_private.after_backward(at_end)
        while hooks:
            hooks.pop().remove()

    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    hooks = [parameter.register_post_accumulate_grad_hook(first) for parameter in trained]


def start_in_backward(model: Any, start: Start, is_sync: bool) -> None:
    """Arranges for start(model) to be called once, in a DDP model's next backward pass.

    Call it before each forward pass with gradients, until that has happened. Only the first call's
    `start` counts.

    is_sync: True if `start` calls sync(): DDP's all-reduce and buffer broadcast are turned off now,
        and `start` runs at the end of the backward pass. False if it calls compress(): it runs just
        before DDP reduces its first bucket.
    """
    if is_sync:
        model.require_backward_grad_sync = model.require_forward_param_sync = False
    if model not in _scheduled:
        (_after_first_gradients if is_sync else _at_first_bucket)(model, start)
        _scheduled.add(model)
