"""Keeps replicas identical across data-parallel groups, as tensor parallelism needs.

Nothing ever compares or averages such replicas. They stay identical because their local gradients
are, so each of their data-parallel groups must compute the same result. An exchange does so if it
gets the same vectors under the same names and step numbers, and if its ranks are spread over hosts
in the same way.
"""

from __future__ import annotations

import math
import re
import weakref
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist

from ... import _beside, _settings
from ..._torch_private import root_of, unflattened_dimensions
from .. import _groups
from .._counters import Hosts
from .rules import Choice

Layout = Any  # has a DTensor's mesh and placements; None stands for a plain tensor

# Along mesh dimensions with such names, ranks have different layers or different data.
_WITHOUT_EQUAL_GRADIENTS = re.compile(r"pp$|pipe|stage|.*replica|d?dp|data")

_renumbered: weakref.WeakKeyDictionary[Any, _groups.Backend] = weakref.WeakKeyDictionary()


class Dimension(NamedTuple):
    """The ranks along one mesh dimension that include this rank, and their process group."""

    ranks: frozenset[int]
    group: dist.ProcessGroup


def _ranks_along(mesh: Any, dimension: int) -> frozenset[int]:
    """Returns the global ranks along one dimension of the mesh that passes through this rank."""
    place = [*mesh.get_coordinate()]
    place[dimension] = slice(None)
    return frozenset(mesh.mesh[tuple(place)].tolist())


def dimensions_of(layouts: Iterable[Layout]) -> list[Dimension]:
    """Returns the distinct device mesh dimensions with several ranks that these layouts span.

    layouts: For each parameter an object with a DTensor's mesh, or None for a plain tensor. The
        result is in order of first appearance, and so in the same order on all ranks.
    """
    meshes = {id(one.mesh): one.mesh for one in layouts if one is not None}
    found: dict[frozenset[int], dist.ProcessGroup] = {}
    for mesh in meshes.values():
        for dimension in range(mesh.ndim):
            if mesh.size(dimension) > 1:
                found.setdefault(_ranks_along(mesh, dimension), mesh.get_group(dimension))
    return [Dimension(*pair) for pair in found.items()]


