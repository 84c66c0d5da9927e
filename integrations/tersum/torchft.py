"""Provides a process group for torchft whose collectives run on Tersum.

Example:

    from tersum.torchft import ProcessGroupTersum
    manager = torchft.Manager(pg=ProcessGroupTersum(compressor="preset:lean"), ...)
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import hashlib
import inspect
import logging
import os
from collections import Counter
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

try:
    from torchft import (  # type: ignore[import-not-found, import-untyped, unused-ignore]
        ddp,
        local_sgd,
        process_group,
    )
except ModuleNotFoundError as error:
    raise ImportError(f"tersum.torchft needs torchft (pip install torchft): {error}") from error

from . import _torch_private
from ._communicator import Communicator
from ._library import InvalidArgument
from ._sums import exact_sums
from ._unused import is_lossy, note_sums
from .torch import _GPUS
from .torch._backend import end_callbacks_at_exit, extension
from .torch._compressed import COMPRESSIBLE, compressed_all_reduce, compressed_bytes
from .torch._counters import all_reduce_bytes
from .torch._errors import translated
from .torch._groups import Pending, _Borrowed
from .torch._rendezvous import meet_anywhere

__all__ = ["ProcessGroupTersum"]

# Smaller tensors are losses, counts and flags, or compressing them would save no packet.
_FEWEST_ELEMENTS = 1024
_COUNTERS = "compressed_calls", "bypassed_calls", "sent_bytes", "dense_bytes", "bypassed_bytes"
_log = logging.getLogger("tersum.torch")


def _checked(compressor: str | None) -> str | None:
    """Returns the compressor spec after checking it, or None for None, "" and "none".

    Raises TypeError if it is no string, and InvalidArgument if it is invalid or keeps state.
    """
    if compressor is not None and not isinstance(compressor, str):
        raise TypeError(f'compressor must be a string such as "preset:lean", not {compressor!r}')
    if compressor is None or compressor.strip() in ("", "none"):
        return None
    try:
        compressed_bytes(compressor, torch.empty(1, dtype=torch.float32, device="cpu"))
    except InvalidArgument as error:
        problem = str(error).partition(", which only a")[0]
        raise InvalidArgument(
            f"{problem}. Under torchft, steps are dropped and replicas change, so use a stateless "
            'compressor: "preset:lean". For compressors with state, use tersum.torch.elastic()'
        ) from None
    return compressor


def _require_known_callers() -> None:
    """Raises ImportError if torchft lacks the functions that we look for on the call stack.

    Without them, the gradients of DDP and DiLoCo would not be compressed.
    """
    callers = [
        (local_sgd, "_StreamingDiLoCoFragment", "_average_grads"),
        (ddp, "DistributedDataParallel", "_comm_hook"),
    ]
    for module, kind, name in callers:
        function: Any = inspect.unwrap(getattr(getattr(module, kind, None), name, None) or print)
        is_there = getattr(function, "__globals__", None) is vars(module)
        if not (is_there and function.__code__.co_name == name):
            raise ImportError(
                f"tersum.torchft needs {module.__name__}.{kind}.{name}() to tell weights from "
                "gradients, and this release of torchft lacks it: install torchft 0.2, or update "
                "Tersum"
            )


_require_known_callers()


def _is_called_by(module: ModuleType, function: str) -> bool:
    """Returns whether `function` of `module` is on the call stack.

    torchft tells a group nothing about a tensor, so only the caller shows what it holds.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is vars(module) and frame.f_code.co_name == function:
            return True
        frame = frame.f_back
    return False


def _is_called_for_gradients() -> bool:
    """Returns whether one of torchft's DDP wrappers, or its DiLoCo, is making this all-reduce."""
    callers = (ddp, "_comm_hook"), (ddp, "post_grad_hook"), (local_sgd, "_average_grads")
    return any(_is_called_by(*caller) for caller in callers)


@functools.cache
def _warn_of_unknown_caller() -> None:
    """Says, once per process, why a large all-reduce is sent uncompressed."""
    _log.warning(
        "tersum: a large all-reduce is sent uncompressed, because it does not come from torchft's "
        "DDP or DiLoCo and may hold weights. If it holds gradients, as under HSDP, start it inside "
        "`with group.compressed():`"
    )


def _text_of(error: Exception) -> str:
    """Returns a nonempty message for the error, with "Timed out: " in front for a TimeoutError.

    Gloo and NCCL use those words, and programs search error messages for them.
    """
    return "Timed out: " * isinstance(error, TimeoutError) + (str(error) or repr(error))


