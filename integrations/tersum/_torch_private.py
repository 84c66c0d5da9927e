"""Wraps PyTorch's private names. Each function has a test.

Those of DDP and FSDP are in the framework's folder under torch/_frameworks/.
"""

from __future__ import annotations

import datetime
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.utils import _python_dispatch, _pytree

from ._output import warn
from ._private_names import NEWEST_TESTED


def warn_if_untested(release: tuple[int, ...]) -> None:
    """Warns if PyTorch's `release`, as (major, minor), is newer than any tested with Tersum."""
    if release > NEWEST_TESTED:
        warn(
            "tersum.torch is tested with PyTorch up to {}.{}, and this is {}.{}. Compare a short "
            "run with plain PyTorch, or update Tersum.".format(*NEWEST_TESTED, *release),
            stacklevel=3,
        )


# Process groups


def backends_of(group: dist.ProcessGroup) -> list[Any]:
    """Returns a group's backends, without the wrapper that TORCH_DISTRIBUTED_DEBUG=DETAIL adds."""
    found = [group._get_backend(device) for device in group._device_types]
    return [getattr(backend, "wrapped_pg", backend) for backend in found]


def all_groups() -> list[dist.ProcessGroup]:
    """Returns all process groups of which this rank is a member."""
    return list(dist.distributed_c10d._world.pg_map)


def store_of(group: dist.ProcessGroup) -> dist.Store:
    """Returns the store through which the group's ranks have found each other."""
    if hasattr(group, "get_group_store"):
        return group.get_group_store()
    return dist.distributed_c10d._world.pg_map[group][1]


def common_name(backend: str) -> str:
    """Returns "nccl" for each of PyTorch's backends for NCCL, and any other name as it is.

    In PyTorch 2.16 the backend "nccl" calls itself "nccl2". There are also "nccl-lazy" and
    "nccl-legacy".
    """
    return "nccl" if backend.startswith("nccl") else backend


def backend_names(group: dist.ProcessGroup) -> dict[torch.device, str]:
    """Returns the common_name() of each of a group's backends, by device type."""
    names = (common_name(backend.name()) for backend in backends_of(group))
    return dict(zip(group._device_types, names))


def options_of(group: dist.ProcessGroup) -> list[Any]:
    """Returns the options of a group's backends. They do not keep the group alive."""
    options = [getattr(backend, "options", None) for backend in backends_of(group)]
    return list({id(one): one for one in options if one is not None}.values())


def timeouts_in(options: list[Any]) -> list[datetime.timedelta]:
    """Returns the present timeouts in a result of options_of()."""
    return [one._timeout for one in options]


def timeout_of(group: dist.ProcessGroup) -> float:
    """Returns the longest timeout of a group's backends in seconds, or if none, its store's."""
    store: Any = store_of(group)
    return float(max(timeouts_in(options_of(group)), default=store.timeout).total_seconds())


def has_met(group: dist.ProcessGroup) -> bool:
    """Returns whether all ranks of a group have provably begun to create it.

    Gloo and "tersum" connect when the group is created. NCCL does so in the first collective, or at
    once for a group with a device_id.
    """
    is_lazy = os.environ.get("TORCH_GLOO_LAZY_INIT", "0").lower() in ("1", "y", "yes", "t", "true")
    for backend in backends_of(group):
        name = common_name(backend.name())
        if name == "tersum" or (name == "gloo" and not is_lazy):
            return True
        with suppress(AttributeError, RuntimeError):  # not every backend for NCCL can tell
            if name == "nccl" and (
                backend._get_sequence_number_for_group() > 0
                or (group.bound_device_id is not None and backend._is_initialized())
            ):
                return True
    return False


def count_collectives() -> int | None:
    """Returns how many collectives this rank has started, or None if a backend cannot tell."""
    try:
        groups: list[Any] = list(all_groups())
        return sum(its._get_sequence_number_for_group() for its in groups if its.size() > 1)
    except (AttributeError, RuntimeError):
        return None


