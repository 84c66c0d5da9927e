"""Connects the ranks of any process group through Tersum, and runs small collectives on them.

Control data uses this connection, because the user's group may accept GPU tensors only.
"""

from __future__ import annotations

import ctypes
import json
import os
import sys
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .. import _beside, _settings, _torch_private
from .._communicator import Communicator, ExactCommunicator
from .._library import call
from .._tensors import array_of, as_real, store
from .._work import Work
from . import _interruptions, _timeouts
from ._errors import translated
from ._recorder import Recorder
from ._rendezvous import Settings, keywords_of, rendezvous

_joined: weakref.WeakKeyDictionary[dist.ProcessGroup, Backend] = weakref.WeakKeyDictionary()
_with_first_job: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()  # default groups


def compiled() -> Any:
    """Returns the C++ extension of the backend "tersum", or None if it has not been loaded."""
    return getattr(sys.modules.get(f"{__package__}._backend"), "extension", None)


def _compiled_backend_of(group: dist.ProcessGroup) -> Any:
    """Returns the group's C++ backend "tersum", or None if it has only other backends."""
    kind = getattr(compiled(), "Backend", ())
    return next((one for one in _torch_private.backends_of(group) if isinstance(one, kind)), None)


class _Borrowed(ExactCommunicator):
    """A Communicator that forwards to the one inside a process group's C++ backend "tersum".

    It does not own that communicator. Its rank and size follow the backend's when those change.
    """

    def __init__(self, owner: Any) -> None:
        """Wraps `owner`, which is the C++ backend. It connects nothing."""
        self.owner = owner

    @property
    def handle(self) -> ctypes.c_void_p:
        """The address of the C communicator that the backend currently uses."""
        return ctypes.c_void_p(compiled().communicator_of(self.owner))

    @property
    def rank(self) -> int:
        return int(self.owner.rank())

    @property
    def size(self) -> int:
        return int(self.owner.size())


class Pending(dist.Work):
    """A torch.distributed Work for an asynchronous call of Tersum, whose wait() blocks the CPU."""

    def __init__(self, work: Work, then: Callable[[], object] | None = None) -> None:
        """Wraps `work`. The first wait() that succeeds calls `then`, such as to copy results."""
        super().__init__()
        self.work, self._then = work, then

    def is_completed(self) -> bool:
        """Returns whether the call has succeeded or failed. Call wait() before using results."""
        return bool(self.work.done)

    def wait(self, timeout: Any = None) -> bool:
        """Blocks until the call is done and its results are in place, and returns True.

        Raises DistBackendError if the call has failed.

        timeout: A timedelta, after which it raises TimeoutError while the call goes on. With None
            or zero, only the call's own timeout applies.
        """
        with translated():
            self.work.wait(timeout.total_seconds() if timeout else None)
        then, self._then = self._then, None
        if then is not None:
            then()
        return True


