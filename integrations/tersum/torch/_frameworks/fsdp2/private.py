"""Wraps the private names of fully_shard(): its parameter groups, buffers and collectives."""

from __future__ import annotations

import copy
import functools
import importlib
import inspect
import types
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .... import _devices
from ...._private_names import OLDEST_FOR_FSDP2, require_release
from ...._tensors import add_rounded

FSDP_IS_UNKNOWN = (
    "Tersum does not know how this release of PyTorch packs the buffers of fully_shard(): "
    "update Tersum, or install a release that docs/guide/install.md names"
)
_COLLECTIVES = "torch.distributed.fsdp._fully_shard._fsdp_collectives"


class Divisors(NamedTuple):
    """The three factors by which FSDP divides gradients while it reduces them, in this order."""

    scatter: float  # divides the sum over a replica's shards, in the reduce-scatter
    reduce: float  # divides the sum over the replicas, in the all-reduce
    after: float  # divides the result of both collectives


def _locals_of(function: str) -> dict[str, Any]:
    """Returns the local variables of the innermost running function of this name, or {}."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != function:
        frame = frame.f_back
    return {} if frame is None else frame.f_locals


def require_collectives() -> None:
    """Raises ValueError if this PyTorch lets nobody replace the collectives of fully_shard()."""
    require_release(OLDEST_FOR_FSDP2, "with fully_shard(), Tersum")


def _gradient_dtype(parameter: Any) -> torch.dtype:
    """Returns the dtype in which an FSDPParam hands its gradient to the reduce-scatter.

    Without a reduce_dtype, PyTorch 2.15 and newer use the parameter's grad_dtype, which is its own
    dtype by default. Older releases use the dtype in which they compute.
    """
    policy, sharded = parameter.mp_policy, parameter.sharded_param
    chosen = policy.reduce_dtype
    if hasattr(parameter, "unsharded_grad_dtype"):  # FSDP can tell from its first forward pass on.
        chosen = parameter.unsharded_grad_dtype
    elif hasattr(type(parameter), "unsharded_grad_dtype"):
        chosen = chosen or sharded.grad_dtype
    dtype: torch.dtype = chosen or policy.param_dtype or sharded.dtype
    return dtype


class _GroupOfAllReduce:
    """Poses as a process group, so that torch.distributed.all_reduce() calls our function."""

    def __init__(self, group: dist.ProcessGroup, all_reduce: Callable[..., Any]) -> None:
        """Poses as `group`, with all-reduces redirected to all_reduce(tensor=, group=, op=)."""
        self.group, self.all_reduce = group, all_reduce
        self.size, self.rank = group.size, group.rank

    def allreduce(self, tensors: list[torch.Tensor], options: Any) -> None:
        """Passes the first tensor, the real group and the ReduceOp to our all-reduce function."""
        self.all_reduce(tensor=tensors[0], group=self.group, op=options.reduceOp)


class ShardedUnit:
    """Wraps an FSDP2 parameter group (a unit): what one fully_shard() call reduces together."""

    def __init__(self, unit: Any) -> None:
        """Reads the device, process groups, collectives and parameter sizes of an FSDPParamGroup.

        It holds `unit` weakly, so methods raise ReferenceError once the model has been freed.
        """
        self._unit: Any = weakref.proxy(unit)
        self.identity = id(unit)
        self.device: torch.device = unit.device
        self.shard_group: Any = getattr(unit.mesh_info, "shard_process_group", None)
        replicas: Any = getattr(unit.mesh_info, "replicate_process_group", None)
        self.replica_group: Any = (
            replicas.group if isinstance(replicas, _GroupOfAllReduce) else replicas
        )
        self.shards: int = self.shard_group.size() if self.shard_group else 1
        self.shard: int = self.shard_group.rank() if self.shard_group else 0
        self.replicas: int = replicas.size() if replicas else 1
        # Without custom collectives a unit can be inspected, but require_collectives() refuses it.
        self.all_gather: Any = getattr(unit, "_all_gather_comm", None)
        self.reduce_scatter: Any = getattr(unit, "_reduce_scatter_comm", None)
        self.sizes = [one.padded_sharded_param_size.numel() for one in unit.fsdp_params]
        self.shapes = [tuple(one._orig_size) for one in unit.fsdp_params]  # before sharding
        # The dimension along which each parameter is sharded.
        self.dimensions = [one.fsdp_placement.dim for one in unit.fsdp_params]
        self.offloads = any(one.offload_to_cpu for one in unit.fsdp_params)
        self.hidden: dict[int, Any] = {}  # gradient shards that PostBackward keeps out of .grad

    @property
    def all_reduce_hook(self) -> Any:
        """The hook that was passed to set_all_reduce_hook(), or None."""
        return self._unit._all_reduce_hook

    @all_reduce_hook.setter
    def all_reduce_hook(self, hook: Any) -> None:
        """Replaces the hook that FSDP calls with the unit's reduced gradient buffer."""
        self._unit._all_reduce_hook = hook

    @property
    def all_reduce(self) -> Any:
        """The function that FSDP calls between replicas, as all_reduce(tensor=, group=, op=)."""
        group = self._unit.mesh_info.replicate_process_group
        if isinstance(group, _GroupOfAllReduce):
            return group.all_reduce
        return getattr(self._unit, "_all_reduce_comm", dist.all_reduce)

    @all_reduce.setter
    def all_reduce(self, all_reduce: Any) -> None:
        """Makes FSDP reduce between replicas by calling all_reduce(tensor=, group=, op=)."""
        if hasattr(self._unit, "_all_reduce_comm"):
            self._unit._all_reduce_comm = all_reduce
        else:
            self.stand_in_for_replica_group(all_reduce)

    def stand_in_for_replica_group(self, all_reduce: Any) -> None:
        """Makes FSDP reduce this unit between replicas by calling all_reduce(tensor=, group=, op=).

        It swaps in a fake process group, for PyTorch releases that lack set_custom_all_reduce().
        """
        info = self._unit.mesh_info = copy.copy(self._unit.mesh_info)
        info.replicate_process_group = _GroupOfAllReduce(self.replica_group, all_reduce)

    def restore_collectives(self) -> None:
        """Restores the all-gather and reduce-scatter that FSDP had when this object was made.

        It also removes a wrapper of the pre-forward. It leaves the all-reduce as it is, and any
        collective that the program has set since. It does nothing if the model has been freed.
        """
        with suppress(ReferenceError):
            if type(self._unit._all_gather_comm).__module__.startswith("tersum."):
                self._unit._all_gather_comm = self.all_gather
            if type(self._unit._reduce_scatter_comm).__module__.startswith("tersum."):
                self._unit._reduce_scatter_comm = self.reduce_scatter
            vars(self._unit).pop("pre_forward", None)

    def trainable(self) -> list[int]:
        """Returns the indices of the parameters that require gradients."""
        parameters = self._unit.fsdp_params
        return [i for i, one in enumerate(parameters) if one.sharded_param.requires_grad]

    def parameters(self) -> list[torch.Tensor]:
        """Returns the sharded parameters, as optimizers have them."""
        return [one.sharded_param for one in self._unit.fsdp_params]

    def reduced_dtype(self) -> torch.dtype:
        """Returns the dtype in which FSDP reduces the unit's gradients, if all of them are used.

        A frozen unit gives the widest dtype that FSDP may use once it is unfrozen.
        """
        parameters = self._unit.fsdp_params
        trained = {_gradient_dtype(one) for one in parameters if one.sharded_param.requires_grad}
        if trained:
            return functools.reduce(torch.promote_types, trained)
        dtypes = map(_gradient_dtype, parameters)
        return max(dtypes, key=lambda dtype: (dtype.is_floating_point, dtype.itemsize))

    def gathered_bytes(self, only_trained: bool = False) -> int:
        """Returns the unit's unsharded size in bytes, in the dtypes that FSDP probably gathers.

        only_trained: Whether to count only the parameters that require gradients.
        """
        return self.shards * sum(
            size * (one.mp_policy.param_dtype or one.sharded_param.dtype).itemsize
            for size, one in zip(self.sizes, self._unit.fsdp_params)
            if not only_trained or one.sharded_param.requires_grad
        )

    def divide_factor(self) -> float:
        """Returns the factor from set_gradient_divide_factor(). Raises TypeError if it is unset."""
        return float(self._unit.gradient_divide_factor)

    def divisors(self, dtype: torch.dtype, shards: int, replicas: int) -> Divisors:
        """Returns FSDP's divisors for gradients of `dtype` on a mesh of `replicas` x `shards`.

        They apply in the reduce-scatter, in the all-reduce, and after both. A division that FSDP
        makes before the reduce-scatter is not included.
        """
        collectives = importlib.import_module(_COLLECTIVES)
        _, after, *ops = collectives._get_gradient_divide_factors(
            types.SimpleNamespace(size=lambda: shards),
            types.SimpleNamespace(size=lambda: replicas),
            dtype,
            self.device.type,
            self._unit.gradient_divide_factor,
            self._unit.force_sum_reduction_for_comms,
        )

        def divisor(op: Any, ranks: int) -> float:
            """Returns by what the ReduceOp `op` divides the sum over `ranks` ranks."""
            if op == dist.ReduceOp.AVG:
                return float(ranks)
            return 1.0 if op == dist.ReduceOp.SUM else self.divide_factor()

        return Divisors(divisor(ops[0], shards), divisor(ops[1], replicas), after or 1.0)

    def being_reduced(self) -> list[int]:
        """Returns the indices of the parameters in the gradient buffer that FSDP is reducing now.

        FSDP packs only those with a gradient. They are read from the call stack, so this raises
        RuntimeError unless it is called from within FSDP's reduction, as from a custom collective.
        """
        packed = _locals_of("foreach_reduce").get("fsdp_params")
        indices = {id(one): i for i, one in enumerate(self._unit.fsdp_params)}
        if packed is None:
            raise RuntimeError(FSDP_IS_UNKNOWN)
        return [indices[id(one)] for one in packed]

    def being_gathered(self) -> list[tuple[int, torch.dtype, int]]:
        """Returns (parameter index, dtype, numel) of each input of FSDP's running all-gather.

        They are read from the call stack, so this raises RuntimeError outside of FSDP's all-gather.
        """
        found = _locals_of("foreach_all_gather")
        dtypes, lengths = (found.get(f"param_all_gather_input_{n}") for n in ("dtypes", "numels"))
        if dtypes is None or lengths is None or len(dtypes) != len(self.sizes):
            raise RuntimeError(FSDP_IS_UNKNOWN)
        return [(i, *pair) for i, lists in enumerate(zip(dtypes, lengths)) for pair in zip(*lists)]

    def reads_gradients_at_once(self) -> bool:
        """Returns whether a hook or CPU offload reads the gradients right after the reduction."""
        return self.offloads or PostBackward(self).has_hooks

    def add_to_gradient(self, index: int, padded: torch.Tensor) -> None:
        """Adds `padded`, without its padding, to this rank's gradient shard of parameter `index`.

        `padded` is the parameter's flat part of a reduced buffer. A hidden shard takes the place of
        .grad. If there is neither, nothing happens.
        """
        one, dimension = self._unit.fsdp_params[index], self.dimensions[index]
        shard = self.hidden.get(index, one.sharded_param.grad)
        if shard is not None and one.sharded_size.numel() > 0:
            gradient = shard._local_tensor
            piece = padded.view(one.padded_sharded_param_size)
            add_rounded(gradient, piece.narrow(dimension, 0, one.sharded_size[dimension]))

    def sharded_parameters(self) -> dict[torch.Tensor, torch.Tensor]:
        """Maps each temporary parameter that FSDP puts into the modules to the sharded parameter.

        These are the unsharded ones, and those resharded to fewer ranks after the forward pass.
        """
        return {
            shown: one.sharded_param
            for one in self._unit.fsdp_params
            for name in ("_unsharded_param", "_sharded_post_forward_param")
            if (shown := getattr(one, name, None)) is not None
        }