def set_timeout(backend: Any, timeout: datetime.timedelta) -> None:
    """Sets the timeout of the backend's later calls."""
    backend.set_timeout(timeout)


def process_group_of(backend: Any, store: Any, devices: list[torch.device]) -> dist.ProcessGroup:
    """Returns a new ProcessGroup that uses `backend` for `devices`.

    The group is not added to torch.distributed's list of process groups.
    """
    group: Any = dist.ProcessGroup(store, backend.rank(), backend.size())
    kind = dist.ProcessGroup.BackendType.CUSTOM
    group._set_default_backend(kind)
    for device in devices:
        group._register_backend(device, kind, backend)
    return cast(dist.ProcessGroup, group)


_C10D: Any = torch._C._distributed_c10d
BACKEND = _C10D.Backend
# PyTorch 2.14 has both hooks, but its recorder takes no ranks and cannot write a file.
HAS_FLIGHT_RECORDER = (
    hasattr(_C10D, "FlightRecorderHook")
    and hasattr(_C10D, "_dump_fr_trace_file")
    and hasattr(BACKEND, "register_abort_hook")
)


def record_calls(group: Any, name: str, description: str, ranks: list[int]) -> Any:
    """Makes PyTorch's flight recorder log the group's collectives, and returns a removable handle.

    It also sets the name and description of the group, which comes from process_group_of(). `ranks`
    are the global ranks of its members.
    """
    group._set_group_name(name)
    group._set_group_desc(description)
    return _C10D.FlightRecorderHook.attach(group, ranks)


def write_recorded_calls(rank: int) -> None:
    """Writes the flight recorder's log of Tersum's collectives to the dump file of `rank`.

    It does nothing if TORCH_FR_DUMP_ON_TIMEOUT, or else TORCH_NCCL_DUMP_ON_TIMEOUT, is turned off.
    """
    setting = os.environ.get(
        "TORCH_FR_DUMP_ON_TIMEOUT", os.getenv("TORCH_NCCL_DUMP_ON_TIMEOUT", "")
    )
    if setting.lower() not in ("0", "n", "no", "f", "false"):
        _C10D._dump_fr_trace_file(rank, includeStackTraces=True, backend="tersum")


# Optimizers


def step_without_hooks(kind: type[torch.optim.Optimizer]) -> Callable[..., Any]:
    """Returns an optimizer class's own step(), without PyTorch's wrapper that runs the hooks."""
    step: Any = kind.step
    while getattr(step, "hooked", False):
        step = step.__wrapped__
    return step  # type: ignore[no-any-return]


def steps_with_hooks(kind: type[torch.optim.Optimizer]) -> int:
    """Returns the most times that the step hooks can run in one step() of this optimizer class.

    It counts PyTorch's hook wrappers around step() in the class and all its base classes.
    """
    count = 0
    for base in kind.__mro__:
        step = vars(base).get("step")
        while step is not None:  # PyTorch may also have wrapped an inherited step()
            count += getattr(step, "hooked", False)
            step = getattr(step, "__wrapped__", None)
    return count


