"""Implements compress() for fully_shard() (FSDP2), by replacing each module's collectives."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Set
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...._output import warn
from ..._budget import budget_of
from ..._counters import Counters, Hosts
from ..._gradients.exchange import Exchange
from ..._gradients.local import spec_of as accumulation_spec_of
from ..._gradients.rules import Choice
from ..._gradients.source import NormMeter, Request, Source
from ..._weights import is_delta, require_same, spec_of
from ..._weights.ahead import Ahead
from ..._weights.delta import Deltas
from . import local, resharding
from .cuts import Cuts, cuts_of
from .flight import Flight
from .packed import is_packed
from .private import ShardedUnit, require_collectives
from .reductions import AllReduce, DenseReduceScatter, NoAllReduce, ReduceScatter
from .stage import Stage
from .units import named_units, parameters_in, set_collectives
from .weights import AllGather, DeltaAllGather


class _Module(NamedTuple):
    """Holds one FSDP parameter group (a unit), its compressed collectives and loaded residuals."""

    name: str
    unit: ShardedUnit
    stages: list[Stage]  # in the order in which a gradient passes through them
    remainder: resharding.Remainder


class Shards(Source):
    """Compresses the collectives of a fully_shard() model, and holds their residuals.

    It is the Source behind the model's Reducer, and does not keep the model alive.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        choice: Choice | None,
        weights: str | None = None,
        accumulation: str = "",
    ) -> None:
        """Replaces the collectives of all sharded modules of `model`, until close(). Collective.

        Raises ValueError for an unsupported compressor, or if `weights` is invalid or differs
        between ranks.

        choice: The compressor and rules. If it is None, FSDP keeps reducing the gradients.
        weights: How the all-gathers compress the weights, as for compress(). If it is None or
            empty, TERSUM_TORCH_WEIGHTS decides, and without that they are uncompressed.
        accumulation: A validated spec that keeps micro-batches inside each host, or empty.
        """
        require_collectives()
        spec, found = spec_of(weights), named_units(model)
        require_same(spec, [unit.shard_group for _, _, unit in found if unit.shards > 1])
        self.counters, self._hosts = Counters(), Hosts()
        self._budget = budget_of(model, found[0][2].device if found else torch.device("cpu"))
        cuts = cuts_of(model, [(module, unit) for _, module, unit in found], choice)
        self._modules = [
            _Module(
                name, unit, self._stages(name, unit, own, choice), resharding.Remainder(name, unit)
            )
            for (name, _, unit), own in zip(found, cuts)
        ]
        self.sums = [stage for module in self._modules for stage in module.stages]
        # Only a module's last collective stays in flight.
        last = {one.stages[-1].group.group_name for one in self._modules if one.stages}
        most = self._budget.window / max(1, len(last))
        self._flights = {stage.group.group_name: Flight(most) for stage in self.sums}
        named = [(name or "root", unit) for name, _, unit in found if accumulation]
        outsides = list(dict.fromkeys(one.outside for one in cuts if named and one.replicated))
        gaining = local.units_that_gain(named, self._hosts, outsides)
        self._deltas = self._deltas_by_group(spec) if is_delta(spec) else {}
        self._aheads = {name: Ahead(one, [model]) for name, one in self._deltas.items()}
        self._local: local.Accumulation | None = None
        if gaining:
            self._local = local.Accumulation(
                model,
                gaining,
                self._hosts,
                self.counters,
                accumulation,
                self._settled_stages,
                outsides,
                self._budget,
            )
        for module, own in zip(self._modules, cuts):  # only now have all checks passed
            self._install(module, own, "" if is_delta(spec) else spec)

    def _deltas_by_group(self, spec: str) -> dict[str, Deltas]:
        """Creates the copies of the weights that let all-gathers send only changes. Collective.

        Returns one Deltas for each shard group that spans hosts, by the group's name.

        spec: The delta spec, which says in which memory the copies are kept.
        """
        planned: dict[Any, dict[str, int]] = collections.defaultdict(dict)
        for name, unit, *_ in self._modules:
            if unit.shards > 1:
                planned[unit.shard_group][name or "root"] = unit.gathered_bytes()
        made = {
            group.group_name: Deltas(
                group,
                self._hosts,
                self.counters,
                sizes,
                self._modules[0].unit.device,
                spec,
                self._budget,
            )
            for group, sizes in planned.items()
        }
        return {name: deltas for name, deltas in made.items() if deltas.is_useful}

    def _stages(
        self, name: str, unit: ShardedUnit, cuts: Cuts, choice: Choice | None
    ) -> list[Stage]:
        """Creates and returns the compressed gradient collectives of one FSDP unit. Collective.

        First comes a reduce-scatter if the unit is sharded, unless it has replicas and its shards
        are all on one host. Then comes an all-reduce if it has replicas, unless sync() has turned
        that off. The list is empty if `choice` is None.

        cuts: Says which of the unit's parameters are compressed together.
        """
        groups = {}
        if unit.shards > 1:
            spread = self._hosts.ask(unit.shard_group)
            # Compressing inside a host too adds error and gains nothing.
            if unit.replicas == 1 or spread.ring > 0:
                groups[True] = unit.shard_group
        if choice is None:
            return []
        if unit.replicas > 1 and not isinstance(unit.all_reduce, NoAllReduce):
            groups[False] = unit.replica_group
        if cuts.replicated:
            cuts.outside.require_same_arithmetic(list(groups.values()), self._hosts, choice)
        hosts, counters = self._hosts, self.counters
        return [
            Stage(name, unit, is_scatter, choice, cuts, hosts.ask(group), counters, self._budget)
            for is_scatter, group in groups.items()
        ]

    def _all_gather(self, name: str, unit: ShardedUnit, cuts: Cuts, spec: str) -> AllGather:
        """Returns the callable that replaces the all-gather of one FSDP unit's weights.

        It sends only changes if the unit's shard group has a Deltas. Otherwise it quantises with
        the compressor `spec`, or only counts bytes if that is empty. It never quantises the
        parameters of quantised layers, or those that `cuts` lists as replicated.
        """
        if ahead := self._aheads.get(unit.shard_group.group_name):
            return DeltaAllGather(unit, name or "root", ahead, self._hosts, self.counters)
        parameters = parameters_in(unit) if spec else []
        packed = {index for index, one in enumerate(parameters) if is_packed(one)}
        # Replicas must stay exact: if rounded differently, they would get different gradients.
        return AllGather(unit, spec, self._hosts, self.counters, packed | cuts.replicated)

    def _install(self, own: _Module, cuts: Cuts, spec: str) -> None:
        """Puts the compressed collectives of the module `own` in place of FSDP's.

        An all-gather or reduce-scatter that stays uncompressed is wrapped to count its bytes.

        cuts: Says which parameters have replicas, and so must be gathered exactly.
        spec: The compressor that quantises the all-gather, or empty for none.
        """
        name, unit, stages, _ = own
        if unit.shards > 1:
            spread = self._hosts.spread(unit.shard_group)
            dense = unit.reduce_scatter
            reduce_scatter: Any = DenseReduceScatter(dense, spread, self.counters, self._fit)
            if stages and stages[0].is_scatter:
                flight = self._flights[unit.shard_group.group_name]
                reduce_scatter = ReduceScatter(stages[0], flight, self.before_pass, self._fit)
                reduce_scatter.local = self._local and self._local.modules.get(name or "root")
            set_collectives(unit, self._all_gather(name, unit, cuts, spec), reduce_scatter)
        if stages and not stages[-1].is_scatter:
            flight = self._flights[unit.replica_group.group_name]
            unit.all_reduce = AllReduce(stages[-1], flight, self.before_pass)

    def _fit(self) -> None:
        """Finishes gradients until the rest fit the budget, before FSDP allocates the next one."""
        for flight in self._flights.values():
            flight.fit()
        if self._local is not None:
            self._local.fit()

    def _settled_stages(self) -> list[Stage]:
        """Waits for all gradients in flight, and returns all modules' compressed collectives."""
        for flight in self._flights.values():
            flight.finish()
        return self.sums

    def wait(self) -> None:
        self._settled_stages()

    def step_counts(self) -> list[int]:
        return [stage.steps for stage in self.sums]

    def specs(self) -> list[tuple[Tensor, str | None]]:
        pairs = (zip(stage.unit.parameters(), stage.cuts.specs) for stage in self.sums)
        return [pair for of_stage in pairs for pair in of_stage]

    def note_muon(self, matrices: Set[Any]) -> None:
        for stage in self.sums:
            stage.note_muon(matrices)

    def is_unfinished(self) -> bool:
        """Returns whether sums of micro-batches are kept for a step's last backward pass."""
        return self._local is not None and self._local.steps.is_unfinished()

    def keeps_sums(self) -> bool:
        """Does what is_unfinished() does, with one answer for all ranks. It may be collective."""
        return self._local is not None and self._local.steps.keeps_sums()

    def measure(self, norms: NormMeter | None) -> None:
        """Makes later backward passes add their gradient norms to `norms`, or stop that for None.

        Each module's last compressed collective measures them, before and after it reduces.
        """
        for module in self._modules:
            for stage in module.stages[-1:]:
                stage.norms = norms

    def scale_residuals(self, factor: float) -> None:
        """Multiplies the residuals by `factor`. Call it between steps."""
        for stage in self._settled_stages():
            stage.scale_residuals(factor)

    def set_loss_scale(self, before: float, now: float) -> None:
        """Reports the scale of the next gradients. Call it between steps."""
        for stage in self._settled_stages():
            stage.set_loss_scale(before, now)

    def statistics(self) -> dict[str, int]:
        """Waits for gradients in flight, and returns the counters of Reducer.statistics()."""
        self._settled_stages()
        return self.counters.read(self.steps, self.exchanges())

    @property
    def steps(self) -> int:
        """The highest number of gradient reductions that any module has begun, or 0 without any."""
        return max((stage.steps for stage in self.sums), default=0)

    def set_step(self, step: int) -> None:
        """Sets the step number that seeds the random draws of each module's next collective."""
        for stage in self.sums:
            stage.set_step(step)

    def reset(self) -> None:
        """Waits for gradients in flight, drops the residuals, and sets the step to 0. Collective.

        That is the step number that seeds random draws. The property `steps` keeps counting.
        """
        for stage in self._settled_stages():
            stage.restart({})
        for module in self._modules:
            module.remainder.restart({})

    def close(self) -> None:
        """Waits for gradients in flight, and restores FSDP's own collectives.

        It also frees the copies of the weights that weights="delta" keeps, and the sums of
        accumulation="local".
        """
        self._settled_stages()
        if self._local is not None:
            self._local.close()
        for ahead in self._aheads.values():
            ahead.close()
        for module in self._modules:
            module.remainder.restart({})
            module.unit.restore_collectives()
            with contextlib.suppress(ReferenceError):
                if module.unit.replicas > 1 and isinstance(module.unit.all_reduce, AllReduce):
                    module.unit.all_reduce = module.unit.all_reduce.dense

    def exchanges(self) -> list[Exchange]:
        """Returns all modules' Exchange objects, which compress and send the gradients."""
        return [exchange for stage in self.sums for exchange in stage.exchanges()]

    def save(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Returns this rank's residuals and step numbers as uint8 tensors, and an empty dict.

        The latter stands for momentum buffers, of which there are none. It waits for a step that
        it includes, and is collective if parameters have been unfrozen since compress().
        """
        is_held = any(one.kept.holds_step for one in self.exchanges())
        parts = [stage.save() for stage in (self.sums if is_held else self._settled_stages())]
        parts += [module.remainder.save() for module in self._modules]
        return {key: saved for part in parts for key, saved in part.items()}, {}

    def load(self, states: list[dict[str, Tensor]], _: dict[str, Tensor]) -> None:
        """Restores the residuals, and reshards them if they were saved on another mesh. Collective.

        Warns if the states have nothing of this model. Raises ValueError if they are for other
        parameters or another shard, or if some that resharding needs are missing.

        states: The first dict that save() returned, either of this rank alone, or of all ranks of
            any mesh in rank order.
        _: The second dict that save() returned, which is ignored.
        """
        states = resharding.with_present_names(states, [module.name for module in self._modules])
        names = {key.partition(":")[0] for state in states for key in state}
        stages = self._settled_stages()
        if stages and not any(stage.name in names for stage in stages):
            warn("tersum: the state has no residuals of this model", stacklevel=4)
        for module in self._modules:
            resharding.load(states, *module)


def make_source(model: torch.nn.Module, request: Request) -> Shards:
    """Implements compress() for fully_shard(). Collective."""
    accumulation = accumulation_spec_of(request.accumulation)
    return Shards(model, request.choice, request.weights, accumulation)


def gather_weights(model: torch.nn.Module, weights: str) -> Shards:
    """Takes over only the all-gathers of the weights. Collective."""
    return Shards(model, None, weights)
