"""Lets rank 0 fetch the residuals of all ranks, which a script that saves on one rank never asks.

The other ranks may be anywhere by then: in a barrier, in the next step, or at their end. So each
has a thread that looks into the process group's store for a request. And none lets a step change
its residuals before rank 0 has begun that step, too. Rank 0 says so at its forward pass, so that
the word has arrived by the backward pass.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import threading
import time
import weakref

import torch
import torch.distributed as dist

from ... import _torch_private
from .. import _groups
from .._attach import Attachment, State, checkpoints
from . import ending

_END = b"end"
_PATIENCE = 60.0  # seconds for which a rank that has ended stays for a last checkpoint


class Collector:
    """Of one DistributedDataParallel with compress(). It has a backend of its own."""

    def __init__(self, attachment: Attachment) -> None:
        """Collective."""
        group = attachment.group
        self._attachment, self._gradients = weakref.proxy(attachment), attachment.source
        name = attachment.ask_all(secrets.token_hex(8))[0]
        self._store = dist.PrefixStore(f"tersum-collector-{name}", group.get_group_store().clone())
        self._rank, self._size = group.rank(), group.size()
        timeout, ranks = _torch_private.timeout_of(group), dist.get_process_group_ranks(group)
        self._backend = _groups.create_backend(
            self._store, self._rank, self._size, timeout, ranks, f"checkpoints {group.group_name}"
        )
        self._pause = 0.2 + self._size / 500
        self._requests = itertools.count()
        self._word: tuple[int, dist.Work] | None = None  # the step, and its broadcast
        self._trainer = threading.current_thread()
        self._stop, self._is_closed = threading.Event(), False
        self._server = threading.Thread(target=self._serve, name="tersum-checkpoints", daemon=True)
        attachment.before_change = self._gradients.before_step = self._wait_for_rank_0
        ending.collectors.append(self)
        if self._rank == 0:
            weakref.finalize(attachment, self.close, False).atexit = False
        else:
            self._server.start()

    def _has_begun(self) -> bool:
        return self._word is not None and self._word[0] == self._gradients.steps

    def _begin(self) -> dist.Work:
        if self._word is None or not self._has_begun():
            word = torch.zeros(1, device="cpu")
            work = self._backend.broadcast([word], dist.BroadcastOptions())
            self._word = self._gradients.steps, work
        return self._word[1]

    def before_forward(self) -> None:
        """Of a pass with gradients."""
        self._trainer = threading.current_thread()
        if self._attachment.model().require_backward_grad_sync:
            self._begin()

    def _wait_for_rank_0(self) -> None:
        work = self._begin()
        if self._rank != 0:
            work.wait()

    def _fetch(self) -> list[State] | str:
        """The states, or what is in the way."""
        if self._has_begun():
            return "a forward pass waits for its backward pass: evaluate under torch.no_grad()"
        if threading.current_thread() is not self._trainer:
            return "another thread saves it: give that a copy.deepcopy() of the optimizer's state"
        own = self._attachment.save()
        size = self._size * len(own["exchange"][""])
        if 2 * size > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
            return f"they would take {size / 2**30:.0f} GiB of rank 0's memory"
        self._store.set(str(next(self._requests)), str(self._gradients.steps))
        states = [own]
        for rank in range(1, self._size):
            residuals = checkpoints.receive(self._backend, rank)
            ending.note_fetched(len(residuals))
            states.append({**own, "rank": rank, "exchange": {"": residuals}})
        return states

    def collect(self) -> list[State]:
        """The states of all ranks on rank 0, between steps; else none."""
        if self._rank != 0:
            return []
        try:
            result = self._fetch()
        except dist.DistError as error:
            result = str(error)
        if isinstance(result, str):
            self._attachment.warn_of_checkpoint(result)
            return []
        return result

    def _serve(self) -> None:
        with contextlib.suppress(dist.DistError):  # rank 0 will notice; training needs no store
            for key in map(str, self._requests):
                while not self._store.check([key]):
                    if self._stop.wait(self._pause):
                        return
                request = self._store.get(key)
                if request == _END:
                    self._store.add("ended", 1)
                    self._release()
                    return
                while self._gradients.steps < int(request):
                    if self._stop.wait(0.01):
                        return
                checkpoints.send(self._backend, self._gradients.residuals(), 0)

    def _release(self) -> None:
        self._is_closed, self._gradients = True, None
        self._backend.shutdown()

    def close(self, is_exit: bool, has_failed: bool = False) -> None:
        """Rank 0 will ask no more; or another rank's program has ended."""
        if self._rank != 0:
            self._server.join(0 if has_failed else _PATIENCE)
            self._stop.set()
            self._server.join(1)
            return
        with contextlib.suppress(dist.DistError):
            if not self._is_closed:
                self._store.set(str(next(self._requests)), _END.decode())
                self._release()
            for _ in range(20 if is_exit else 0):  # the store may end with this process
                have_ended = self._store.add("ended", 0) == self._size - 1
                time.sleep(self._pause / 2)  # the last one still waits for the store's answer
                if have_ended:
                    break