def step_with_hooks(step: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps step(optimizer, closure) as a method that runs step hooks and informs LR schedulers."""

    def noting(optimizer: Any, closure: Any = None) -> Any:
        """Marks the optimizer as stepped for its LR schedulers, and returns `step`'s result."""
        optimizer._opt_called = True
        return step(optimizer, closure)

    method: Any = torch.optim.Optimizer.profile_hook_step(noting)
    method.hooked = method._wrapped_by_lr_sched = True
    return method  # type: ignore[no-any-return]


def remove_step_of_scheduler(optimizer: torch.optim.Optimizer) -> None:
    """Removes an LR scheduler's wrapper from optimizer.step, if it wraps the class's own step()."""
    step = vars(optimizer).get("step")
    wrapped = getattr(step, "__wrapped__", None)
    if hasattr(step, "_wrapped_by_lr_sched") and wrapped is type(optimizer).step:
        del vars(optimizer)["step"]


def mark_stepped(optimizer: Any) -> None:
    """Tells the learning rate schedulers of `optimizer` that it has taken a step."""
    optimizer._opt_called = True


def runs_step_hooks(step: Callable[..., Any]) -> None:
    """Marks `step` as running the optimizer's hooks itself, so that PyTorch does not wrap it."""
    step.hooked = True  # type: ignore[attr-defined]


def is_initialised(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether Optimizer.__init__() has run for it, which a wrapper may leave out."""
    return "_optimizer_state_dict_post_hooks" in vars(optimizer)


def takes_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether the optimizer accepts step hooks, which needs Optimizer.__init__()."""
    return hasattr(optimizer, "_optimizer_step_post_hooks")


# Autograd and tensors


def is_in_backward() -> bool:
    """Returns whether this thread is running a backward pass."""
    return backward_pass() != -1


def backward_pass() -> int:
    """Returns a unique id of the backward pass that this thread runs, or -1 outside of one."""
    return int(torch._C._current_graph_task_id())


def running_accumulator(parameter: torch.Tensor) -> Any:
    """Returns the parameter's AccumulateGrad node if this thread is executing it, or else None."""
    node = torch._C._current_autograd_node()
    return node if getattr(node, "variable", None) is parameter else None


def version_of(tensor: torch.Tensor) -> int:
    """Returns a counter that grows with each in-place change of the tensor, its base or a view."""
    return tensor._version


def uses_graph_trees() -> bool:
    """Returns whether torch.compile() may have made CUDA graphs, which own gradients' memory."""
    return "torch._inductor.cudagraph_trees" in sys.modules


def is_view(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor is a view, and so shares its version counter with a base."""
    return tensor._base is not None


def base_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor that this one is a view of, or else the tensor itself."""
    return tensor if tensor._base is None else tensor._base


def has_aliases(tensor: torch.Tensor) -> bool:
    """Returns whether another tensor shares this one's storage."""
    storage = tensor.untyped_storage()
    # The tensor and `storage` hold one reference each.
    return bool(torch._C._storage_Use_Count(storage._cdata) > 2)


@contextmanager
def outside_of_transforms() -> Iterator[None]:
    """Hides the operations inside the context from dispatch modes and torch.func transforms."""
    with _python_dispatch._disable_current_modes(), torch._C._DisableFuncTorch():
        yield


def after_backward(callback: Callable[[], None]) -> None:
    """Queues `callback` to run when the current backward pass ends, after earlier callbacks."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def without_subclasses() -> AbstractContextManager[None]:
    """Returns a context manager that disables __torch_function__ of tensor subclasses."""
    return torch._C.DisableTorchFunctionSubclass()


def leaves(tree: Any) -> list[Any]:
    """Returns the leaves of nested lists, tuples and dictionaries."""
    return _pytree.tree_leaves(tree)


def map_leaves(function: Callable[[Any], Any], tree: Any) -> Any:
    """Applies `function` to each leaf of nested containers, and returns the same structure."""
    return _pytree.tree_map(function, tree)


# Device meshes and distributed checkpoints


def root_of(mesh: Any) -> Any:
    """Returns the top-level DeviceMesh from which this one was sliced, or else this one."""
    if hasattr(mesh, "_get_root_mesh"):
        return mesh._get_root_mesh()
    return sys.modules["torch.distributed.device_mesh"]._mesh_resources.get_root_mesh(mesh)


def unflattened_dimensions(root: Any) -> list[tuple[str, frozenset[int]]]:
    """Returns the name and this rank's line of global ranks for each dimension made from `root`.

    The root does not know the meshes that were unflattened from it, but it has their process
    groups. Releases of PyTorch that do not record these give an empty list.
    """
    return [
        (group.group_desc.removeprefix("mesh_"), frozenset(dist.get_process_group_ranks(group)))
        for group in getattr(root, "_pg_registry", {}).values()
        if group.group_desc.startswith("mesh_") and group.size() > 1
    ]


def is_initialising_optimizer() -> bool:
    """Returns whether torch.distributed.checkpoint is making a step that only creates state."""
    frames = traceback.walk_stack(None)
    return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in frames)
