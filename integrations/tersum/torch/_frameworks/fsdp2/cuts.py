"""Decides how the flat gradient of a fully_shard() module is cut up for compression.

Parameters form a pack if they have the same rule and are sharded along the same mesh dimensions
outside of data parallelism. Each pack has an exchange of its own, so an overflow in one leaves the
residuals of the others alone. Consecutive parameters of a pack form a run, which is compressed as
one vector per shard. Usually a module is one pack with one run.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from ...._exchange.plan import Segment
from ...._names import without_wrappers
from ... import _groups
from ..._gradients import rules as _rules
from ..._gradients.parallel import Outside, dimensions_of
from ..._gradients.rules import Choice
from .private import ShardedUnit
from .units import mesh_of, parameters_in

Run = list[int]  # indices of parameters
Pack = list[Run]


def shard_shapes(unit: ShardedUnit, shards: int) -> list[tuple[int, ...]]:
    """Returns the padded shape of each parameter's shard, on a mesh with so many shards."""
    return [
        (*shape[:cut], -(-shape[cut] // shards), *shape[cut + 1 :])
        for shape, cut in zip(unit.shapes, unit.dimensions)
    ]


class Cuts:
    """Decides which parameters of one fully_shard() module are compressed together.

    A pack is the parameters that share an exchange, and a run is those of them that form one
    vector. Parameters are given as indices into FSDP's list. It does not keep them alive.
    """

    def __init__(
        self, unit: ShardedUnit, outside: Outside, specs: list[str | None], names: list[str]
    ) -> None:
        """Records how each of the unit's parameters is split or replicated along `outside`.

        outside: The mesh dimensions other than those of data parallelism, such as tensor
            parallelism.
        specs: For each parameter the compressor spec of its rule, or None if no rule matches.
        names: For each parameter a name by which a rule can refer to it.
        """
        self.segments = list(map(Segment, names, unit.sizes, shard_shapes(unit, unit.shards)))
        layouts = [one.layout for one in parameters_in(unit)]
        self.outside, self.specs, self._sizes = outside, specs, unit.sizes
        self._holders: list[Hashable] = [()] * len(layouts)
        self._plain: set[int] = set()  # the program may have split any of these by hand
        self.replicas: dict[Any, list[int]] = {one.group: [] for one in outside.dimensions}
        for index, layout in enumerate(layouts if outside.may_have_replicas else ()):
            self._holders[index] = outside.splits(layout)
            self._plain |= {index} if layout is None else set()
            for dimension in outside.replicated_along(layout):
                self.replicas[dimension.group].append(index)

    @property
    def replicated(self) -> set[int]:
        """The indices of the parameters that have replicas in other data-parallel groups."""
        return {index for indices in self.replicas.values() for index in indices}

    def packs(self, members: Sequence[int]) -> list[Pack]:
        """Groups the parameter indices `members` into packs, each a list of runs of indices.

        A pack's parameters have the same spec, and are split over the same ranks outside data
        parallelism. A run's are also neighbours in `members`. A plain tensor that may have replicas
        in other data-parallel groups is a run of its own. All ranks that hold a parameter get the
        same packs.
        """

        def kind(index: int) -> tuple[Hashable, int]:
            """Returns a parameter's pack key, and its index if it must be a run alone, else -1."""
            return (self.specs[index], self._holders[index]), index if index in self._plain else -1

        found: dict[Hashable, Pack] = {}
        for (pack, _), run in itertools.groupby(members, kind):
            found.setdefault(pack, []).append(list(run))
        return list(found.values())

    def choice_for(self, choice: Choice, index: int) -> Choice:
        """Returns `choice` with its rules replaced by the one that matched parameter `index`.

        That rule then applies to every name. If none matched, the result has no rules.
        """
        spec = self.specs[index]
        return _rules.with_rules(choice, [] if spec is None else [_rules.Rule("*", spec)])

    def average_replicas(self, shards: dict[int, Tensor]) -> None:
        """Averages each replicated parameter's values across data-parallel groups. Collective.

        These are the replicas that tensor parallelism makes, and not those of HSDP.

        shards: This rank's flat shards by parameter index. A missing one counts as zeros. Each
            average that is not all zeros is stored in this dict.
        """
        for group, indices in self.replicas.items():
            if not indices:
                continue
            sizes = [self._sizes[index] for index in indices]
            total = torch.zeros(sum(sizes), dtype=torch.float32, device="cpu")
            parts = dict(zip(indices, total.split(sizes)))
            for index in parts.keys() & shards.keys():
                parts[index].copy_(shards[index])
            _groups.all_reduce(_groups.backend_of(group), total)
            shards.update({index: one / group.size() for index, one in parts.items() if one.any()})


def cuts_of(
    model: torch.nn.Module, units: Sequence[tuple[str, ShardedUnit]], choice: Choice | None
) -> list[Cuts]:
    """Returns for each FSDP unit a Cuts, which says which parameters are compressed together.

    Each parameter gets the first rule that matches one of its names or its unit's module.

    units: The model's FSDP parameter groups, each with the name of its module.
    choice: The compressor and the rules, or None for no rules.

    Raises ValueError as Outside.refuse_hidden_replicas() does.
    """
    rules = [] if choice is None else _rules.rules_of(choice)
    prefixes = collections.defaultdict(list)
    for prefix, module in model.named_modules(remove_duplicate=False):
        prefixes[module].append(f"{prefix}." if prefix else "")
    dimensions = dimensions_of(one.layout for _, unit in units for one in parameters_in(unit))
    outsides: dict[tuple[Any, Any], Outside] = {}
    found = []
    for name, unit in units:
        groups, mesh = (unit.shard_group, unit.replica_group), mesh_of(unit)
        if groups not in outsides:
            ranks = mesh.mesh.flatten().tolist()
            size, keeps_state = unit.shards * unit.replicas, bool(choice and choice.can_keep_state)
            outsides[groups] = Outside(ranks, size, mesh, dimensions, keeps_state)
            outsides[groups].refuse_hidden_replicas(choice)
        modules = _rules.module_aliases(model, name)
        for_all = {rule for rule in rules if rule.matches_module(modules, unit.shards)}
        specs, first_names = [], []
        for parameter in parameters_in(unit):
            names = [
                prefix + own for module, own in parameter.places for prefix in prefixes[module]
            ]
            first_names.append(without_wrappers(names[0] if names else parameter.places[0][1]))
            names = [alias for one in names for alias in _rules.aliases(model, one)]
            matching = (rule.spec for rule in rules if rule in for_all or rule.matches(names))
            specs.append(next(matching, None))
        found.append(Cuts(unit, outsides[groups], specs, first_names))
    return found
