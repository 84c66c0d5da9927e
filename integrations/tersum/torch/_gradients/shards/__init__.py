"""compress() for fully_shard(): which collectives of which module are compressed."""

from __future__ import annotations

import collections
import contextlib
import warnings
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...._torch_private import ShardedUnit, sharded_units
from ..._wrappers import is_sharded
from ..clipping import Lengths
from ..counters import Counters, Hosts
from ..exchange import Choice, Exchange
from ..weights import is_delta, require_same, spec_of
from ..weights.delta import Deltas
from ..weights.fsdp2 import AllGather, DeltaAllGather
from . import resharding
from .flight import Flight
from .reductions import AllReduce, DenseReduceScatter, NoAllReduce, ReduceScatter
from .stage import Stage


class _Module(NamedTuple):
    name: str
    unit: ShardedUnit
    stages: list[Stage]  # in the order in which a gradient passes them
    remainder: resharding.Remainder


def _units_of(model: torch.nn.Module) -> list[tuple[str, Any, ShardedUnit]]:
    found = {}  # by identity, because modules may share a unit
    for name, module in model.named_modules():
        units = sharded_units(module) if is_sharded(module) else []
        if len(units) > 1:
            raise ValueError(
                f"compress() needs one mesh for the parameters of module '{name}': call "
                "fully_shard() for each of its parts"
            )
        found.update({unit.identity: (name, module, unit) for unit in units})
    return list(found.values())


class Shards:
    """What compress() makes for a model of fully_shard(). It does not keep that alive.

    choice: None leaves the gradients to FSDP.
    weights: the spec of the all-gathers; None or empty: as TERSUM_TORCH_WEIGHTS says, or dense.
    """

    group: Any = None  # the state of all ranks is that of the default group

    def __init__(
        self, model: torch.nn.Module, choice: Choice | None, weights: str | None = None
    ) -> None:
        spec, found = spec_of(weights), _units_of(model)
        require_same(spec, [unit.shard_group for _, _, unit in found if unit.shards > 1])
        self.counters, self._hosts = Counters(), Hosts()
        self._flights: dict[str, Flight] = collections.defaultdict(Flight)  # by process group
        self._modules = [
            _Module(name, unit, self._stages(name, unit, choice), resharding.Remainder(name, unit))
            for name, _, unit in found
        ]
        self._deltas = self._deltas_by_group(spec) if is_delta(spec) else {}
        for (_, module, _), own in zip(found, self._modules):  # nothing is refused any more
            self._install(module, own, "" if is_delta(spec) else spec)

    def _deltas_by_group(self, spec: str) -> dict[str, Deltas]:
        planned: dict[Any, dict[str, int]] = collections.defaultdict(dict)
        for name, unit, *_ in self._modules:
            if unit.shards > 1:
                planned[unit.shard_group][name or "root"] = unit.gathered_bytes()
        made = {
            group.group_name: Deltas(
                group, self._hosts, self.counters, sizes, self._modules[0].unit.device, spec
            )
            for group, sizes in planned.items()
        }
        return {name: deltas for name, deltas in made.items() if deltas.is_useful}

    def _stages(self, name: str, unit: ShardedUnit, choice: Choice | None) -> list[Stage]:
        spreads = {}
        if unit.shards > 1:
            spread = self._hosts.ask(unit.shard_group)
            if unit.replicas == 1 or spread.ring > 0:  # else it would lose twice for no gain
                spreads[True] = spread
        if unit.replicas > 1 and not isinstance(unit.all_reduce, NoAllReduce):
            spreads[False] = self._hosts.ask(unit.replica_group)
        return [
            Stage(name, unit, is_scatter, choice, spread, self.counters)
            for is_scatter, spread in spreads.items()
            if choice is not None
        ]

    def _all_gather(self, name: str, unit: ShardedUnit, spec: str) -> AllGather:
        if deltas := self._deltas.get(unit.shard_group.group_name):
            return DeltaAllGather(unit, name or "root", deltas, self._hosts, self.counters)
        return AllGather(unit, spec, self._hosts, self.counters)

    def _install(self, module: Any, own: _Module, spec: str) -> None:
        name, unit, stages, _ = own
        if unit.shards > 1:
            spread = self._hosts.spread(unit.shard_group)
            module.set_custom_all_gather(self._all_gather(name, unit, spec))
            module.set_custom_reduce_scatter(
                DenseReduceScatter(unit.reduce_scatter, spread, self.counters)
            )
        for stage in stages:
            if stage.is_scatter:
                flight = self._flights[unit.shard_group.group_name]
                module.set_custom_reduce_scatter(ReduceScatter(stage, flight))
            else:
                unit.all_reduce = AllReduce(stage, self._flights[unit.replica_group.group_name])

    def _settled_stages(self) -> list[Stage]:
        for flight in self._flights.values():
            flight.finish()
        return [stage for module in self._modules for stage in module.stages]

    def measure(self, lengths: Lengths | None) -> None:
        """From now on each module's last compressed collective adds its lengths to these."""
        for module in self._modules:
            for stage in module.stages[-1:]:
                stage.lengths = lengths

    def scale_residuals(self, factor: float) -> None:
        """Multiplies what is left over. Between steps."""
        for stage in self._settled_stages():
            stage.scale_residuals(factor)

    def statistics(self) -> dict[str, int]:
        """What tersum.torch.statistics() gives."""
        self._settled_stages()
        return self.counters.read(self.steps, self.exchanges())

    @property
    def steps(self) -> int:
        """Those of the module that has made the most."""
        return max((stage.steps for module in self._modules for stage in module.stages), default=0)

    def reset(self) -> None:
        """Drops the residuals. Collective."""
        for stage in self._settled_stages():
            stage.restart({})
        for module in self._modules:
            module.remainder.restart({})

    def close(self) -> None:
        """Gives FSDP its own collectives back."""
        self._settled_stages()
        for deltas in self._deltas.values():
            deltas.close()
        for module in self._modules:
            module.remainder.restart({})
            module.unit.restore_collectives()
            with contextlib.suppress(ReferenceError):
                if module.unit.replicas > 1 and isinstance(module.unit.all_reduce, AllReduce):
                    module.unit.all_reduce = module.unit.all_reduce.dense

    def exchanges(self) -> list[Exchange]:
        """Of all modules."""
        stages = [stage for module in self._modules for stage in module.stages]
        return [exchange for stage in stages for exchange in stage.exchanges()]

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """This rank's state as bytes by name, and no velocities."""
        parts = [stage.save() for stage in self._settled_stages()]
        parts += [module.remainder.save() for module in self._modules]
        return {key: saved for part in parts for key, saved in part.items()}, {}

    def load(self, states: list[dict[str, Tensor]], _: dict[str, Tensor]) -> None:
        """Restores what save() gave on this rank, or on all ranks of any mesh."""
        names = {key.partition(":")[0] for state in states for key in state}
        stages = self._settled_stages()
        if stages and not any(stage.name in names for stage in stages):
            warnings.warn("tersum: the state has no residuals of this model", stacklevel=4)
        for module in self._modules:
            resharding.load(states, *module)
