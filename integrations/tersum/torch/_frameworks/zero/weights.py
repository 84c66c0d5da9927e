"""Counts DeepSpeed's weight all-gathers, and replaces them if weights="delta"."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .... import _devices, _patches, _steps
from ...._tensors import digests_of
from ... import _groups, _replicas
from ..._budget import budget_of
from ..._counters import Hosts
from ..._errors import translated
from ..._takeover import Takeover
from ..._weights import is_delta
from ..._weights.delta import Deltas
from .private import (
    is_stage3,
    reads_unfinished_weights,
    secondary_ranks,
    sharded_parameters,
    sharding,
    without_broadcasts,
)


class _Weights:
    """The base class for the weight all-gathers of all ZeRO stages."""

    def __init__(
        self,
        engine: Any,
        takeover: Takeover,
        hosts: Hosts,
        planned: Mapping[str, int],
        spec: str,
    ) -> None:
        """Sets up all-gathers that send only the weights' changes, if `spec` asks so. Collective.

        With another spec, or on a single host, DeepSpeed's own all-gathers are only counted.

        takeover: Has the process group and the counters, and undoes all this when it closes.
        hosts: Finds out which ranks share a host.
        planned: The size in bytes of each gathered result, by the name that its all-gather uses.
        """
        group: Any = takeover.group
        self._counters, self._spread = takeover.counters, hosts.ask(group)
        self._group, self._backend = group, _groups.backend_of(group)
        self._rank, self._ranks = group.rank(), group.size()
        self._deltas: Deltas | None = None
        self._budget = budget_of(engine, torch.device(engine.device))
        if is_delta(spec):
            counters, device = takeover.counters, engine.device
            deltas = Deltas(group, hosts, counters, planned, device, spec, self._budget)
            takeover.at_close.callback(deltas.close)
            self._deltas = deltas if deltas.is_useful else None

    def _count_dense(self, size: int) -> None:
        """Counts an uncompressed all-gather whose gathered result has `size` bytes."""
        self._counters.count_dense_weights(self._spread, size * (self._ranks - 1) / self._ranks)


class _Flat(_Weights):
    """Counts or replaces the all-gathers of ZeRO 1 and 2: one per parameter group after a step."""

    def __init__(self, engine: Any, name: str, takeover: Takeover, hosts: Hosts, spec: str) -> None:
        """Patches DeepSpeed's all_gather_dp_groups() until `takeover` closes. Collective.

        name: The attribute of the engine's optimizer that lists each group's flat weights.
        spec: A delta spec to send only the weights' changes between hosts, or empty to only count.
        """
        self._vectors = functools.partial(getattr, engine.optimizer, name)
        planned = {f"group {index}": one.nbytes for index, one in enumerate(self._vectors())}
        super().__init__(engine, takeover, hosts, planned, spec)
        takeover.at_close.callback(_patches.ZERO_WEIGHTS.add_method(self._gather))

    def _gather(
        self,
        dense: Callable[..., None],
        groups_flat: list[Tensor],
        partitioned_param_groups: list[list[Tensor]],
        *more: Any,
        **named: Any,
    ) -> None:
        """All-gathers each parameter group's updated weights into `groups_flat`, and waits.

        It is collective, and sends only changes. For another engine's weights, or if deltas are not
        in use, it calls `dense` with the other arguments instead.

        dense: DeepSpeed's own all_gather_dp_groups(), which this replaces.
        partitioned_param_groups: For each group, the partitions of all ranks.
        """
        is_ours = groups_flat is self._vectors()
        if not is_ours or self._deltas is None:
            self._count_dense(sum(one.nbytes for one in groups_flat) if is_ours else 0)
            with _steps.waiting():
                dense(groups_flat, partitioned_param_groups, *more, **named)
            return
        works = [
            self._deltas.all_gather(f"group {index}", whole.detach(), parts[self._rank].detach())
            for index, (whole, parts) in enumerate(zip(groups_flat, partitioned_param_groups))
        ]
        for work in works:
            work.wait()


def _own_dtype(parameter: Any) -> torch.dtype:
    """Returns the dtype in which ZeRO 3 stores the parameter's partition."""
    dtype: torch.dtype = parameter.ds_tensor.dtype
    return dtype


def _compute_dtype(parameter: Any) -> torch.dtype:
    """Returns the dtype in which ZeRO 3 gathers the parameter for a forward or backward pass.

    Under autocast it may be narrower than the stored one.
    """
    dtype: torch.dtype = sharding().get_allgather_dtype(parameter, parameter.ds_tensor)
    return dtype