@contextmanager
def _as_inside_fsdp() -> Iterator[None]:
    """Hides operators from torch.func and from the checks of SPMD types, as FSDP hides its own."""
    with torch._C._DisableFuncTorch(), getattr(dist, "_spmd_no_typecheck", nullcontext)():
        yield


class Unsharding:
    """Lets the all-gather of a unit's forward pass start early, without a trace in FSDP's state."""

    def __init__(self, unit: ShardedUnit) -> None:
        """Wraps the parameter group of `unit`, which it holds weakly."""
        self._unit = unit._unit

    def wrap_pre_forward(self, wrapper: Callable[..., Any]) -> None:
        """Makes FSDP call wrapper(original, ...) to unshard the unit for its forward pass."""
        self._unit.pre_forward = functools.partial(wrapper, self._unit.pre_forward)

    def would_call(self, all_gather: Any) -> bool:
        """Returns whether unsharding the unit now would call `all_gather` for all its shards."""
        unit = self._unit
        is_ours = unit._all_gather_comm is all_gather
        return is_ours and unit.is_sharded and unit._all_gather_result is None

    def has_plain_shards(self) -> bool:
        """Returns whether the shards are on the device, and reading them runs no user's code."""
        return not any(
            one.offload_to_cpu
            or hasattr(one._sharded_local_tensor, "fsdp_pre_all_gather")
            or one._sharded_param_data.untyped_storage().nbytes() < one._sharded_param_data.nbytes
            for one in self._unit.fsdp_params
        )

    def stays_after_forward(self) -> bool:
        """Returns whether the unit stays unsharded after its forward pass."""
        return not self._unit._reshard_after_forward

    def copy_in_stream(self) -> Any:
        """Returns the stream in which FSDP reads the shards in a forward pass."""
        unit = self._unit
        forward = type(unit._training_state).FORWARD
        return unit.comm_ctx.get_all_gather_streams(unit.unshard_async_op, forward)[0]

    def unpadded_shards(self) -> list[tuple[torch.Tensor, torch.dtype]] | None:
        """Returns the plain shards in FSDP's order, each with the dtype in which it is gathered.

        It returns None if FSDP would have to pad one of them first.
        """
        parameters = self._unit.fsdp_params
        if any(getattr(one, "needs_nonzero_dim_padding", False) for one in parameters):
            return None
        shards = [(one._sharded_param_data, one.param_dtype) for one in parameters]
        return [(shard, dtype or shard.dtype) for shard, dtype in shards]

    def inputs(self) -> list[torch.Tensor]:
        """Returns the shards as FSDP would gather them now, cast and padded in its stream."""
        collectives = importlib.import_module(_COLLECTIVES)
        with _as_inside_fsdp(), self._unit.device_handle.stream(self.copy_in_stream()):
            lists = collectives._get_param_all_gather_inputs(self._unit.fsdp_params)
            return [tensor.contiguous() for tensors in lists for tensor in tensors]

    def start_aside(self) -> tuple[Any, dist.Work, torch.Tensor]:
        """Starts the unit's all-gather behind the current stream's work, and hides it from FSDP.

        Returns FSDP's record of it for hand_back(), its Work, and its flat output.
        """
        unit = self._unit
        self.copy_in_stream().wait_stream(unit.device_handle.current_stream())
        with _as_inside_fsdp(), unit.use_training_state(type(unit._training_state).FORWARD):
            unit.unshard(unit.unshard_async_op)
        result, unit._all_gather_result = unit._all_gather_result, None
        return result, result.all_gather_work, result.all_gather_output

    def hand_back(self, result: Any) -> None:
        """Makes FSDP take the all-gather of start_aside() for one that it has prefetched."""
        self._unit._all_gather_result = result

    def undo(self) -> None:
        """Frees the unit's gathered weights, so that FSDP gathers them again when it needs them."""
        self._unit._all_gather_result = None
        self._unit._to_sharded()


