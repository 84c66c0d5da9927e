"""Records exchanges and sync rounds in PyTorch's flight recorder, from PyTorch 2.16 on.

The recorder sees only calls of process groups. So each entry is an empty all-reduce of a group
"<name>:tersum", whose backend does nothing.
"""

from __future__ import annotations

import atexit
import contextlib
import datetime
import functools
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from .. import _torch_private
from .._communicator import Communicator
from .._library import Error, PeerLost, Timeout
from .._work import Work

_writing = threading.RLock()  # a signal handler may interrupt the thread that holds it
_writers: list[Callable[[], None]] = []  # none until there are entries
_has_written = threading.Event()


class _Entry(dist.Work):
    """A Work that the flight recorder shows as in flight until `result_code` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.result_code = torch.futures.Future[int]()

    def get_future_result(self) -> torch.futures.Future[int]:
        """Returns the future that the flight recorder watches for the end of the call."""
        return self.result_code


class _NoOpBackend(_torch_private.BACKEND):
    """A process group backend that sends nothing, and only makes flight recorder entries."""

    def __init__(self, rank: int, size: int, timeout: float) -> None:
        """Creates the backend for this rank of a group of `size` ranks. `timeout` is in seconds."""
        super().__init__(rank, size)
        self._options = self.Options("tersum", datetime.timedelta(seconds=timeout))
        self.entry: _Entry | None = None

    @property
    def options(self) -> Any:
        """The backend's options, which hold its name and its timeout."""
        return self._options

    def getBackendName(self) -> str:
        return "tersum"

    def allreduce(self, *_: Any) -> _Entry:
        """Ignores its arguments, and returns a new unfinished Work, also kept in `entry`."""
        self.entry = _Entry()
        return self.entry


def dump() -> None:
    """Writes PyTorch's flight recorder to its file, at most once for the process.

    Later calls do nothing, because the first failure tells most. It also does nothing before a
    Recorder has set up recording, or once the process is exiting.
    """
    with _writing:
        if _writers and not _has_written.is_set():
            _has_written.set()
            _writers[0]()


@atexit.register
def _end_dumps() -> None:
    """Prevents new dumps of the flight recorder at exit, and waits up to 20 s for a running one.

    That dump needs the GIL, which it could no longer get later.
    """
    _has_written.set()
    if _writing.acquire(timeout=20):  # in a forked child nobody may release it
        _writing.release()


def _dump_on_failure(alarm: Work) -> None:
    """Blocks until `alarm` ends, and dumps the flight recorder after a timeout or a lost peer.

    alarm: A Work that fails with the job's first such failure. Its errors are not raised.
    """
    with contextlib.suppress(Error):
        try:
            alarm.block()
        except (PeerLost, Timeout):
            dump()


class Recorder:
    """Adds entries for one process group to PyTorch's flight recorder."""

    def __init__(
        self,
        communicator: Communicator,
        ranks: list[int],
        name: str,
        timeout: float,
        write: Callable[[], None] | None,
        is_split: bool = False,
    ) -> None:
        """Sets up recording, unless this PyTorch has no flight recorder for it. Not collective.

        ranks: The global ranks of the group's members.
        name: The group's name. Entries appear under "<name>:tersum".
        timeout: The timeout in seconds that the entries show.
        write: The dump function of a backend that detects failures itself. With None, a thread is
            started that dumps when `communicator` has a timeout or loses a peer.
        is_split: The communicator is split off another. It gets no such thread, which would last as
            long as the whole job.
        """
        self._group: Any = None
        if not _torch_private.HAS_FLIGHT_RECORDER:
            return
        self._backend = _NoOpBackend(communicator.rank, communicator.size, timeout)
        self._group = _torch_private.process_group_of(self._backend, None, [torch.device("cpu")])
        hook = _torch_private.record_calls(
            self._group, f"{name}:tersum", "compress() and sync()", ranks
        )
        weakref.finalize(self, hook.remove)
        self._nothing = [torch.empty(0, device="cpu")]
        rank = ranks[communicator.rank]
        _writers[:] = [write or functools.partial(_torch_private.write_recorded_calls, rank)]
        if write is not None or is_split:
            return
        # The rank that the others wait for is in no call, yet its dump is needed most.
        watch = threading.Thread(target=_dump_on_failure, args=(communicator._watch(),))
        watch.name, watch.daemon = "tersum-flight-recorder", True
        watch.start()

    def begin(self) -> Callable[[bool], None]:
        """Opens an entry for a call that is starting, and returns a function `end(has_failed)`.

        end(False) marks the entry as complete. end(True) leaves it open, and dumps the recorder. If
        this PyTorch has no suitable flight recorder, nothing is recorded.
        """
        if self._group is None:
            return lambda has_failed: None
        with _torch_private.outside_of_transforms():
            self._group.allreduce(self._nothing)
        entry = self._backend.entry
        assert entry is not None

        def end(has_failed: bool) -> None:
            """Marks the entry as complete or, if `has_failed`, dumps the flight recorder."""
            if has_failed:
                dump()
            elif not entry.result_code.done():
                entry.result_code.set_result(0)

        return end