def _is_absent(parameter: Any) -> bool:
    """Returns whether the parameter is neither gathered nor being gathered."""
    return bool(parameter.ds_status == sharding().ZeroParamStatus.NOT_AVAILABLE)


class _Handle:
    """The handle on which ZeRO 3 waits for parameters whose all-gathers are in flight."""

    def __init__(self, flights: list[tuple[Any, Tensor, dist.Work]], other: Any = None) -> None:
        """Marks the parameters in `flights` as being gathered.

        flights: For each started all-gather, the parameter, the flat output and the Work.
        other: DeepSpeed's handle for the parameters that it gathers itself, if any.
        """
        self._flights, self._other = flights, other
        for parameter, _, _ in flights:
            parameter.ds_status = sharding().ZeroParamStatus.INFLIGHT

    def wait(self, handle_dependency: bool = True) -> None:
        """Blocks until the parameters have their full values, and marks them as available.

        It may be called again. `handle_dependency` is only passed to DeepSpeed's own handle, if
        there is one, which is waited for last.
        """
        while self._flights:
            parameter, whole, work = self._flights[0]
            work.wait()
            _devices.keep_for_current_stream([whole])  # a cast reads it, and then it is freed
            values = whole[: parameter.ds_numel].view(parameter.ds_shape)
            parameter.data = values.to(_own_dtype(parameter))
            parameter.ds_status = sharding().ZeroParamStatus.AVAILABLE
            del self._flights[0]
        if self._other is not None:
            with _steps.waiting():
                self._other.wait(handle_dependency=handle_dependency)