class PostBackward:
    """Lets a unit reduce its gradients in a backward pass in which FSDP would only keep them."""

    def __init__(self, unit: ShardedUnit) -> None:
        """Wraps the parameter group of `unit`, which it holds weakly."""
        self._unit, self._hidden = unit._unit, unit.hidden

    def wrap(self, post_backward: Callable[..., None], reset: Callable[..., None]) -> None:
        """Makes FSDP call wrappers as wrapper(original, ...), until unwrap().

        post_backward: For the end of the unit's backward pass, in which FSDP may reduce.
        reset: For reset_iter_state(), which drops all gradients. Older releases lack it.
        """
        for name, wrapper in ("post_backward", post_backward), ("_reset_iter_state", reset):
            if hasattr(self._unit, name):
                setattr(self._unit, name, functools.partial(wrapper, getattr(self._unit, name)))

    def unwrap(self) -> None:
        """Undoes wrap(). It does nothing if the model has been freed."""
        with suppress(ReferenceError):
            for name in "post_backward", "_reset_iter_state":
                vars(self._unit).pop(name, None)

    @property
    def reduces(self) -> bool:
        """The last value that set_requires_gradient_sync() has got."""
        return bool(self._unit.reduce_grads)

    @property
    def reaches_all_ranks(self) -> bool:
        """Whether the next backward pass reduces across the shards, and across the replicas too."""
        return self.reduces and bool(self._unit.all_reduce_grads)

    @property
    def reshards(self) -> bool:
        """The last value that set_reshard_after_backward() has got."""
        return bool(self._unit.reshard_after_backward)

    @property
    def is_unsharded(self) -> bool:
        """Whether the modules show the unsharded parameters, in which FSDP accumulates."""
        return bool(self._unit.is_unsharded)

    @property
    def divide_factor(self) -> float | None:
        """The last value that set_gradient_divide_factor() has got, or None."""
        factor: float | None = self._unit.gradient_divide_factor
        return factor

    @property
    def has_hooks(self) -> bool:
        """Whether a hook of the program reads the gradients right after each reduction."""
        return self._unit._all_reduce_hook is not None or any(
            one.sharded_param._post_accumulate_grad_hooks for one in self._unit.fsdp_params
        )

    def parameters(self, indices: Iterable[int]) -> list[torch.Tensor]:
        """Returns the sharded parameters that have these indices."""
        return [self._unit.fsdp_params[index].sharded_param for index in indices]

    def reduce_anyway(self, post_backward: Callable[[], None], hides: bool) -> None:
        """Calls FSDP's `post_backward` as if gradient synchronisation were on.

        hides: If True, the shards accumulate in the unit's `hidden`, and .grad stays as it is.
        """
        unit = self._unit
        parameters = self.parameters(range(len(unit.fsdp_params) if hides else 0))
        shown = [parameter.grad for parameter in parameters]
        for index, parameter in enumerate(parameters):
            parameter.grad = self._hidden.get(index)
        flags, unit.reduce_grads, unit.all_reduce_grads = unit.all_reduce_grads, True, True
        try:
            post_backward()
        finally:
            unit.reduce_grads, unit.all_reduce_grads = False, flags
            unit._post_backward_pending = True  # so that finalize_backward() comes back to it
            for index, parameter in enumerate(parameters):
                if parameter.grad is not None:
                    self._hidden[index] = parameter.grad
                parameter.grad = shown[index]

    @torch.no_grad()
    def reveal(self) -> None:
        """Adds the hidden shards to .grad, on the current stream."""
        while self._hidden:
            index, shard = self._hidden.popitem()
            (parameter,) = self.parameters([index])
            if parameter.grad is None:
                parameter.grad = shard
            else:
                parameter.grad._local_tensor += shard._local_tensor  # type: ignore[attr-defined]
                _devices.keep_for_current_stream([shard._local_tensor])

    def fill_gradients(self, indices: Iterable[int]) -> None:
        """Gives these unsharded parameters zeros if they have no gradient, so that FSDP reduces."""
        for index in indices:
            whole = self._unit.fsdp_params[index].unsharded_param
            if whole.grad is None:
                whole.grad = torch.zeros_like(whole, dtype=getattr(whole, "grad_dtype", None))