class _Quorum:
    """Holds the backend and compressor of one set of replicas, between two calls of configure()."""

    def __init__(self, backend: Any, compresses: bool) -> None:
        """Takes over `backend`. If it `compresses` and has another rank, that is collective."""
        self.backend: Any = backend  # None once this rank has left
        self.size: int = backend.size()
        self.failure = ""  # not the exception, whose traceback would keep tensors alive
        self.compressed: Communicator | None = None  # It counts the bytes of compressed calls.
        if compresses and self.size > 1:
            with translated():
                self.compressed = _Borrowed(backend).split(0)

    def fail(self, error: Exception) -> None:
        """Records the error's text unless one is recorded, and aborts the calls of all ranks.

        So no rank waits for a timeout. The quorum is unusable afterwards.
        """
        self.failure = self.failure or _text_of(error)
        if (backend := self.backend) is not None:
            backend.abort()
        self.abort_compressed()

    def abort_compressed(self) -> None:
        """Fails the compressed all-reduces of all ranks, pending and later ones."""
        if (compressed := self.compressed) is not None:
            compressed.abort("the process group has been aborted")

    def leave(self) -> Any:
        """Gives up the backend and returns it, or returns None if it was given up before.

        Compressed all-reduces that are still pending fail on all ranks. This rank leaves the job
        when the caller shuts the backend down or drops it.
        """
        self.compressed = None  # It is not closed, since another thread may be starting a call.
        backend, self.backend = self.backend, None
        return backend

    def sent_bytes(self) -> int:
        """Returns the bytes that this rank has sent in compressed calls, until it leaves."""
        return 0 if (compressed := self.compressed) is None else int(compressed.sent_bytes)


class _Work(dist.Work):
    """The torch.distributed Work handle of an all-reduce on torchft's process group."""

    def __init__(self, tensors: list[Tensor], call: tuple[Pending, _Quorum] | None = None) -> None:
        """Wraps an all-reduce whose result will be in `tensors`.

        call: the running all-reduce, and the set of replicas to abort if it fails. With None the
            Work is complete and successful from the start.
        """
        super().__init__()
        self._tensors, self._call = tensors, call
        self._failure = ""

    def _end(self, timeout: datetime.timedelta | None = None) -> None:
        """Blocks until the all-reduce has ended or `timeout` has passed. Later calls do nothing.

        A failure or timeout is not raised. It is recorded, and aborts the calls of all replicas.
        """
        if self._call is not None:
            pending, quorum = self._call
            try:
                pending.wait(timeout)
            except Exception as error:
                self._failure = _text_of(error)
                quorum.fail(error)
            self._call = None

    def wait(self, timeout: datetime.timedelta | None = None) -> bool:
        """Blocks the host until the all-reduce has ended, and returns True.

        If it fails or exceeds `timeout`, this aborts all replicas' calls and raises
        DistBackendError.
        """
        self._end(timeout)
        if self._failure:
            raise dist.DistBackendError(self._failure)
        return True

    def is_completed(self) -> bool:
        """Returns whether wait() would return or raise at once."""
        if self._call is not None and self._call[0].is_completed():
            self._end()
        return self._call is None

    def get_future(self) -> torch.futures.Future[Any]:
        """Blocks the host, and returns a completed future that holds the tensors or the error."""
        self._end()
        future: torch.futures.Future[Any] = torch.futures.Future()
        if self._failure:
            future.set_exception(dist.DistBackendError(self._failure))
        else:
            future.set_result(self._tensors)
        return future

    def block_current_stream(self) -> None:
        """Blocks the host until the all-reduce ends. Only wait() or the future raises its error."""
        self._end()

    def synchronize(self) -> None:
        """Blocks the host until the all-reduce has ended. Raises DistBackendError if it fails."""
        self.wait()