class _Sharded(_Weights):
    """Counts or replaces ZeRO 3's all-gathers, through the two functions that each parameter has.

    These take any list of parameters, and the lists differ from call to call. So every parameter
    has a key and an all-gather of its own.
    """

    def __init__(self, engine: Any, takeover: Takeover, hosts: Hosts, spec: str) -> None:
        """Replaces the parameters' all-gather functions until `takeover` closes. Collective.

        It also patches the exit of GatheredParameters. With a delta `spec`, only the weights'
        changes go between hosts. With an empty one, DeepSpeed's own all-gathers are counted.
        """
        parameters = {name: p for name, p in sharded_parameters(engine).items() if p.ds_numel}
        self._keys = {one.ds_id: name for name, one in parameters.items()}
        self._device, self._ranks = engine.device, engine.seq_dp_world_size
        self._gathers_singly = reads_unfinished_weights(engine)
        planned = {
            name: self._size(one, _own_dtype if one.ds_persist else _compute_dtype)
            for name, one in parameters.items()
        }
        super().__init__(engine, takeover, hosts, planned, spec)
        size, hosts_of_ranks = secondary_ranks(engine), hosts.arrangement(self._group)
        self._has_copy_in_host = size > 0 and all(
            len(set(hosts_of_ranks[at : at + size])) == 1 for at in range(0, self._ranks, size)
        )
        takeover.at_close.callback(_patches.ZERO_MODIFIED.add_method(self._exit_gathered))
        for one in sharded_parameters(engine).values():
            takeover.replace(
                one,
                all_gather=functools.partial(self._gather, one, one.all_gather),
                all_gather_coalesced=functools.partial(self._fetch, one.all_gather_coalesced),
            )

    def _size(self, parameter: Any, dtype_of: Callable[[Any], torch.dtype]) -> int:
        """Returns the bytes of the gathered parameter with padding, in `dtype_of(parameter)`."""
        return int(parameter.ds_tensor.ds_numel * self._ranks * dtype_of(parameter).itemsize)

    def _start(
        self, parameters: Iterable[Any], dtype_of: Callable[[Any], torch.dtype]
    ) -> tuple[list[tuple[Any, Tensor, dist.Work]], list[Any]]:
        """Starts an all-gather of changes for each parameter that is not gathered yet. Collective.

        `dtype_of` gives the dtype in which to gather a parameter. Returns a list of (parameter,
        flat output, Work), and a list of the parameters left to DeepSpeed: those that are gathered,
        in flight, empty or another engine's. If deltas are not in use, it only counts bytes and
        leaves all.
        """
        flights, left = [], []
        for one in dict.fromkeys(parameters):
            if one.ds_id not in self._keys or not _is_absent(one):
                left.append(one)
            elif self._deltas is None:
                self._count_dense(self._size(one, dtype_of))
                left.append(one)
            else:
                own = one.ds_tensor.detach().to(self._device).to(dtype_of(one))
                whole = own.new_empty(len(own) * self._ranks)
                work = self._deltas.all_gather(self._keys[one.ds_id], whole, own)
                flights.append((one, whole, work))
        return flights, left

    def _fetch(self, dense: Any, params: Iterable[Any], *more: Any, **named: Any) -> Any:
        """Starts to all-gather `params` for a forward or backward pass, and returns a handle.

        It is collective, and replaces `dense`, DeepSpeed's all_gather_coalesced(), which still gets
        the parameters that need no delta all-gather. They are sorted, because the order of a set
        differs between ranks. With hpZ, a parameter's later all-gathers in a step use a second
        copy, and stay DeepSpeed's if each host has a whole one.
        """
        parameters = sorted(params, key=lambda one: one.ds_id)
        if self._has_copy_in_host and all(p.ds_secondary_tensor is not None for p in parameters):
            return dense(parameters, *more, **named)
        flights, left = self._start(parameters, _compute_dtype)
        other = dense(left, *more, **named) if left or not flights else None
        return _Handle(flights, other) if flights or self._deltas is None else other

    def _gather(
        self,
        parameter: Any,
        dense: Any,
        param_list: list[Any] | None = None,
        async_op: bool = False,
        hierarchy: int = 0,
    ) -> list[Any] | None:
        """All-gathers `param_list`, or else `parameter`, in their stored dtypes. Collective.

        It replaces `dense`, the parameter's all_gather(), which GatheredParameters and persistent
        parameters use. That still gets `hierarchy`, and the parameters that need no delta
        all-gather. With `async_op` it returns handles to wait on. Otherwise it blocks, and returns
        None.
        """
        flights, left = self._start([parameter] if param_list is None else param_list, _own_dtype)
        handle = _Handle(flights)
        if async_op:
            return [*dense(left, async_op=True, hierarchy=hierarchy), *[handle] * len(flights)]
        if self._gathers_singly:
            for one in filter(_is_absent, left):
                dense([one], async_op=False, hierarchy=hierarchy)
        else:
            dense(left, async_op=False, hierarchy=hierarchy)
        handle.wait()
        return None

    def _exit_gathered(self, dense: Callable[..., None], context: Any, *error: Any) -> None:
        """Exits the GatheredParameters `context`, if possible without its broadcast. Collective.

        With modifier_rank, DeepSpeed broadcasts even if the block has only read. It saves a model
        in that way, so all weights would be sent for each checkpoint. The broadcast is skipped if
        deltas are in use, and all parameters are this engine's and equal on all ranks. Otherwise
        this calls `dense`, DeepSpeed's own exit, with the exception details in `error`.
        """
        ours = [one for one in context.params if one.ds_id in self._keys] if context.enabled else []
        if not ours or context.src_rank is None:
            dense(context, *error)
        elif self._deltas and len(ours) == len(context.params) and self._are_alike(ours):
            with without_broadcasts():
                dense(context, *error)
        else:
            root = dist.get_group_rank(ours[0].ds_process_group, context.src_rank)
            if (self._rank + 1) % self._ranks != root:  # in a chain the last rank sends nothing
                self._counters.count_dense(self._spread, sum(one.nbytes for one in ours))
            dense(context, *error)

    def _are_alike(self, parameters: list[Any]) -> bool:
        """Returns whether these gathered parameters have the same hash on all ranks. Collective."""
        own = digests_of((one.data for one in parameters), self._budget.scratch)
        with translated():
            return not _replicas.differences(self._backend.communicator, own)


def attach(engine: Any, takeover: Takeover, hosts: Hosts, spec: str) -> object:
    """Counts or replaces a DeepSpeed engine's weight all-gathers until `takeover` closes.

    It is collective. With a delta `spec`, only the weights' changes go between hosts. With an empty
    one, DeepSpeed's own all-gathers are counted. Keep the result alive as long as the engine. It is
    None for ZeRO 0, which gathers nothing.
    """
    if is_stage3(engine):
        return _Sharded(engine, takeover, hosts, spec)
    for name in "bit16_groups_flat", "bf16_groups_flat":
        if hasattr(engine.optimizer, name):
            return _Flat(engine, name, takeover, hosts, spec)
    return None