def _groups_of(module: Any) -> list[Any]:
    """Returns the FSDPParamGroups of a module itself, without those of its children."""
    state = module._get_fsdp_state()
    units = getattr(state, "_fsdp_param_groups", None)
    return [unit for unit in units or [state._fsdp_param_group] if unit is not None]


def sharded_units(module: Any) -> list[ShardedUnit]:
    """Returns the FSDP parameter groups of a module itself, without those of its children."""
    return [ShardedUnit(unit) for unit in _groups_of(module)]


def trainable_sharded_elements(modules: Iterable[Any]) -> int:
    """Returns how many elements require gradients in these modules of fully_shard().

    It is quick enough for every forward pass. Modules that share a group count it once.
    """
    units = {id(unit): unit for module in modules for unit in _groups_of(module)}
    parameters = (one for unit in units.values() for one in unit.fsdp_params)
    return sum(one.sharded_param.numel() for one in parameters if one.sharded_param.requires_grad)


def root_of_unit(unit: Any) -> Any:
    """Returns the outermost module around an FSDPParamGroup, or None before the first pass."""
    state = unit.modules[0]._get_fsdp_state()
    return None if state._is_root is None else state._state_ctx.all_states[0]._modules[0]


def will_gather_unit(unit: Any) -> bool:
    """Returns whether unshard() of an FSDPParamGroup would now gather all of several shards."""
    group = getattr(unit.mesh_info, "shard_process_group", None)
    is_split = group is not None and group.size() > 1
    return bool(is_split and unit.is_sharded and unit._all_gather_result is None)


def root_about_to_run(state: Any) -> Any:
    """Returns the module of an FSDPState whose forward pass starts, if it is the outermost one.

    It returns None if the module is known to be nested, or if a root's forward pass is running.
    """
    is_first = state._is_root is not False and state._state_ctx.iter_forward_root is None
    return state._modules[0] if is_first else None