class Backend:
    """Holds the communicator through which Tersum reaches the ranks of one process group."""

    def __init__(
        self, communicator: Communicator, ranks: list[int], name: str, timeout: float
    ) -> None:
        """Wraps `communicator`. It does not communicate.

        ranks: The global ranks of the group's members.
        name, timeout: The group's name and its timeout in seconds, for PyTorch's flight recorder.
        """
        self.communicator, self.timeout = communicator, timeout
        self._ranks, self._name, self._process = ranks, name, os.getpid()
        self._recorder: tuple[int, Recorder] | None = None
        self._is_split = False  # apart() has made it.

    def rank(self) -> int:
        """Returns this process's rank in the group."""
        return int(self.communicator.rank)

    def size(self) -> int:
        """Returns the number of ranks in the group."""
        return int(self.communicator.size)

    @property
    def is_borrowed(self) -> bool:
        """Whether the communicator belongs to a process group's own C++ backend "tersum"."""
        return isinstance(self.communicator, _Borrowed)

    @property
    def epoch(self) -> int:
        """A counter that grows with each reconfigure() and shrink_group() of the process group.

        It is always 0 unless the communicator belongs to the group's own backend "tersum".
        """
        return self.communicator.owner.epoch if isinstance(self.communicator, _Borrowed) else 0

    def split(self, color: int = 0) -> Communicator:
        """Returns a new, independent communicator of the ranks with this `color`. Collective."""
        with translated():
            communicator: Communicator = self.communicator.split(color, self.rank())
        return communicator

    def apart(self, members: list[int] | None = None) -> Backend:
        """Returns a new Backend with a communicator of its own. All ranks call it.

        members: The ranks of this group that form the new one, in ascending order, with this rank
            among them. By default these are all.
        """
        ranks = [self._ranks[rank] for rank in members] if members else self._ranks
        part = Backend(self.split(members[0] if members else 0), ranks, self._name, self.timeout)
        part._is_split = True
        return part

    def begin_flight_entry(self) -> Callable[[bool], None]:
        """Opens an entry in PyTorch's flight recorder, and returns a function `end(has_failed)`.

        end(False) marks the entry as complete. end(True) leaves it open, and dumps the recorder. If
        this PyTorch has no suitable flight recorder, nothing is recorded.
        """
        if self._recorder is None or self._recorder[0] != self.epoch:
            ranks = self._ranks if len(self._ranks) == self.size() else list(range(self.size()))
            write = compiled().write_flight_recorder if self.is_borrowed else None
            recorder = Recorder(
                self.communicator, ranks, self._name, self.timeout, write, self._is_split
            )
            self._recorder = self.epoch, recorder
        return self._recorder[1].begin()

    def shutdown(self) -> None:
        """Closes the communicator. In a forked child it does nothing."""
        if os.getpid() == self._process:
            _timeouts.forget(self.communicator)
            self.communicator.close()


def job_name(name: str, ranks: list[int]) -> str:
    """Returns the suffix that gives a new Tersum job, a set of connected ranks, its own metrics.

    The suffix is "<name>-from-<ranks[0]>", where `ranks` are global ranks. It is empty if `ranks`
    is empty or there is no default group yet. Unless the default group's backend is "tersum", it is
    also empty for the first job that spans all ranks, so call this only once for each job.
    """
    world = dist.group.WORLD
    if world is None or not ranks:
        return ""
    if _compiled_backend_of(world) or len(ranks) < world.size() or world in _with_first_job:
        return f"{name}-from-{ranks[0]}"
    _with_first_job.add(world)
    return ""


def join(group: dist.ProcessGroup, purpose: str, aside: Settings | None = None) -> Backend:
    """Opens new connections between the group's ranks, and returns their Backend. Collective.

    The connections form a Tersum job, which ends when the group object is freed, or at exit. Raises
    DistBackendError if a rank does not join in time, or has invalid TERSUM_* settings.

    purpose: A label that tells the jobs of one group apart, in its store and in their names.
    aside: The settings of a job that only measures, and needs no name. They beat the environment.
        Its ranks close it together, and its buffers are free when shutdown() returns.
    """
    name, timeout = f"{purpose} {group.group_name}", _torch_private.timeout_of(group)
    ranks = dist.get_process_group_ranks(group)
    keys = dist.PrefixStore(f"tersum-{purpose}", _torch_private.store_of(group))
    suffix = "" if aside else job_name(name, ranks)
    patience = timeout / 2 if aside else timeout  # The other ranks may wait in the group's backend.
    settings = rendezvous(keys, group.rank(), group.size(), patience, suffix)
    if not (_settings.variable("TERSUM_SHUTDOWN_TIMEOUT_MS") or _settings.variable("TERSUM_TRACE")):
        # A peer may wait in a call of the group's own backend until this process is gone.
        settings["TERSUM_SHUTDOWN_TIMEOUT_MS"] = "1500"
    settings.update(aside or {})
    with translated():
        keywords = keywords_of(settings)
        communicator = _interruptions.interruptible(lambda: ExactCommunicator(**keywords))
        _timeouts.follow(communicator, _torch_private.options_of(group), timeout)
        if not aside:  # Ranks free their models at any time.
            call("comm_leave_in_background", communicator.handle)
    backend = Backend(communicator, ranks, name, timeout)
    weakref.finalize(group, backend.shutdown)
    return backend


