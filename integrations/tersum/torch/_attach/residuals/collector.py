"""Lets rank 0 fetch the residuals of all ranks, for scripts that save checkpoints on rank 0 only.

The other ranks may be anywhere by then: in a barrier, in the next step, or at their exit. So each
has a thread that polls the process group's store for a request. No rank lets a step change its
residuals before rank 0 has begun that step too. Rank 0 announces this in its forward pass, so that
the message has arrived by the backward pass.

Rank 0 receives in a thread too. So a save can give up on a silent rank, and later messages still
find their receiver.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import secrets
import threading
import time
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _torch_private
from ... import _groups, _interruptions
from ..attachment import Attachment, State
from ..lines import ending
from ..records import record_of
from .transfer import Transfer

_END = b"end"
_EXIT_TIMEOUT = 60.0  # seconds that a finished rank waits in case rank 0 saves a last checkpoint
_SIGNAL_EXIT_TIMEOUT = 1.5  # the same after a signal
_NO_TIMEOUT = 86_400.0  # seconds
_POLLS_FOR_STEP = 100  # when rank 0 has ended a step, the others are about to end it too
_SLOWEST_COPY = 20e6  # bytes per second at which a busy rank serializes its residuals


class Collector:
    """Lets rank 0 fetch all ranks' residuals of a DDP model, to save a checkpoint by itself.

    It has a communicator of its own.
    """

    def __init__(self, attachment: Attachment) -> None:
        """Connects the ranks, and starts a thread on all but rank 0 to answer its requests.

        It is collective. The launcher calls close() at exit.
        """
        group = attachment.group
        self._attachment, self._gradients = weakref.proxy(attachment), attachment.handle._source
        name = attachment.all_gather(secrets.token_hex(8))[0]
        self._store: Any = dist.PrefixStore(
            f"tersum-collector-{name}", _torch_private.store_of(group).clone()
        )
        self._rank, self._size = group.rank(), group.size()
        self._backend = _groups.backend_of(group).apart()
        self._poll_seconds = 0.2 + self._size / 500
        self._requests = itertools.count()
        self._announcement: tuple[int, dist.Work] | None = None  # the step, and its broadcast
        self._training_thread, self._record = 0, record_of(attachment.model())
        self._stop, self._is_closed = threading.Event(), False
        self._transfer = Transfer(self._backend, self._stop)
        self._reading = threading.Lock()  # held while the thread reads the residuals
        self._changing = -1  # the last step that was allowed to change them
        self._closing, self._is_sending = threading.Lock(), False
        # On rank 0, _fetch() replaces it by the thread that receives.
        self._thread = threading.Thread(target=self._serve, name="tersum-checkpoints", daemon=True)
        ending.collectors.append(self)
        if self._rank == 0:
            weakref.finalize(attachment, self.close).atexit = False
        else:
            self._thread.start()

    def _has_begun(self) -> bool:
        """Returns whether _begin() has been called on this rank in the current training step."""
        return self._announcement is not None and self._announcement[0] == self._gradients.steps

    def _begin(self, **options: Any) -> dist.Work:
        """Starts the broadcast by which rank 0 says that it has begun this step.

        It returns the Work without blocking. Further calls in the same step return the same Work.
        """
        if self._announcement is None or not self._has_begun():
            signal = torch.zeros(1, device="cpu")
            work = _groups.start(self._backend, "broadcast", signal, **options)
            self._announcement = self._gradients.steps, work
        return self._announcement[1]

    def before_forward(self, thread: int) -> None:
        """Starts the broadcast by which rank 0 says that it has begun this step, without blocking.

        Call it on all ranks, before each forward pass with gradients. Under no_sync() it starts
        none.

        thread: The id of the thread that runs the pass. Only that thread can then use collect().
        """
        self._training_thread = thread
        if self._attachment.model().require_backward_grad_sync:
            self._begin()

    def wait_for_rank_0(self) -> None:
        """Blocks until rank 0 has begun this step, and so no longer waits for the old residuals.

        Call it on all ranks, before the residuals change. Rank 0 itself does not block.
        """
        work = self._begin()
        if self._rank != 0:
            work.wait()
            with self._reading:  # rank 0 may have given up on a request that is being answered
                self._changing = self._gradients.steps

    # ---- rank 0 ----

    def _receive(self, step: int, size: int, found: list[Tensor | str]) -> None:
        """Asks for the residuals after `step`, and appends each other rank's to `found`.

        It runs in a thread. If a rank cannot send its residuals, it appends the reason instead.

        size: The bytes of this rank's residuals, which tell how long the others need for theirs.
        """
        try:
            self._store.set(str(next(self._requests)), str(step))
            for rank in range(1, self._size):
                residuals = self._transfer.receive(rank, size / _SLOWEST_COPY)
                found.append(f"rank {rank} is inside a step" if residuals is None else residuals)
        except (dist.DistError, InterruptedError) as error:
            found.append(str(error))

    def _fetch(self) -> list[State] | str:
        """Asks the other ranks for their residuals, waits, and returns the states of all ranks.

        It runs on rank 0. It returns a reason instead if a step has begun, if this is not the
        training thread, if the residuals would fill more than half of the host's memory, or if a
        rank does not send them. After a signal, they must arrive within seconds.
        """
        if threading.get_native_id() != self._training_thread:
            return "another thread saves it: pass that thread copy.deepcopy(optimizer.state_dict())"
        if self._has_begun():
            return self._attachment.obstacle() or (
                "the last forward pass has had no backward pass: save between steps, and evaluate "
                "under torch.no_grad()"
            )
        if isinstance(own := self._attachment.save(), str):
            return own
        size = len(own["exchange"][""])
        total = size * self._size
        if 2 * total > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
            return f"gathering them would take {total / 2**30:.0f} GiB of rank 0's memory"
        deadline = time.monotonic() + _interruptions.PATIENCE
        limit = deadline if _interruptions.is_urgent() else float("inf")
        if reason := self._transfer.follow(self._thread, limit):  # an earlier save has given up
            return reason
        found: list[Any] = []
        arguments = self._gradients.steps, size, found
        self._thread = threading.Thread(target=self._receive, args=arguments, daemon=True)
        self._transfer.expect(1)
        self._thread.start()
        reason = self._transfer.follow(self._thread, limit)
        if reason := reason or next((one for one in found if isinstance(one, str)), ""):
            return reason
        self._record.counters["fetched"] += sum(map(len, found))
        parts = [{**own["exchange"], "": residuals} for residuals in found]
        return [own, *({**own, "rank": r, "exchange": one} for r, one in enumerate(parts, 1))]

    def collect(self) -> list[State] | str:
        """Returns every rank's result of Attachment.save() on rank 0, or why that is impossible.

        It blocks, but is not collective: a thread answers on each other rank. If another rank calls
        it, it returns an empty list.
        """
        return self._fetch() if self._rank == 0 else []

    # ---- the other ranks ----

    def _residuals_after(self, step: int) -> Tensor | None:
        """Returns this rank's residuals after `step` steps, or None if it has other ones.

        It waits briefly for the end of that step, which a signal handler may hold up for good.
        """
        for _ in range(_POLLS_FOR_STEP):
            if self._gradients.steps >= step or self._stop.wait(0.01):
                break
        with self._reading, contextlib.suppress(dist.DistError):
            if self._changing < step == self._gradients.steps:
                return self._gradients.residuals()  # type: ignore[no-any-return]
        return None

    def _serve(self) -> None:
        """Sends this rank's residuals whenever rank 0 asks. It runs in a thread of its own.

        It ends when rank 0 or this rank closes the Collector, or silently after a DistError.
        """
        # Rank 0 will notice an error, and training needs no store.
        with contextlib.suppress(dist.DistError, InterruptedError):
            for key in map(str, self._requests):
                while not self._store.check([key]):
                    if self._stop.wait(self._poll_seconds):
                        self._store.add("ended", 1)
                        return
                request = self._store.get(key)
                if request == _END:
                    self._store.add("ended", 1)
                    self._store = None
                    self._release()
                    return
                self._is_sending = True
                self._transfer.send(functools.partial(self._residuals_after, int(request)))
                self._is_sending = False

    def _linger(self, is_urgent: bool) -> None:
        """Blocks while rank 0 may still ask for this rank's residuals, for a last checkpoint.

        It returns early if rank 0 begins another step, which would wait for this rank.

        is_urgent: Whether a signal ends the program. If not, the time starts anew with each reply.
        """
        try:
            with self._closing:
                if self._is_closed:
                    return
                next_step = self._begin(timeout=_NO_TIMEOUT)
        except dist.DistError:  # rank 0 is gone
            return
        seconds = _SIGNAL_EXIT_TIMEOUT if is_urgent else _EXIT_TIMEOUT
        deadline = time.monotonic() + seconds
        while self._thread.is_alive() and time.monotonic() < deadline:
            if next_step.is_completed():
                return
            self._thread.join(0.02)
            if self._is_sending and not is_urgent:
                deadline = time.monotonic() + seconds

    # ---- the end ----

    def _release(self) -> None:
        """Closes the communicator, and removes this Collector from those to close at exit."""
        with self._closing:
            self._is_closed, self._gradients = True, None
            self._backend.shutdown()
        ending.collectors.remove(self)

    def close(self, has_failed: bool = False, is_urgent: bool = False) -> None:
        """Ends the fetching of residuals.

        Rank 0 tells the others that it will ask no more, and waits briefly for their replies. The
        others block for up to 60 seconds until it does so, in case it saves a last checkpoint.

        has_failed: Whether this rank's program has failed. If so, it does not wait for rank 0.
        is_urgent: Whether a signal ends the program. If so, it waits only for a moment.
        """
        if self._rank != 0 and (is_urgent or not has_failed):
            self._linger(is_urgent)
        self._stop.set()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(1)
        if self._rank != 0 or self._is_closed:
            return
        self._release()
        store, self._store = self._store, None
        with contextlib.suppress(dist.DistError):  # the store may end with the model or the process
            store.set(str(next(self._requests)), _END.decode())
            deadline = time.monotonic() + 5 * self._poll_seconds
            while store.add("ended", 0) < self._size - 1 and time.monotonic() < deadline:
                time.sleep(self._poll_seconds / 10)
            time.sleep(self._poll_seconds / 4)  # the last rank still waits for the store's reply
