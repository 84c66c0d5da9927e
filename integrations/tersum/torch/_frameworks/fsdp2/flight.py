"""Overlaps the gradient collectives of fully_shard() with the backward pass.

FSDP reads the result of a collective at once, and no GPU stream may wait for an exchange. So FSDP
gets zeros, from which it creates or accumulates `.grad`. The result is added there later, on the
stream that FSDP used. The host waits for it at the same points on all ranks.
"""

from __future__ import annotations

import contextlib
import functools
import math
import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch

from .... import _devices, _torch_private
from ... import _interruptions
from ..._gradients.window import Window, busy_bytes
from .saved import pieces
from .stage import Stage, Started


class _Pending(NamedTuple):
    """Holds a collective in flight, and what is needed to add its result to .grad."""

    started: Started
    after: float  # FSDP would have divided the result by this
    stream: Any
    callback: Callable[[], object]  # a weak reference: a failed backward pass drops its callbacks


class Flight:
    """Holds a process group's gradient collectives in a Window, and adds their results to .grad."""

    def __init__(self, most: float = math.inf) -> None:
        """Takes the bytes that may be in flight beside those that FSDP holds anyway."""
        self._pending: dict[Stage, _Pending] = {}
        # Without a pause, even a small module frees the large gradient before it.
        self._window = Window(0, self._deliver, lambda values: values.nbytes, pause=0, most=most)
        self.most = most
        self._largest = 0  # the bytes of the largest gradient so far

    def finish_earlier(self, stage: Stage) -> None:
        """Finishes all collectives if `stage` has one in flight, so that it may start the next."""
        if stage in self._pending:
            self.finish()

    def fit(self, coming: int = 0) -> None:
        """Finishes the oldest collectives until the rest fit, with `coming` more bytes.

        FSDP keeps the input of a reduce-scatter until it allocates the next one. So that is the
        time for this call, and until then even the largest gradient takes no further memory.
        """
        if self._window.has_room(coming):
            return
        on_gpus = [one for one in self._pending if one.is_scatter and one.unit.device.type != "cpu"]
        streams = {self._pending[stage].stream for stage in on_gpus}
        self._window.fit(coming)
        for stream in streams:  # Only then does PyTorch reuse the memory for FSDP's next buffer.
            stream.synchronize()

    def add(self, stage: Stage, started: Started, after: float) -> None:
        """Takes a collective, so that its result is added to .grad by the end of backward().

        Call it during a backward pass, on the stream on which FSDP reduces. It waits for the oldest
        collectives if the window is full. All-reduces hold only shards, and only fit() limits them.

        started: What stage.start() returned.
        after: The divisor that FSDP applies after its collectives. The result is divided by it.
        """
        stream = torch.get_device_module(stage.unit.device).current_stream()
        _devices.keep_for_current_stream([started.whole])
        callback = functools.partial(self._end_backward, stage.unit.device, stream)
        self._pending[stage] = _Pending(started, after, stream, weakref.ref(callback))
        _torch_private.after_backward(callback)
        self._largest = max(self._largest, started.whole.nbytes)
        self._window.limit = busy_bytes(self._largest) if stage.is_scatter else math.inf
        self._window.add(stage, None, (), started.whole)

    def finish(self) -> None:
        """Waits for all collectives in flight, and adds their results to the gradients.

        The results of a backward pass that has failed are dropped.
        """
        if self._pending:
            self._window.finish()
            self._deliver(list(self._pending))  # A signal has interrupted their delivery.

    def _end_backward(self, device: torch.device, stream: Any) -> None:
        """Finishes all collectives, and makes the current stream wait for FSDP's `stream`."""
        self.finish()
        torch.get_device_module(device).current_stream(device).wait_stream(stream)

    def _deliver(self, oldest: Iterable[Stage]) -> None:
        """Finishes the collectives of these stages in order, and raises the first error after all.

        But the exception of a signal handler passes at once, since the other ranks may be gone and
        the program must get that exception to save. The next finish() then takes the rest.
        """
        stages = iter(oldest)
        try:
            for stage in stages:
                self._add_result(stage, self._pending.pop(stage))
        except Exception:
            if not _interruptions.is_urgent():
                for stage in stages:
                    with contextlib.suppress(RuntimeError):
                        self._add_result(stage, self._pending.pop(stage))
            raise

    @staticmethod
    def _add_result(stage: Stage, pending: _Pending) -> None:
        """Waits for a collective, and adds its result to .grad unless the backward pass failed."""
        started, after, stream, callback = pending
        with torch.no_grad(), torch.get_device_module(stage.unit.device).stream(stream):
            result = stage.finish(started)
            if callback() is None:
                return
            if after != 1:
                result.div_(after)
            for index, piece in pieces(result, started.present, stage.unit.sizes).items():
                stage.unit.add_to_gradient(index, piece)