def _require_fixed_members(group: dist.ProcessGroup) -> None:
    """Raises ValueError if the group allows reconfigure(), or its rank or size has changed.

    It is meant for groups of a backend other than "tersum", whose changes Tersum is not told of. A
    change is measured from the time at which Tersum connected the group's ranks.
    """
    own = _joined.get(group)
    has_changed = own is not None and (own.rank(), own.size()) != (group.rank(), group.size())
    options = [getattr(one, "options", None) for one in _torch_private.backends_of(group)]
    if has_changed or any(getattr(one, "enable_reconfigure", False) for one in options):
        raise ValueError(
            "Tersum does not support reconfigure() of another backend's process group: use "
            'init_process_group("tersum", enable_reconfigure=True)'
        )


class Members:
    """Detects that the ranks of a backend have changed since this object was created."""

    def __init__(self, backend: Backend, remedy: str) -> None:
        """Records the backend's current ranks. `remedy` ends the message of require_same()."""
        self._backend, self._remedy, self._epoch = backend, remedy, backend.epoch
        joined = () if backend.is_borrowed else _joined.items()
        self._groups = [weakref.ref(group) for group, own in joined if own is backend]

    def require_same(self) -> None:
        """Raises RuntimeError if the group was reconfigured or shrunk since this object was made.

        For a group of a backend other than "tersum", it notices only a new rank or size.
        """
        groups = [group for group in (ref() for ref in self._groups) if group is not None]
        rank_and_size = self._backend.rank(), self._backend.size()
        if self._backend.epoch != self._epoch or any(
            (one.rank(), one.size()) != rank_and_size for one in groups
        ):
            raise RuntimeError(f"the process group has been reconfigured or shrunk: {self._remedy}")


def backend_of(group: dist.ProcessGroup | None = None) -> Backend:
    """Returns Tersum's cached connection to the ranks of `group`; None is the default group.

    Unless the group's backend is "tersum", the first call is collective: the ranks connect through
    the group's store. If another library such as NCCL uses the GPUs, now or later, gradient
    exchanges on this connection launch no kernel that waits for a peer.

    Raises ValueError if there is no default group, if this rank is not in `group`, or if the group
    has another backend and is reconfigurable or has changed its ranks.
    """
    if group is None:
        if not dist.is_initialized():
            raise ValueError("there is no process group: call dist.init_process_group() first")
        group = dist.group.WORLD
    if not isinstance(group, dist.ProcessGroup):
        raise ValueError("this rank is not a member of the process group that it has passed")
    backend = _find_or_join(group)
    _beside.share_device(backend.communicator)
    return backend


def _find_or_join(group: dist.ProcessGroup) -> Backend:
    """Returns the group's Backend, which the first call creates and caches.

    Unless the group's own backend is "tersum", the first call is collective, and any call raises
    ValueError if the group is reconfigurable or has changed its ranks.
    """
    owner = _compiled_backend_of(group)
    if owner is None:
        _require_fixed_members(group)
    if group not in _joined and owner is None:
        _joined[group] = join(group, "beside")
    elif group not in _joined:
        ranks, timeout = compiled().ranks_of(owner), _torch_private.timeout_of(group)
        _joined[group] = Backend(_Borrowed(owner), ranks, group.group_name, timeout)
    return _joined[group]


def is_connected(group: dist.ProcessGroup) -> bool:
    """Returns whether backend_of(group) would find the ranks connected already."""
    return group in _joined or _compiled_backend_of(group) is not None


def disconnect(group: dist.ProcessGroup) -> None:
    """Closes the connections that backend_of(group) has opened, if any. Call it on all ranks."""
    if group in _joined:
        _joined.pop(group).shutdown()


def has_destroyed_group() -> bool:
    """Returns whether a destroyed process group has not been freed, and so keeps its connections.

    A sharded model is a reference cycle, which holds its group until the garbage collector runs.
    """
    return not set(_joined) <= set(_torch_private.all_groups())


