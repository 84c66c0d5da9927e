"""Other libraries whose kernels wait for peers on the GPU, such as NCCL.

While such a kernel waits, it holds up what follows in its hardware queue, and all loading of
kernels. An exchange launches its kernels from the engine's thread, in no fixed order with those.
Two rules keep that from ending in a deadlock:

1. No kernel of an exchange waits for a peer: share_device().
2. No rank launches such a kernel while a peer may be waiting for its part of an exchange. That
   holds if all ranks wait at the same place of the program. Else it takes before_calls().
"""

from __future__ import annotations

import atexit
import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from . import _devices, _patches, _torch_private

_WITHOUT_WAITING_KERNELS = ("tersum", "gloo", "fake")

_waits: list[weakref.WeakMethod[Callable[[], None]]] = []
_hooked: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()
_HOOK_ID = id(_waits)


def is_of_other_library(group: dist.ProcessGroup) -> bool:
    """Whether the group's calls on GPU tensors may launch kernels that wait."""
    return any(
        _devices.is_gpu(device) and name.lower() not in _WITHOUT_WAITING_KERNELS
        for device, name in _torch_private.backend_names(group).items()
    )


def has_other_library() -> bool:
    """Whether this process has such a group."""
    return dist.is_available() and any(map(is_of_other_library, _torch_private.all_groups()))


def share_device(communicator: Any) -> None:
    """Tells a Communicator of the other library, for its later exchanges."""
    communicator.share_device()


def can_precede_calls() -> bool:
    """Whether before_calls() has an effect: older releases of PyTorch have no hooks for it."""
    return hasattr(dist.ProcessGroup, "register_pre_hook")


def before_calls(wait: Callable[[], None]) -> None:
    """Calls a method before each call of another library on GPUs, as long as its object lives."""
    if can_precede_calls():
        _waits[:] = [*(one for one in _waits if one() is not None), weakref.WeakMethod(wait)]
        _hook_all_groups()


@functools.cache
def _hook_all_groups() -> None:
    for group in _torch_private.all_groups():
        _hook(group)
    _patches.NEW_GROUP.add(lambda _, name, group: _hook(group))
    atexit.register(_unhook)


def _hook(group: Any) -> None:
    if is_of_other_library(group):
        group.register_pre_hook(_HOOK_ID, _before_call)
        _hooked.add(group)


def _unhook() -> None:
    """A group may outlive Python, and could not release the hook then."""
    for group in list(_hooked):
        group.unregister_pre_hook(_HOOK_ID)


def _before_call(arguments: Any) -> None:
    tensors = [*arguments.input_tensors, *arguments.output_tensors]
    if tensors and all(tensor.is_cpu for tensor in tensors):  # a barrier has none
        return
    for reference in list(_waits):
        if (wait := reference()) is not None:
            wait()
