"""Overlaps the gradient collectives of fully_shard() with the backward pass.

FSDP reads the result of a collective at once, and no GPU stream may wait for an exchange. So FSDP
gets zeros, from which it creates or accumulates `.grad`. The result is added there later, on the
stream that FSDP used. The host waits for it at the same points on all ranks.
"""

from __future__ import annotations

import collections
import functools
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from .... import _devices, _torch_private
from .saved import pieces
from .stage import Stage, Started


class _Pending(NamedTuple):
    """Holds a collective in flight, and what is needed to add its result to .grad."""

    stage: Stage
    started: Started
    after: float  # FSDP would have divided the result by this
    stream: Any
    callback: Callable[[], object]  # a weak reference: a failed backward pass drops its callbacks


class Flight:
    """Queues a process group's gradient collectives in flight, and adds their results to .grad."""

    def __init__(self) -> None:
        self._pending: collections.deque[_Pending] = collections.deque()

    def make_room(self, stage: Stage) -> None:
        """Blocks until the collective `stage` may start, by finishing queued ones, oldest first.

        Before an all-reduce, it finishes them up to that stage's own earlier one, if there is one.
        Before a reduce-scatter it finishes all, because each holds unsharded gradients.
        """
        while any(stage.is_scatter or one.stage is stage for one in self._pending):
            self._finish_oldest()

    def add(self, stage: Stage, started: Started, after: float) -> None:
        """Queues a collective, so that its result is added to .grad by the end of backward().

        Call it during a backward pass, on the stream on which FSDP reduces. It does not block.

        started: What stage.start() returned.
        after: The divisor that FSDP applies after its collectives. The result is divided by it.
        """
        stream = torch.get_device_module(stage.unit.device).current_stream()
        _devices.keep_for_current_stream([started.whole])
        callback = functools.partial(self._end_backward, stage.unit.device, stream)
        self._pending.append(_Pending(stage, started, after, stream, weakref.ref(callback)))
        _torch_private.after_backward(callback)

    def finish(self) -> None:
        """Waits for all queued collectives, and adds their results to the gradients.

        The results of a backward pass that has failed are dropped.
        """
        while self._pending:
            self._finish_oldest()

    def _end_backward(self, device: torch.device, stream: Any) -> None:
        """Finishes all collectives, and makes the current stream wait for FSDP's `stream`."""
        self.finish()
        torch.get_device_module(device).current_stream(device).wait_stream(stream)

    def _finish_oldest(self) -> None:
        """Waits for the oldest collective, and adds its result to .grad unless backward failed."""
        stage, started, after, stream, callback = self._pending.popleft()
        with torch.no_grad(), torch.get_device_module(stage.unit.device).stream(stream):
            result = stage.finish(started)
            if callback() is None:
                return
            if after != 1:
                result.div_(after)
            for index, piece in pieces(result, started.present, stage.unit.sizes).items():
                stage.unit.add_to_gradient(index, piece)
