"""fully_shard() with a compressed reduce-scatter.

FSDP packs the gradients that a module has in this step, so its buffer may change with each step.
Residuals need fixed places. The parameters that were trainable at compress() keep theirs in one
exchange, with zeros for those without a gradient. Every other parameter gets its own exchange.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ... import _torch_private
from .. import _groups
from .._wrappers import is_sharded
from .exchange import Choice, Declared, Exchange, Header, Traffic, all_reduce_bytes

_COMPRESSIBLE = (torch.float32, torch.bfloat16, torch.float16)
_PACKED, _ALONE = 1, 2  # the bits of a saved layout, which has a byte for each parameter


class _ReduceScatter:
    """Of one module: FSDP calls it in place of its own. In host memory, where residuals stay."""

    def __init__(
        self, name: str, unit: _torch_private.ShardedUnit, choice: Choice, traffic: Traffic
    ) -> None:
        self.name, self.steps = name, 0
        self._unit, self._choice, self._traffic = unit, choice, traffic
        self._backend = _groups.backend_of(unit.shard_group)
        self._packed = self._compressible()
        self._exchange = Exchange(self._backend, choice, torch.device("cpu"))
        self._alone: dict[int, Exchange] = {}
        self._owed: dict[int, Tensor] = {}  # what has arrived for parameters without a gradient
        self._unplaced: Tensor | None = None  # saved without a layout, for other parameters
        self._plan(self._exchange, self._packed)

    def exchanges(self) -> list[Exchange]:
        """All that this module has."""
        return [self._exchange, *self._alone.values()]

    def allocate(self, size: Any, *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """FSDP's buffers."""
        return torch.empty(size, dtype=dtype, device=device)

    def _compressible(self) -> list[int]:
        return [i for i in self._unit.trainable() if self._unit.dtype_of(i) in _COMPRESSIBLE]

    def _sizes(self, members: list[int]) -> list[int]:
        return [self._unit.sizes[index] for index in members]

    def _plan(
        self,
        exchange: Exchange,
        members: list[int],
        dtype: torch.dtype | None = None,
        sums: bool = False,
    ) -> None:
        """There is a gradient for each rank, which alone gets its result."""
        shape, name = (sum(self._sizes(members)),), self.name or "root"
        gradients = [
            Declared(f"{name}[{rank}]", shape, dtype or self._unit.dtype_of(members[0]), 0, rank)
            for rank in range(self._backend.size() if members else 0)
        ]
        exchange.plan(gradients, exchange.sums if exchange.has_state else sums)
        if any(exchange.momenta().values()):
            raise ValueError(
                "for models of fully_shard() the optimizer applies momentum: use a compressor "
                "that does not"
            )

    def _exchange_of(self, index: int) -> Exchange:
        if index not in self._alone:
            self._alone[index] = Exchange(self._backend, self._choice, torch.device("cpu"))
        return self._alone[index]

    def _divisor(self, op: Any) -> float:
        if op == dist.ReduceOp.AVG:
            return float(self._backend.size())
        return 1.0 if op == dist.ReduceOp.SUM else self._unit.divide_factor()

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> Any:
        self.steps += 1
        present, size = self._unit.being_reduced(), output_tensor.nbytes * (group.size() - 1)
        if (
            present is None
            or sum(self._sizes(present)) != output_tensor.numel()
            or output_tensor.dtype not in _COMPRESSIBLE
        ):
            self._traffic.bypassed += size
            return self._unit.reduce_scatter(output_tensor, input_tensor, group, op, async_op)
        self._traffic.replaced += size
        if self._unplaced is not None:
            saved, self._unplaced, self._packed = self._unplaced, None, present
            self._load(self._exchange, present, saved)
        whole = input_tensor.cpu().view(group.size(), output_tensor.numel())
        self._reduce(whole, present, self._divisor(op))
        output_tensor.copy_(whole[group.rank()])
        return None

    def _reduce(self, whole: Tensor, present: list[int], divisor: float) -> None:
        """Puts the result into this rank's row of `whole`."""
        rank, ranks = self._backend.rank(), self._backend.size()
        columns = dict(zip(present, whole.split_with_sizes(self._sizes(present), dim=1)))
        packed = [index for index in self._packed if index in columns]
        if 2 * sum(self._sizes(packed)) < sum(self._sizes(self._packed)):
            packed = []  # most bytes would be zeros
        jobs = [(self._exchange, self._packed)] if packed else []
        jobs += [(self._exchange_of(index), [index]) for index in present if index not in packed]
        started = []
        for exchange, members in jobs:
            self._plan(exchange, members, whole.dtype, sums=divisor != ranks)
            rows = whole
            if members != present:
                pieces = zip(members, self._sizes(members))
                rows = torch.cat(
                    [columns[i] if i in columns else whole.new_zeros(ranks, n) for i, n in pieces],
                    dim=1,
                )
            started.append((rows, exchange.submit(range(ranks), rows.unbind())))
        for (exchange, members), (rows, work) in zip(jobs, started):
            work.wait()
            result = rows[rank]
            factor = (1 if exchange.sums else ranks) / divisor
            if factor != 1:
                result.mul_(factor)
            if rows is not whole:
                self._unpack(result, members, {i: one[rank] for i, one in columns.items()})
        for index in self._owed.keys() & columns.keys():
            columns[index][rank] += self._owed.pop(index)

    def _unpack(self, result: Tensor, members: list[int], targets: dict[int, Tensor]) -> None:
        is_kept = bool(result.isfinite().all())  # else the exchange takes the step back
        for index, piece in zip(members, result.split_with_sizes(self._sizes(members))):
            if index in targets:
                targets[index].copy_(piece)
            elif is_kept:
                self._owed[index] = piece.float() + self._owed.get(index, 0.0)

    def save(self) -> dict[str, Tensor]:
        """Has the same keys and sizes before the first step and after it."""
        if self._unplaced is not None:
            return {self.name: self._unplaced.clone()}
        for index in self._compressible():
            if index not in self._packed and index not in self._alone:
                self._plan(self._exchange_of(index), [index])
        layout = torch.zeros(len(self._unit.sizes), dtype=torch.uint8, device="cpu")
        layout[self._packed] += _PACKED
        layout[list(self._alone)] += _ALONE
        owed = torch.zeros(sum(self._sizes(self._packed)), dtype=torch.float32, device="cpu")
        for index, piece in zip(self._packed, owed.split_with_sizes(self._sizes(self._packed))):
            piece += self._owed.get(index, 0.0)
        state = {f"{self.name}:{index}": one.save() for index, one in self._alone.items()}
        state[f"{self.name}:layout"] = layout
        if len(owed) > 0:
            state[self.name] = self._exchange.save()
            state[f"{self.name}:owed"] = owed.view(torch.uint8)
        return state

    def _load(self, exchange: Exchange, members: list[int], saved: Tensor) -> None:
        exchange.forget()
        self._plan(exchange, members, sums=Header.of(saved).sums)
        exchange.load([saved])

    def load(self, state: dict[str, Tensor]) -> None:
        """Takes the layout of the state, too."""
        if f"{self.name}:layout" not in state:
            self._load_without_layout(state.get(self.name))
            return
        layout = state[f"{self.name}:layout"].tolist()
        if len(layout) != len(self._unit.sizes):
            raise ValueError(
                f"module '{self.name}' had {len(layout)} parameters when the state was saved, and "
                f"has {len(self._unit.sizes)} now: call fully_shard() for the same modules"
            )
        self._packed = [index for index, bits in enumerate(layout) if bits & _PACKED]
        for exchange in self._alone.values():
            self._traffic.of_ended_exchanges += exchange.counters()
        self._alone, self._owed, self._unplaced = {}, {}, None
        if self.name in state:
            self._load(self._exchange, self._packed, state[self.name])
            owed = state[f"{self.name}:owed"].to("cpu", copy=True).view(torch.float32)
            self._owed = dict(zip(self._packed, owed.split_with_sizes(self._sizes(self._packed))))
        for index in (index for index, bits in enumerate(layout) if bits & _ALONE):
            if f"{self.name}:{index}" in state:
                self._load(self._exchange_of(index), [index], state[f"{self.name}:{index}"])
            else:
                warnings.warn(
                    f"tersum: the state lacks residuals of module '{self.name}', which are lost. "
                    "Freeze and unfreeze parameters as in the saved run before you load it.",
                    stacklevel=1,
                )

    def _load_without_layout(self, saved: Tensor | None) -> None:
        """Earlier releases packed the parameters that had a gradient in the first step."""
        if saved is None:
            return
        self._owed, self._unplaced = {}, None
        try:
            self._load(self._exchange, self._packed, saved)
        except dist.DistBackendError as error:
            if "elements when the checkpoint was made" not in str(error):
                raise
            self._unplaced = saved