class Outside:
    """Describes the mesh dimensions outside a data-parallel group, such as tensor parallelism."""

    def __init__(
        self,
        ranks: Iterable[int],
        size: int,
        mesh: Any,
        dimensions: Sequence[Dimension],
        by_root_alone: bool,
    ) -> None:
        """Finds the mesh dimensions that share only this rank with a data-parallel group.

        ranks: The group's global ranks. They may be left out if there is no mesh and no dimension.
        size: The number of ranks in the group.
        mesh: The group's DeviceMesh, or None.
        dimensions: What dimensions_of() returns for the model's parameters.
        by_root_alone: If True, only the root mesh's names decide what is compressed together, and
            not those of meshes that were unflattened from it. Stored residuals have that layout,
            and torch.distributed.checkpoint loads only into the same one.
        """
        self._inside = frozenset(ranks) - {dist.get_rank()}
        self.dimensions = [one for one in dimensions if self._inside.isdisjoint(one.ranks)]
        groups = dist.get_world_size() / size
        root = root_of(mesh) if mesh is not None and groups > 1 else None
        names = enumerate((root and root.mesh_dim_names) or ())
        of_root = [(name, _ranks_along(root, index)) for index, name in names]
        fewest = groups / self._unequal_groups([*of_root, *unflattened_dimensions(root)])
        # This counts the data-parallel groups that may have equal gradients for an unsplit
        # parameter.
        self._groups = groups / self._unequal_groups(of_root) if by_root_alone else fewest
        # True if the mesh has another dimension, and no DTensor shows what it is used for.
        self.is_opaque = fewest > 1 and not self.dimensions and root not in (None, mesh)
        self._is_checked = False

    def _unequal_groups(self, named: Iterable[tuple[str, frozenset[int]]]) -> int:
        """Returns how many data-parallel groups lie along dimensions for pipeline stages or data.

        named: The name and the global ranks of each dimension. Dimensions of different meshes may
            overlap, and then only the first of them counts.
        """
        count, taken = 1, self._inside
        for name, line in named:
            is_other = taken.isdisjoint(line) and all(line != d.ranks for d in self.dimensions)
            if is_other and _WITHOUT_EQUAL_GRADIENTS.match(name.lower()):
                count *= len(line)
                taken |= line - {dist.get_rank()}
        return count

    @property
    def may_have_replicas(self) -> bool:
        """Whether other data-parallel groups may hold the same parameters, with equal gradients.

        It is False if this group spans the whole job or a whole pipeline stage.
        """
        return self._groups > 1

    def splits(self, layout: Layout) -> tuple[frozenset[int], ...]:
        """Returns the global ranks along each outside dimension that shards a parameter.

        layout: The parameter's DTensor mesh and placements, or None for a plain tensor.
        """
        placements = enumerate(layout.placements if layout is not None else ())
        lines = [
            _ranks_along(layout.mesh, dimension)
            for dimension, one in placements
            if not (one.is_replicate() or one.is_partial())
        ]
        return tuple(one for one in lines if len(one) > 1 and self._inside.isdisjoint(one))

    def replicated_along(self, layout: Layout) -> list[Dimension]:
        """Returns the outside dimensions along which a parameter is replicated.

        layout: The parameter's DTensor mesh and placements, or None for a plain tensor.
        """
        splits = self.splits(layout) if self.dimensions else ()
        if math.prod(map(len, splits)) >= self._groups:
            return []
        return [one for one in self.dimensions if not any(one.ranks <= line for line in splits)]

    def agree_on(self, value: Any) -> bool:
        """Returns whether all ranks along the outside dimensions pass an equal value. Collective.

        The value must be serializable as JSON.
        """
        values = _groups.gather(self.backends(), value)
        return all(one == values[0] for one in values)

    def backends(self) -> list[_groups.Backend]:
        """Returns Tersum's backend for each outside dimension's group. It may be collective."""
        return [_groups.backend_of(one.group) for one in self.dimensions]

    def refuse_hidden_replicas(self, choice: Choice | None) -> None:
        """Raises ValueError if the state of `choice` could let replicas drift apart unseen.

        Residuals follow overflows and clipping, which differ between the data-parallel groups. No
        group can ask the others, since these may as well be pipeline stages.
        """
        if self.is_opaque and choice is not None and choice.can_keep_state:
            raise ValueError(
                "no DTensor shows what the mesh's other dimensions are used for, so with error "
                "feedback the replicas of a parameter could drift apart: use a compressor without "
                'state, such as "preset:lean", or name a dimension of pipeline stages "pp", and '
                'one of data "dp"'
            )

    def require_same_arithmetic(
        self, groups: Sequence[dist.ProcessGroup], hosts: Hosts, choice: Choice
    ) -> None:
        """Raises ValueError if data-parallel groups could get different averages from equal input.

        That is so if they are spread over hosts in different ways, or with TERSUM_PLAN=auto. The
        check is collective, and runs only once. It is skipped if `choice` compresses nothing and no
        group has more than two ranks.

        groups: This rank's process groups that average the gradients.
        """
        if self._is_checked or (choice.is_dense and all(one.size() <= 2 for one in groups)):
            return
        self._is_checked = True
        if not self.agree_on([hosts.arrangement(group) for group in groups]):
            raise ValueError(
                "with tensor parallelism, all data-parallel groups must be spread over hosts in "
                "the same way, or replicas of a parameter would drift apart: keep each "
                "tensor-parallel group inside a host, and give all hosts the same number of ranks"
            )
        if _settings.variable("TERSUM_PLAN") == "auto":
            raise ValueError(
                "with tensor parallelism, TERSUM_PLAN=auto would give each data-parallel group its "
                "own plan, and replicas of a parameter would drift apart: unset it"
            )

    def backend_of(self, group: dist.ProcessGroup) -> _groups.Backend:
        """Returns the backend through which `group` averages its gradients. Collective.

        That is the group's usual backend, unless other groups may have replicas and its ranks have
        other numbers in their Tersum job, as after split_group(). Random draws depend on these
        numbers, so such a group gets a job of its own, which is cached.
        """
        backend = _groups.backend_of(group)
        ranks = range(backend.size() if self.may_have_replicas else 0)
        if all(backend.communicator.world_rank(rank) == rank for rank in ranks):
            return backend
        if group not in _renumbered:
            _renumbered[group] = _groups.join(group, "replicas")
        _beside.share_device(_renumbered[group].communicator)
        return _renumbered[group]