class Temporary:
    """A context in which backend_of(group) gives another communicator, which ends with it."""

    def __init__(self, group: dist.ProcessGroup, purpose: str, settings: Settings) -> None:
        """Takes the arguments of join(). Only open() connects."""
        self._group, self._purpose, self._settings = group, purpose, settings
        self.stays_open = False  # If it is set, they last as long as the group.

    def __enter__(self) -> Temporary:
        self._usual = _joined.pop(self._group, None)
        return self

    @property
    def can_share(self) -> bool:
        """Whether backend_of() had opened connections for the group before the context."""
        return self._usual is not None and not self._usual.is_borrowed

    def open(self, shares: bool = False) -> Backend:
        """Connects the group's ranks. Collective.

        shares: If `can_share`, the communicator uses those connections, and has their settings.
            Its failures do not affect their other communicators.
        """
        if shares and self.can_share and self._usual is not None:
            _joined[self._group] = _interruptions.interruptible(self._usual.apart)
        else:
            _joined[self._group] = join(self._group, self._purpose, self._settings)
        return backend_of(self._group)

    def __exit__(self, *_: object) -> None:
        if self.stays_open:
            del _joined[self._group]
        disconnect(self._group)
        if self._usual is not None:
            _joined[self._group] = self._usual


def start(backend: Backend, name: str, tensor: Tensor, *arguments: Any, **options: Any) -> Pending:
    """Starts the Communicator's method `name` on `tensor`, and returns a handle to wait on.

    `name` is a method such as "all_reduce" or "send", and gets the further arguments. Except for
    "send", the result overwrites `tensor` by the end of wait(). A GPU tensor is copied to the CPU
    first, which blocks.
    """
    host = as_real(tensor).cpu().contiguous()
    with translated():
        function = getattr(backend.communicator, name)
        work = function(array_of(host), *arguments, async_op=True, **options)
    return Pending(work, None if name == "send" else lambda: store(tensor, host))


def broadcast(backend: Backend, tensor: Tensor, root: int = 0) -> None:
    """Overwrites `tensor` on all ranks with that of the group's rank `root`. It blocks."""
    start(backend, "broadcast", tensor, root).wait()


def all_reduce(backend: Backend, tensor: Tensor, op: str = "sum") -> None:
    """Reduces `tensor` in place over all ranks, with an `op` such as "sum" or "max". It blocks."""
    start(backend, "all_reduce", tensor, op=op).wait()


def all_gather_bytes(backend: Backend, data: Tensor) -> list[Tensor]:
    """All-gathers a uint8 CPU vector, whose size may differ between ranks. It blocks.

    Returns the vectors in rank order. This rank's entry is `data` itself.
    """
    lengths = torch.zeros(backend.size(), dtype=torch.int64, device="cpu")
    lengths[backend.rank()] = data.numel()
    all_reduce(backend, lengths)
    gathered = []
    for rank, length in enumerate(lengths.tolist()):
        gathered.append(data if rank == backend.rank() else data.new_empty(length))
        broadcast(backend, gathered[-1], rank)
    return gathered


def all_gather_json(backend: Backend, value: Any) -> list[Any]:
    """All-gathers `value` as JSON, and returns the decoded values in rank order. It blocks."""
    data = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
    return [json.loads(bytes(one.tolist())) for one in all_gather_bytes(backend, data)]


def gather(backends: list[Backend], value: Any) -> list[Any]:
    """Returns the JSON `value` of all ranks that `backends` reach in turn. It blocks."""
    values = [value]
    for backend in backends:
        values = [one for some in all_gather_json(backend, values) for one in some]
    return values


def sum_sparse(backend: Backend, tensor: Tensor) -> None:
    """All-reduces a sparse COO tensor in place, by a sum in rank order on the CPU. It blocks."""
    own = tensor.cpu().coalesce()
    indices, values = (
        [one.view(part.dtype) for one in all_gather_bytes(backend, _bytes_of(part))]
        for part in (own.indices(), own.values())
    )
    total = torch.sparse_coo_tensor(
        torch.cat([one.view(own.sparse_dim(), len(one) // own.sparse_dim()) for one in indices], 1),
        torch.cat(values).view(sum(map(len, indices)) // own.sparse_dim(), *own.values().shape[1:]),
        own.shape,
        device="cpu",
        check_invariants=False,
    )
    tensor.copy_(total.coalesce().to(tensor.device))


def _bytes_of(tensor: Tensor) -> Tensor:
    """Returns the tensor's bytes as a uint8 vector, and copies only if it is not contiguous."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