class _CountedAllGather:
    """FSDP's all-gather of the weights, as it is."""

    def __init__(self, all_gather: Any, traffic: Traffic) -> None:
        self._all_gather, self._traffic = all_gather, traffic
        self.allocate = all_gather.allocate

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False
    ) -> Any:
        self._traffic.bypassed += output_tensor.nbytes - input_tensor.nbytes
        return self._all_gather(
            output_tensor=output_tensor, input_tensor=input_tensor, group=group, async_op=async_op
        )


class _CountedAllReduce:
    """A hook that FSDP calls after its all-reduce between replicas."""

    def __init__(self, ranks: int, hook: Callable[[Tensor], None] | None, traffic: Traffic) -> None:
        self._ranks, self._hook, self._traffic, self.steps = ranks, hook, traffic, 0

    def __call__(self, reduced: Tensor) -> None:
        self.steps += 1
        self._traffic.bypassed += all_reduce_bytes(reduced.nbytes, self._ranks)
        if self._hook is not None:
            self._hook(reduced)


class Shards:
    """What compress() makes for a model of fully_shard(). It does not keep that alive."""

    group = None  # the state of all ranks is that of the default group

    def __init__(self, model: torch.nn.Module, choice: Choice) -> None:
        self._traffic = Traffic()
        # By identity, because modules may share a unit.
        found: dict[int, tuple[str, Any, _torch_private.ShardedUnit]] = {}
        for name, module in model.named_modules():
            units = _torch_private.sharded_units(module) if is_sharded(module) else []
            if len(units) > 1:
                raise ValueError(
                    f"compress() needs one mesh for the parameters of module '{name}': call "
                    "fully_shard() for each of its parts"
                )
            found.update({unit.identity: (name, module, unit) for unit in units})
        parts = {
            name: _ReduceScatter(name, unit, choice, self._traffic)
            for name, _, unit in found.values()
            if unit.shard_group is not None and unit.shard_group.size() > 1
        }
        self._parts = list(parts.values())
        self._all_reduces: list[_CountedAllReduce] = []
        for name, module, unit in found.values():  # only now, when nothing is refused any more
            module.set_custom_all_gather(_CountedAllGather(unit.all_gather, self._traffic))
            if name in parts:
                module.set_custom_reduce_scatter(parts[name])
            if unit.replica_group is not None and unit.replica_group.size() > 1:
                ranks, hook = unit.replica_group.size(), unit.all_reduce_hook
                self._all_reduces.append(_CountedAllReduce(ranks, hook, self._traffic))
                module.set_all_reduce_hook(self._all_reduces[-1])
        if self._all_reduces:
            warnings.warn(
                "tersum: with a 2-D mesh (HSDP) compress() leaves the all-reduce between replicas "
                "dense. It compresses only the reduce-scatter between shards.",
                stacklevel=3,
            )

    def statistics(self) -> dict[str, int]:
        """What tersum.torch.statistics() gives."""
        steps = [one.steps for one in self._parts] + [one.steps for one in self._all_reduces]
        exchanges = [exchange for part in self._parts for exchange in part.exchanges()]
        return self._traffic.statistics(max(steps, default=0), exchanges)

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """This rank's state as bytes by name, and no velocities."""
        return {name: saved for part in self._parts for name, saved in part.save().items()}, {}

    def load(self, states: list[dict[str, Tensor]], _: dict[str, Tensor]) -> None:
        """Restores what save() gave on this rank, or on all ranks."""
        if len(states) not in (1, dist.get_world_size()):
            raise ValueError(
                f"the state is of {len(states)} ranks, and this job has {dist.get_world_size()}: "
                "with fully_shard() go on with the same number, or without this state"
            )
        state = states[dist.get_rank() if len(states) > 1 else 0]
        names = {key.partition(":")[0] for key in state}
        if self._parts and not any(part.name in names for part in self._parts):
            warnings.warn("tersum: the state has no residuals of this model", stacklevel=4)
        for part in self._parts:
            part.load(state)
