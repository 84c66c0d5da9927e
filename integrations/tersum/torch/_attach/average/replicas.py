"""Lets rank 0 learn whether it is the only rank that writes its weights, and average them if so.

Each other rank answers in a thread. It says that it writes too as soon as it does. It says that it
does not once it has passed the place of rank 0's write: at its next optimizer step, in a collective
that rank 0 has not begun, or at its exit. The same place has the same steps and collectives before
it on all ranks.
"""

from __future__ import annotations

import atexit
import collections
import contextlib
import json
import multiprocessing.util
import threading
import time
import zlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices, _torch_private
from ...._exchange.fetch import Fetcher, Missing
from ...._library import Error
from ...._tensors import array_of, digests_of
from ... import _groups, _interruptions
from ..._sync import watch
from ..._sync.rounds import is_async

PATIENCE = 10.0  # seconds that a rank waits for a sign of another, before it goes on without
_NO_TIMEOUT = 86_400.0  # seconds
_POLL = 0.01  # seconds
# A question has the steps, the collectives and a hash of the write, each modulo this. 0 asks for
# the weights.
_RANGE = 1 << 21
_DESTROYED = 0  # in place of the collectives, after destroy_process_group()


def _lead(own: int, theirs: int) -> int:
    """Returns by how much a count is ahead of another, which is known only modulo _RANGE."""
    return (own - theirs + _RANGE // 2) % _RANGE - _RANGE // 2


class _Gate:
    """Keeps the other ranks' weights at a step until rank 0 has begun the next one."""

    def __init__(self, backend: _groups.Backend) -> None:
        self._backend, self._signal = backend, bytearray(1)
        self._pending: collections.deque[Any] = collections.deque()
        self._has_begun = False
        self.last_question = 0.0  # by time.monotonic()

    def begin(self) -> None:
        """Starts the broadcast by which rank 0 says that it has begun this step, only once."""
        if not self._has_begun:
            self._has_begun = True
            while self._pending and self._pending[0].done:
                self._pending.popleft()
            with contextlib.suppress(Error):  # The next sync round reports a lost rank.
                broadcast = self._backend.communicator.broadcast
                self._pending.append(broadcast(self._signal, 0, async_op=True, timeout=_NO_TIMEOUT))

    def wait(self) -> None:
        """Blocks until rank 0 has begun this step, unless it stays away, or still does so."""
        self.begin()
        self._has_begun, start = False, time.monotonic()
        if self._backend.rank() == 0 or len(self._pending) != 1:
            return
        while time.monotonic() < max(start, self.last_question) + PATIENCE:
            with contextlib.suppress(Error, TimeoutError):
                self._pending[0].wait(10 * _POLL)
            if self._pending[0].done:
                return


class Replicas:
    """Follows the steps of a Sync, and answers rank 0's questions. It keeps no model alive."""

    def __init__(self, group: dist.ProcessGroup, method: str) -> None:
        """Connects the ranks of `group`. Collective."""
        self.parameters: list[Tensor] = []  # those that sync() synchronizes
        self.are_equal = True  # on all ranks, for certain
        self.on_step: Callable[[], object] = lambda: None
        self._samples: dict[Tensor, Tensor] = {}
        self._groups = {group.group_name, dist.group.WORLD.group_name}  # type: ignore[union-attr]
        self._steps, self._is_in_step, self._has_written_after_signal = 0, False, False
        self._written: collections.deque[int] = collections.deque(maxlen=1024)
        self._events: list[Any] = []  # The GPUs have made the last step when these have happened.
        self._last: tuple[Any, dict[Tensor, Tensor]] = None, {}  # the hashes, and their average
        self._backend = _groups.backend_of(group).apart()
        self._gate = None if is_async(method) else _Gate(self._backend)
        self._fetcher = Fetcher(self._backend.communicator, self._answer)
        self._is_exiting = threading.Event()  # It is set before the Fetcher waits for rank 0.
        atexit.register(self._is_exiting.set)
        # Children of multiprocessing may skip atexit.
        multiprocessing.util.Finalize(None, self._is_exiting.set, exitpriority=101)

    # ---- the steps ----

    def before_forward(self) -> None:
        """Lets rank 0 say early that it has begun a step, so that no rank waits for the message."""
        if self._gate is not None:
            self._gate.begin()

    def before_step(self) -> None:
        """Blocks while rank 0 may still want the weights of the last step."""
        self._is_in_step = True
        if self._gate is not None:
            self._gate.wait()

    def after_step(self, parts: list[Any], samples: dict[Tensor, Tensor]) -> None:
        """Counts a step. `samples` are those of the LoadWatcher."""
        self.parameters = [one for part in parts for one in part.named.values()]
        self.are_equal = all(part.has_just_averaged for part in parts)
        devices = {one.device for one in self.parameters if not one.is_cpu}
        self._events = [(one, _devices.current_stream(one).record_event()) for one in devices]
        self._samples, self._last = samples, (None, {})
        self._is_in_step, self._steps = False, self._steps + 1
        self.on_step()

    def before_average(self) -> None:
        """Notes that all ranks will have the same weights until their next step."""
        self.are_equal = True

    def moment(self) -> tuple[int, int]:
        """Returns the steps and the collectives that this rank has behind it, modulo _RANGE."""
        count = _torch_private.count_collectives(self._groups) or 0
        is_destroyed = not dist.is_initialized()
        return self._steps % _RANGE, _DESTROYED if is_destroyed else 1 + count % (_RANGE - 1)

    # ---- all ranks ----

    def _on_host(self) -> tuple[list[Tensor], bool]:
        """Returns CPU copies of the parameters, and whether they are as the last step left them.

        It launches no kernel, and avoids the program's streams, which may wait for rank 0.
        """
        parameters = self.parameters
        with contextlib.ExitStack() as stack:
            for device, event in self._events:
                _devices.choose_for_new_thread(device)
                module = torch.get_device_module(device)
                stream = module.Stream(device)
                stream.wait_event(event)
                stack.enter_context(module.stream(stream))
            copies = [one.detach().to("cpu", copy=True) for one in parameters]
            samples = [self._samples[one].cpu() for one in parameters]
        return copies, all(map(watch.has_sample, copies, samples))

    def average_if_alone(self, write: str) -> dict[Tensor, Tensor]:
        """Returns each parameter's average on rank 0, if that is needed, and otherwise {}.

        It is not needed if all ranks write, if their weights are equal, or if the program has given
        rank 0 other weights than its trained ones. Raises Missing if a rank does not send its own.

        write: A text that is equal on all ranks if they write the same thing.
        """
        steps, collectives = self.moment()
        name = 1 + zlib.crc32(write.encode()) % (_RANGE - 1)
        question = (steps * _RANGE + collectives) * _RANGE + name
        if self._backend.rank() != 0:
            self._has_written_after_signal |= _interruptions.is_urgent()
            self._written.append(question)
            return {}
        limit = _interruptions.PATIENCE if _interruptions.is_urgent() else 0.0
        answers = [json.loads(one) for one in self._fetcher.ask(question, limit)]
        if not any(answers):
            return {}
        copies, is_as_trained = self._on_host()
        if any(one and one["is_as_trained"] != is_as_trained for one in answers):
            if is_as_trained:
                raise Missing("the program has given another rank other weights for the moment")
            return {}
        hashes = [digests_of(copies), *(one and one["hashes"] for one in answers)]
        if all(one == hashes[0] for one in hashes):
            return {}
        if hashes != self._last[0]:  # A model may be written in many files.
            self._last = hashes, dict(zip(self.parameters, self._average(copies, limit)))
        return self._last[1]

    def _average(self, copies: list[Tensor], limit: float) -> list[Tensor]:
        """Fetches the others' weights, and returns the average of those and rank 0's `copies`."""
        sums = [one.to(torch.promote_types(one.dtype, torch.float32)) for one in copies]
        for data in self._fetcher.ask(0, limit):
            sizes = [one.nbytes for one in copies]
            if len(data) != sum(sizes):
                raise Missing("another rank trains other parameters")
            pieces = torch.frombuffer(data, dtype=torch.uint8).split(sizes)
            for total, like, piece in zip(sums, copies, pieces):
                total.add_(piece.clone().view(like.dtype).view(like.shape))
        size = self._backend.size()
        return [total.div_(size).to(like.dtype) for total, like in zip(sums, copies)]

    # ---- the other ranks ----

    def _has_passed(self, question: int) -> bool:
        """Returns whether this rank has gone beyond the place of rank 0's write."""
        steps, collectives = self.moment()
        their_steps, their_collectives = divmod(question // _RANGE, _RANGE)
        # Rank 0 asks only if the weights may differ, so `are_equal` means a later average().
        has_gone_on = self._is_in_step or self.are_equal
        if self._is_exiting.is_set() or _lead(steps + has_gone_on, their_steps) > 0:
            return True
        if _DESTROYED in (collectives, their_collectives):
            return their_collectives != _DESTROYED
        return _lead(collectives, their_collectives) > 0

    def _writes_too(self, question: int) -> bool:
        """Waits until this rank has made rank 0's write or has passed it, or shows no progress."""
        steps, deadline = self._steps, time.monotonic() + PATIENCE
        while True:
            has_passed = self._has_passed(question) or time.monotonic() > deadline
            # A signal may reach the ranks in different steps.
            if question in self._written or self._has_written_after_signal:
                self._has_written_after_signal = False
                return True
            if has_passed:
                return False
            if steps != self._steps and self._gate is not None:  # It is catching up.
                steps, deadline = self._steps, time.monotonic() + PATIENCE
            time.sleep(_POLL)

    def _answer(self, question: int) -> Any:
        """Returns this rank's weights for the question 0. Runs in a thread of the library.

        For any other it returns JSON: null if it writes too, and else what its weights are like.
        """
        if self._gate is not None:
            self._gate.last_question = time.monotonic()
        if question and self._writes_too(question):
            return b"null"
        copies, is_as_trained = self._on_host()
        if question:
            answer = {"hashes": digests_of(copies), "is_as_trained": is_as_trained}
            return json.dumps(answer).encode()
        return array_of(torch.cat([one.reshape(-1).view(torch.uint8) for one in copies]))
