"""Avoids deadlocks with other libraries whose GPU kernels wait for peers, such as NCCL.

While such a kernel waits, it blocks later work in its hardware queue, and all loading of kernels.
An exchange launches its kernels from the engine's thread, in no fixed order relative to the other
library's. Two rules prevent a deadlock:

1. No kernel of an exchange waits for a peer. share_device() arranges that.

2. No rank launches a waiting kernel while a peer may be waiting for that rank's part of an
exchange. This holds if all ranks wait at the same place in the program. Otherwise before_calls() is
needed.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from . import _devices, _patches, _torch_private
from ._library import Error

_WITHOUT_WAITING_KERNELS = ("tersum", "gloo", "fake")

_waits: list[weakref.WeakMethod[Callable[[], None]]] = []
_hooked: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()
_alone: weakref.WeakSet[Any] = weakref.WeakSet()  # communicators that have their GPU to themselves
_HOOK_ID = id(_waits)


def is_of_other_library(group: dist.ProcessGroup) -> bool:
    """Returns whether the group has a GPU backend other than Tersum, Gloo or "fake", such as NCCL.

    The GPU kernels of such a backend may wait for peers.
    """
    return any(
        _devices.is_gpu(device) and name.lower() not in _WITHOUT_WAITING_KERNELS
        for device, name in _torch_private.backend_names(group).items()
    )


def has_other_library() -> bool:
    """Returns whether any process group of this rank has a GPU backend like NCCL.

    That is one whose kernels may wait for peers, which excludes Tersum and Gloo.
    """
    return dist.is_available() and any(map(is_of_other_library, _torch_private.all_groups()))


def share_device(communicator: Any) -> None:
    """Tells a Communicator when it shares its GPU with a library like NCCL, now or later.

    From then on its job's gradient exchanges launch no kernel that waits for peers. That holds on
    all ranks, even if only one of them has such a process group. It does not communicate.
    """
    if has_other_library():
        communicator.share_device()
    elif dist.is_available() and torch.accelerator.current_accelerator(check_available=True):
        _alone.add(communicator)
        _watch_for_other_library()


@functools.cache
def _watch_for_other_library() -> None:
    """Makes each future process group like NCCL's tell the communicators from share_device()."""

    def notice(_: None, name: str, group: dist.ProcessGroup) -> None:
        """Tells them, if the new group is such a one."""
        while _alone and is_of_other_library(group):
            with contextlib.suppress(Error, RuntimeError):  # It may have been closed.
                _alone.pop().share_device()

    _patches.NEW_GROUP.add(notice)


def can_precede_calls() -> bool:
    """Returns whether this PyTorch has pre-hooks for collectives, which before_calls() needs."""
    return hasattr(dist.ProcessGroup, "register_pre_hook")


def before_calls(wait: Callable[[], None]) -> None:
    """Registers the bound method `wait` to run before each GPU collective of a library like NCCL.

    The method is held weakly, so it is called only as long as its object lives. This does nothing
    if PyTorch lacks the hooks for it: see can_precede_calls().
    """
    if can_precede_calls():
        _waits[:] = [*(one for one in _waits if one() is not None), weakref.WeakMethod(wait)]
        _hook_all_groups()


@functools.cache
def _hook_all_groups() -> None:
    """Makes the methods from before_calls() precede the collectives of backends like NCCL.

    It hooks all present and future process groups until exit. Only the first call does anything.
    """
    for group in _torch_private.all_groups():
        _hook(group)
    _patches.NEW_GROUP.add(lambda _, name, group: _hook(group))
    atexit.register(_unhook)


def _hook(group: Any) -> None:
    """Adds _before_call() as a pre-hook of the group's collectives, if its backend is like NCCL."""
    if is_of_other_library(group):
        group.register_pre_hook(_HOOK_ID, _before_call)
        _hooked.add(group)


def _unhook() -> None:
    """Removes the hooks at exit: a group that outlives the interpreter could not release them."""
    for group in list(_hooked):
        group.unregister_pre_hook(_HOOK_ID)


def _before_call(arguments: Any) -> None:
    """Runs the methods from before_calls(), unless the collective has tensors only on the CPU.

    `arguments` describes the collective that is about to start, as PyTorch passes it to a pre-hook.
    """
    tensors = [*arguments.input_tensors, *arguments.output_tensors]
    if tensors and all(tensor.is_cpu for tensor in tensors):  # a barrier has no tensors
        return
    for reference in list(_waits):
        if (wait := reference()) is not None:
            wait()
