"""A Tersum backend for any process group, and small collectives on it.

Control data goes through this backend, never through the user's group, which may take GPU tensors
only.
"""

from __future__ import annotations

import atexit
import functools
import json
import logging
import os
import weakref
from typing import Any

import torch
import torch.distributed as dist

from .. import _beside, _torch_private
from ._rendezvous import meet, reconfigure_settings

Backend = Any  # the class of the compiled module

_joined: weakref.WeakKeyDictionary[dist.ProcessGroup, Backend] = weakref.WeakKeyDictionary()
_alone: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()  # used before another library came
_with_first_job: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()  # default groups


@functools.cache
def end_callbacks_at_exit(process: int) -> None:
    """Callbacks take the GIL, which is gone soon after. A forked child has no callback threads."""
    from . import _extension

    atexit.register(lambda: os.getpid() == process and _extension.finish(5.0))


def _shut_down(backend: Backend, process: int) -> None:
    if os.getpid() == process:
        backend.shutdown()


def _needs_name(size: int) -> bool:
    """Jobs write metrics by their names. Only the first one of all ranks goes without."""
    from . import _extension

    world = dist.group.WORLD
    if world is None:
        return False
    is_ours = any(isinstance(one, _extension.Backend) for one in _torch_private.backends_of(world))
    if is_ours or size < world.size() or world in _with_first_job:
        return True
    _with_first_job.add(world)
    return False


def create_backend(
    store: dist.Store, rank: int, size: int, timeout: float, ranks: list[int], name: str
) -> Backend:
    """Collective. ranks: of the members in the default group, which has none itself."""
    from . import _extension

    end_callbacks_at_exit(os.getpid())
    subgroup = f"{name}-from-{ranks[0]}" if ranks and _needs_name(size) else ""
    join = functools.partial(meet, store, rank, size, timeout, subgroup)
    return _extension.Backend(join, rank, size, timeout, ranks, name, store)


def create_reconfigurable(
    store: dist.Store, rank: int, size: int, timeout: float, name: str
) -> Backend:
    """The default group's backend, without members until reconfigure(). Not collective."""
    from . import _extension

    end_callbacks_at_exit(os.getpid())
    settings = reconfigure_settings(store, size, timeout)
    return _extension.Backend.reconfigurable(settings, rank, size, timeout, name, store)


def _require_fixed_members(group: dist.ProcessGroup) -> None:
    """Tersum does not hear when a group of another backend is reconfigured."""
    own = _joined.get(group)
    has_changed = own is not None and (own.rank(), own.size()) != (group.rank(), group.size())
    options = [getattr(one, "options", None) for one in _torch_private.backends_of(group)]
    if has_changed or any(getattr(one, "enable_reconfigure", False) for one in options):
        raise ValueError(
            "Tersum cannot follow reconfigure() of another backend's process group: use "
            'init_process_group("tersum", enable_reconfigure=True)'
        )


class Members:
    """Notices that a backend's ranks are no longer those that it had when this was made."""

    def __init__(self, backend: Backend, remedy: str) -> None:
        self._backend, self._remedy = backend, remedy
        self._groups = [weakref.ref(group) for group, own in _joined.items() if own is backend]
        self._epoch = backend.epoch

    def require_same(self) -> None:
        """Raises after reconfigure() or shrink_group()."""
        groups = [group for group in (ref() for ref in self._groups) if group is not None]
        place = self._backend.rank(), self._backend.size()
        if self._backend.epoch != self._epoch or any(
            (one.rank(), one.size()) != place for one in groups
        ):
            raise RuntimeError(f"the process group has been reconfigured or shrunk: {self._remedy}")


def backend_of(group: dist.ProcessGroup | None = None) -> Backend:
    """Tersum's backend for `group`; None is the default group.

    For a group of another backend the first call is collective: the ranks join through the group's
    store. That backend has the group's timeout, and ends with the group object or at exit.
    Beside another library on the GPUs, its exchanges launch no kernel that waits for a peer.
    """
    from . import _extension

    if group is None:
        if not dist.is_initialized():
            raise ValueError("there is no process group: call dist.init_process_group() first")
        group = dist.group.WORLD
    if not isinstance(group, dist.ProcessGroup):
        raise ValueError("this rank is not a member of the process group that it has passed")
    backend = _find_or_join(group)
    if _beside.has_other_library():
        _beside.share_device(_extension.communicator_of(backend))
    elif torch.accelerator.current_accelerator() is not None:
        _alone.add(group)
        _watch_for_other_library()
    return backend


@functools.cache
def _watch_for_other_library() -> None:
    def notice(group: dist.ProcessGroup) -> None:
        if _beside.is_of_other_library(group) and not _alone.isdisjoint(
            _torch_private.all_groups()
        ):
            _alone.clear()
            logging.getLogger("tersum.torch").warning(
                "tersum: a group of NCCL is made after compress() or sync(). Inside one host "
                "their kernels may then wait for each other for ever: make such groups first"
            )

    _torch_private.after_new_groups(notice)


def _find_or_join(group: dist.ProcessGroup) -> Backend:
    from . import _extension

    for backend in _torch_private.backends_of(group):
        if isinstance(backend, _extension.Backend):
            return backend
    _require_fixed_members(group)
    if group not in _joined:
        _joined[group] = create_backend(
            dist.PrefixStore("tersum-beside", group.get_group_store()),
            group.rank(),
            group.size(),
            _torch_private.timeout_of(group),
            dist.get_process_group_ranks(group),
            f"beside {group.group_name}",
        )
        weakref.finalize(group, _shut_down, _joined[group], os.getpid())
    return _joined[group]


def broadcast(backend: Backend, tensor: torch.Tensor, root: int = 0) -> None:
    """Gives all ranks the values of `root`, a rank of the group. In place."""
    options = dist.BroadcastOptions()
    options.rootRank = root
    backend.broadcast([tensor], options).wait()


def all_reduce(backend: Backend, tensor: torch.Tensor, op: Any = dist.ReduceOp.SUM) -> None:
    """Reduces `tensor` over all ranks. In place."""
    options = dist.AllreduceOptions()
    options.reduceOp = op
    backend.allreduce([tensor], options).wait()


def all_gather(backend: Backend, tensor: torch.Tensor) -> list[torch.Tensor]:
    """The tensors of all ranks, which are of one shape."""
    gathered = [torch.empty_like(tensor) for _ in range(backend.size())]
    backend.allgather([gathered], [tensor]).wait()
    return gathered


def all_gather_bytes(backend: Backend, data: torch.Tensor) -> list[torch.Tensor]:
    """The byte vectors of all ranks, which may differ in length. In host memory."""
    lengths = all_gather(backend, torch.tensor([data.numel()], device="cpu"))
    gathered = []
    for rank, length in enumerate(lengths):
        gathered.append(data if rank == backend.rank() else data.new_empty(int(length)))
        broadcast(backend, gathered[-1], rank)
    return gathered


def all_gather_json(backend: Backend, value: Any) -> list[Any]:
    """The values of all ranks, as JSON carries them."""
    data = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
    return [json.loads(bytes(one.tolist())) for one in all_gather_bytes(backend, data)]
