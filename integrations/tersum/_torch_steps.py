"""Shows the phases of a PyTorch training loop to the step meter, and times them on a GPU."""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch

from . import _devices, _patches, _torch_private
from ._steps import Clock, Counts, Job, Phase, meter

_patched = contextlib.ExitStack()
_users: list[object] = []


class GpuClock(Clock):
    """Records events on the compute stream, and reads them once the GPU has passed them."""

    def __init__(self, device: torch.device) -> None:
        self._device, self._stream = device, _devices.current_stream(device)
        self._free: list[torch.Event] = []
        self._last: tuple[torch.Event, float] | None = None

    def stamp(self, phase: Phase | None) -> tuple[torch.Event, float] | None:
        """Records an event on the stream of the last phase. A wait may run on a side stream."""
        if _devices.is_capturing():
            return None
        if phase is not None:
            self._stream = _devices.current_stream(self._device)
        event = self._free.pop() if self._free else torch.Event(self._device, enable_timing=True)
        recorded = time.monotonic()
        event.record(self._stream)
        return event, recorded

    def time_of(self, stamp: tuple[torch.Event, float]) -> float | None:
        """Converts the event's time to the host's clock.

        An event ends between its recording and now, which keeps the two clocks from drifting apart.
        """
        event, seconds = stamp
        if _devices.is_capturing() or not event.query():
            return None
        if self._last is not None:
            earlier, then = self._last
            seconds = min(max(seconds, then + earlier.elapsed_time(event) / 1e3), time.monotonic())
            self._free.append(earlier)
        self._last = event, seconds
        return seconds


def before_forward() -> None:
    """Notes that a model begins a forward pass, unless a backward pass recomputes it."""
    if meter.is_active and not _torch_private.is_in_backward():
        _end_compiled_step()
        meter.enter(Phase.FORWARD)


def _end_compiled_step() -> None:
    """Ends the step of an optimizer that has run inside a compiled graph, a little late."""
    if _patches.compiled_updates.is_pending:
        _patches.compiled_updates.is_pending = False
        meter.note_update(id(_patches.compiled_updates))


def _before_backward(*_: Any, accumulate_grad: bool = False, **__: Any) -> None:
    if accumulate_grad and not _torch_private.is_in_backward():
        _end_compiled_step()
        meter.enter(Phase.BACKWARD)


def _after_backward(*_: Any, accumulate_grad: bool = False, **__: Any) -> None:
    if accumulate_grad and not _torch_private.is_in_backward():
        meter.count_passes(not meter.has_begun)  # TERSUM_AUTO takes DDP over during a pass.
        meter.enter(Phase.OTHER)


def _before_update(*_: Any) -> None:
    if not _torch_private.is_in_backward():
        meter.enter(Phase.OPTIMIZER)


def _after_update(optimizer: Any, *_: Any) -> None:
    meter.note_update(id(optimizer))


def follow(
    owner: Any, read: Callable[[Any], Counts | None], job: Job, rank: int, device: torch.device
) -> Callable[[], object]:
    """Measures the steps of a model while `owner` lives, or until the returned function is called.

    read: Gets the owner, and returns the model's totals for Meter.follow().
    """
    reference, token = weakref.ref(owner), object()
    clock = GpuClock(device) if _devices.is_gpu(device) else None
    stop_model = meter.follow(lambda: (it := reference()) and read(it), job, rank, clock)
    if not _patches.UPDATED.is_active:  # unpatch() may have removed the patches of earlier models.
        listeners = {
            _patches.BACKWARD: _before_backward,
            _patches.AFTER_BACKWARD: _after_backward,
            _patches.BEFORE_STEP: _before_update,
            _patches.UPDATED: _after_update,
        }
        for patch, listener in listeners.items():
            if patch.exists:
                _patched.callback(patch.add(_patches.uncompiled(listener), only_looks=True))
        if _patches.NEXT_BATCH.exists:  # uncompiled() would also cover the program's dataset.
            _patched.callback(_patches.NEXT_BATCH.add(meter.load, only_looks=True))
    _users.append(token)

    def stop() -> None:
        stop_model()
        _users.remove(token)
        if not _users:
            _patched.close()

    finalizer = weakref.finalize(owner, stop)
    finalizer.atexit = False
    return finalizer