class ProcessGroupTersum(process_group.ProcessGroupWrapper):
    """A replacement for torchft's ProcessGroupGloo or ProcessGroupNCCL that can compress.

    timeout: the limit for each configure() and each collective. A dead rank is noticed at once.
    compressor: a stateless spec such as "preset:lean", the same on all replicas. It applies to the
        all-reduces of torchft's DDP and DiLoCo, and to those inside compressed(), if they sum or
        average 1024 or more elements of float32, bfloat16 or float16.

    It accepts CPU and GPU tensors. Waiting blocks the host even for GPU tensors, so that a failure
    can be raised as an exception. Raises tersum.InvalidArgument if the compressor is invalid or
    keeps state.

    Example:

        group = ProcessGroupTersum(compressor="preset:lean")
        manager = torchft.Manager(pg=group, ...)
    """

    def __init__(
        self,
        timeout: datetime.timedelta = datetime.timedelta(seconds=60),
        compressor: str | None = None,
    ) -> None:
        """Creates a group that is not yet connected: torchft does that by calling configure().

        `timeout` limits each configure() and collective. `compressor` is a spec such as
        "preset:lean" for all-reduces of gradients. Raises InvalidArgument if it is invalid or keeps
        state, and TypeError if it is no string or is passed in the place of `timeout`.
        """
        if isinstance(timeout, str):
            raise TypeError(f'the first argument is the timeout: write compressor="{timeout}"')
        _require_known_callers()
        note_sums()
        super().__init__(timeout)
        self._compressor = _checked(compressor)
        self._quorum: _Quorum | None = None
        self._was_aborted = False
        self._compressed_depth = self._uncompressed_depth = 0
        self._counters: Counter[str] = Counter()

    def _create_pg(self, store: dist.Store, rank: int, world_size: int) -> dist.ProcessGroup:
        """Connects to the current replicas through `store`, and returns their new process group.

        torchft's configure() calls it on all replicas. It blocks until they have all joined.
        """
        end_callbacks_at_exit(os.getpid())
        seconds = self._timeout.total_seconds()
        name = f"torchft-{self._group_rank or 0}"
        settings = meet_anywhere(store, rank, world_size, seconds, name)
        # Each rendezvous has a new token, so its replicas draw new random numbers.
        digest = hashlib.sha256(settings.get("TERSUM_TICKET", "").encode()).hexdigest()
        settings["TERSUM_SEED"] = str(int(digest[:12], 16))
        backend = extension.Backend.standalone(settings, rank, world_size, seconds, name)
        self._quorum = _Quorum(backend, self._compressor is not None)
        self._was_aborted = False
        devices = [torch.device(one) for one in ("cpu", *_GPUS)]
        return _torch_private.process_group_of(backend, store, devices)

    def allreduce(self, tensors: list[Tensor], opts: object) -> dist.Work:
        """Starts an in-place all-reduce, and returns its Work. `opts` is or holds the ReduceOp.

        With a compressor, a sum or average of one large gradient is compressed. On a GPU, the first
        such call may block until all replicas have made it.

        A call from torchft's DDP hook blocks until it has ended, and reports a failure through
        errored(). Raises DistBackendError if the group is not configured, except in that hook after
        abort().
        """
        if not _is_called_by(ddp, "_comm_hook") or not (self._quorum or self._was_aborted):
            return self._start_all_reduce(tensors, opts)
        # In torchft 0.2 an exception here would end the replica. The Manager checks errored()
        # before it commits a step.
        quorum = self._quorum
        if quorum is not None and not quorum.failure:
            try:
                self._start_all_reduce(tensors, opts).wait()
            except Exception as error:
                _log.warning("tersum: an all-reduce has failed, so this step is dropped: %s", error)
                quorum.fail(error)
        return _Work(tensors)

    def _start_all_reduce(self, tensors: Any, options: Any) -> dist.Work:
        """Starts an in-place all-reduce, counts it for statistics(), and returns its Work.

        It is compressed if there is a compressor, `options` asks for SUM or AVG, and the tensor
        is a gradient. Raises DistBackendError if the group is not configured.
        """
        quorum = self._quorum
        if quorum is None:
            raise dist.DistBackendError("the process group is not configured: call configure()")
        listed = [tensors] if isinstance(tensors, Tensor) else tensors
        dense = all_reduce_bytes(sum(one.numel() * one.itemsize for one in listed), quorum.size)
        operator = getattr(options, "reduceOp", options)  # `options` may be the ReduceOp itself
        sums, averages = operator == dist.ReduceOp.SUM, operator == dist.ReduceOp.AVG
        compressed, spec = quorum.compressed, self._compressor
        is_asked = compressed is not None or is_lossy("TERSUM_SUM_COMPRESSOR")
        are_gradients = is_asked and (sums or averages) and self._are_gradients(listed)
        if compressed is None or spec is None or not are_gradients:
            with contextlib.nullcontext() if are_gradients or not is_asked else exact_sums():
                work: dist.Work = super().allreduce(tensors, options)
            self._counters.update(bypassed_calls=1, bypassed_bytes=round(dense))
        else:
            op = "sum" if sums else "average"
            try:
                pending = compressed_all_reduce(compressed, listed[0], op, spec)
            except Exception as error:
                quorum.fail(error)
                raise
            work = _Work(listed, (pending, quorum))
            self._counters.update(compressed_calls=1)
        self._counters.update(dense_bytes=round(dense))
        return work

    def _are_gradients(self, tensors: list[Tensor]) -> bool:
        """Returns whether these are gradients to compress. All replicas get the same answer.

        That takes a single plain, dense tensor of 1024 or more fp32, bf16 or fp16 elements, without
        requires_grad. It must come from torchft's DDP or DiLoCo, or from inside compressed(), and
        not from inside uncompressed(). Any other caller gets one warning.
        """
        if len(tensors) != 1:
            return False
        tensor = tensors[0]
        is_plain = type(tensor) is Tensor and tensor.layout == torch.strided
        if not is_plain or tensor.requires_grad or tensor.dtype not in COMPRESSIBLE:
            return False
        if tensor.numel() < _FEWEST_ELEMENTS or self._uncompressed_depth:
            return False
        if self._compressed_depth or _is_called_for_gradients():
            return True
        _warn_of_unknown_caller()
        return False

    @contextlib.contextmanager
    def compressed(self) -> Iterator[None]:
        """Marks the all-reduces that any thread starts inside the context as those of gradients.

        Use it on all replicas alike, and never around an average of weights. uncompressed() takes
        precedence over it.

        Example:

            with group.compressed():
                manager.allreduce(parameter.grad).wait()
        """
        self._compressed_depth += 1
        try:
            yield
        finally:
            self._compressed_depth -= 1

    @contextlib.contextmanager
    def uncompressed(self) -> Iterator[None]:
        """Turns compression off for all-reduces that any thread starts inside the context.

        Use it on all replicas alike.

        Example:

            with group.uncompressed():
                manager.allreduce(histogram).wait()
        """
        self._uncompressed_depth += 1
        try:
            yield
        finally:
            self._uncompressed_depth -= 1

    def statistics(self) -> dict[str, int]:
        """Returns counters of this rank's allreduce() calls, over all quorums so far.

        Byte counts do not include headers.

        compressed_calls, bypassed_calls: how many calls were compressed, and how many were not.
        sent_bytes: the bytes that all calls have sent.
        bypassed_bytes: the bytes that the uncompressed calls have sent.
        dense_bytes: the bytes that all calls would have sent without a compressor.
        """
        counters = {name: self._counters[name] for name in _COUNTERS}
        present = 0 if (quorum := self._quorum) is None else quorum.sent_bytes()
        counters["sent_bytes"] += present + counters["bypassed_bytes"]
        return counters

    def _leave(self) -> Any:
        """Gives up the current set of replicas, and returns its backend, or None if there is none.

        Compressed all-reduces that are still pending fail on all ranks. The bytes sent so far stay
        in the counters. The caller shuts the backend down or drops it.
        """
        quorum, self._quorum = self._quorum, None
        if quorum is None:
            return None
        self._counters.update(sent_bytes=quorum.sent_bytes())
        return quorum.leave()

    def abort(self, errored: bool = True) -> None:
        """Aborts the pending calls on all ranks, and disconnects until the next configure().

        `errored` is only passed on to torchft's abort(). errored() reports a failure either way.
        """
        self._was_aborted = True
        super().abort(errored)
        if (quorum := self._quorum) is not None:
            quorum.abort_compressed()
        self._leave()

    def shutdown(self) -> None:
        """Disconnects this rank from the other replicas, without waiting for them.

        Compressed all-reduces that are still pending fail on all ranks.
        """
        if (backend := self._leave()) is not None:
            backend.shutdown()
        super().shutdown()

    def errored(self) -> Exception | None:
        """Returns an exception if a call has failed or abort() was called since configure().

        Otherwise it returns None.
        """
        quorum = self._quorum
        if quorum is not None and quorum.failure:
            return dist.DistBackendError(quorum.failure)
        backend = None if quorum is None else quorum.backend
        if self._was_aborted or (backend is not None and backend.has_failed()):
            return RuntimeError("the process group has failed or was aborted: call configure()")
        return None

    def set_timeout(self, timeout: datetime.timedelta) -> None:
        """Sets the timeout of later calls. It applies at once, without another configure()."""
        super().set_timeout(timeout)
        quorum = self._quorum
        if quorum is not None and (backend := quorum.backend) is not None:
            _torch_private.set_timeout(backend, timeout)

    def getBackendName(self) -> str:
        """Returns the name under which torchft registers the group."""
        return "torchft-tersum"
