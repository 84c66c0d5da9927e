"""Loads residuals that were saved with a different mesh, or with different packs.

The residuals of all old ranks are combined into the gradient that they would have become, and that
is cut into the new shards. Each new rank adds its shard to the parameter's next gradient, before
the last compressed collective. Error feedback keeps whatever that collective does not send.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import Tensor

from ...._names import present_names
from ...._output import Log, warn
from ... import _groups
from ..._gradients.saved_bytes import about, residuals_in, warn_of_strays
from .cuts import shard_shapes
from .private import ShardedUnit
from .saved import CARRIED, PACKED, Keys, Parts, Place, floats, pieces, run_names
from .stage import Stage, compressible_in

_REMEDY = "pass the states of all ranks, as state_dict(model, all_ranks=True) returns them"


def _exchanges_in(state: Parts, keys: Keys, unit: ShardedUnit) -> dict[int | None, Tensor]:
    """Returns the saved exchanges of one module's collective that one rank's `state` has.

    A parameter's own exchange is under its index, and the first shared one under None. Further
    shared ones are left out.

    keys: Selects the module, and its reduce-scatter or all-reduce.
    """
    indices = [None, *range(len(unit.sizes))]
    return {i: state[keys.exchange(i)] for i in indices if keys.exchange(i) in state}


def _place_in(state: Parts, name: str, unit: ShardedUnit) -> Place | None:
    """Returns the mesh position at which a module's state was saved, or None if it has none.

    The state of a reduce-scatter does not record the number of replicas, which is then 0.
    """
    if (key := Keys(name, is_scatter=False).place) in state:
        return Place.from_bytes(state[key])
    for saved in _exchanges_in(state, Keys(name, is_scatter=True), unit).values():
        return Place(*about(saved)[:2], replicas=0)
    return None


def _has_same_mesh(state: Parts, name: str, unit: ShardedUnit, stages: list[Stage]) -> bool:
    """Returns whether one rank's `state` of module `name` was saved on a mesh of this shape.

    It is True if the state has nothing of the module. It is False if the state has a collective
    that is not among `stages`, those compressed now. The number of replicas is compared only if the
    state records it. Raises ValueError if it is known to belong to another shard of such a mesh.
    """
    place, kinds = _place_in(state, name, unit), [stage.is_scatter for stage in stages]
    if place is None:
        return True
    has_scatter = bool(_exchanges_in(state, Keys(name, is_scatter=True), unit))
    if (has_scatter and True not in kinds) or (place.replicas and False not in kinds):
        return False
    if place.shards != unit.shards or place.replicas not in (0, unit.replicas):
        return False
    if place.replicas and place.shard != unit.shard:
        raise ValueError(
            f"the state belongs to shard {place.shard}, but this rank has shard {unit.shard}: each "
            "rank loads its own state. If one rank saves for all, use state_dict(model, "
            "all_ranks=True)"
        )
    return True


def _has_other_shapes(state: Parts, name: str, unit: ShardedUnit) -> bool:
    """Returns whether the module's parameters had other sizes when one rank saved `state`."""
    place = _place_in(state, name, unit)
    sizes = list(map(math.prod, shard_shapes(unit, place.shards if place else unit.shards)))
    for keys in Keys(name, is_scatter=True), Keys(name, is_scatter=False):
        if keys.layout in state and keys.pending() in state:
            pairs = zip(sizes, keys.read_layout(state, unit))
            if len(state[keys.pending()]) != 4 * sum(size for size, bits in pairs if bits & PACKED):
                return True
    return False


class _SavedResiduals:
    """Adds up all ranks' saved residuals of one module into the gradient that they stand for."""

    def __init__(self, name: str, unit: ShardedUnit, shards: int, replicas: int) -> None:
        """Allocates the sum `values` as zeros on the CPU, with a row per shard of the old mesh.

        name: The module's name in the saved states.
        shards, replicas: The shape of the mesh on which they were saved.
        """
        self._name, self._unit, self._shards, self._replicas = name, unit, shards, replicas
        self._shapes = shard_shapes(unit, shards)
        self._sizes = [math.prod(shape) for shape in self._shapes]
        self.values = torch.zeros(shards, sum(self._sizes), dtype=torch.float32, device="cpu")
        self._columns = pieces(self.values, range(len(self._sizes)), self._sizes)

    def add(self, state: Parts, shard: int, is_scatter: bool) -> None:
        """Adds one old rank's residuals to `values`, divided as FSDP would have divided them.

        shard: That rank's shard index in the old mesh.
        is_scatter: True takes the residuals of its reduce-scatter, False those of its all-reduce.
        """
        dtype = self._unit.reduced_dtype()
        for row, index, values, is_result in self._read(state, shard, is_scatter):
            scatter, reduce, after = self._unit.divisors(dtype, self._shards, self._replicas)
            if is_scatter:
                divisor = reduce if is_result else scatter * reduce
            else:  # all replicas had the same results
                divisor = self._replicas if is_result else reduce
            self._columns[index][row].add_(values, alpha=1 / (divisor * after))

    def _read(
        self, state: Parts, shard: int, is_scatter: bool
    ) -> Iterator[tuple[int, int, Tensor, bool]]:
        """Yields all values that one old rank's collective had not yet passed on to a gradient.

        Each item is (old shard index, parameter index, values, is_result). is_result is True for
        values that were already reduced across ranks, and False for the rank's own summands. Raises
        ValueError if the parameters have changed in number or size.

        shard: That rank's shard index in the old mesh.
        is_scatter: True reads the state of its reduce-scatter, False that of its all-reduce.
        """
        keys, unit = Keys(self._name, is_scatter), self._unit
        if keys.layout in state:
            layout = keys.read_layout(state, unit)
        else:  # saved by an earlier release
            trained = compressible_in(unit)
            layout = [PACKED * (index in trained) for index in range(len(unit.sizes))]
        packed = [index for index, bits in enumerate(layout) if bits & PACKED]
        for alone, members in [(None, packed), *((i, [i]) for i in range(len(layout)))]:
            length = sum(self._sizes[index] for index in members)
            if keys.pending(alone) in state:
                pending = floats(state[keys.pending(alone)])
                if len(pending) != length:
                    raise ValueError(
                        f"the parameters of module '{self._name}' had different shapes when the "
                        "state was saved: load it into the same model"
                    )
                for index, values in pieces(pending, members, self._sizes).items():
                    yield shard, index, values, not layout[index] & CARRIED
        packs = run_names(self._name, keys.read_packs(state, packed))
        exchanges = {keys.pack(number): runs for number, runs in enumerate(packs)}
        for index in range(len(layout)):
            (exchanges[keys.exchange(index)],) = run_names(self._name, [[[index]]])
        for key, runs in exchanges.items():
            if key in state:
                yield from self._residuals(state[key], runs, has_layout=keys.layout in state)

    def _residuals(
        self, saved: Tensor, runs: dict[str, list[int]], has_layout: bool
    ) -> Iterator[tuple[int, int, Tensor, bool]]:
        """Yields (old shard index, parameter index, residual, False) from one saved exchange.

        runs: The parameter indices in each of its vectors, by name. Saved vectors with another name
            or length are skipped.
        has_layout: False for a state of an earlier release, for which `runs` is a guess. It then
            warns if the exchange seems to have residuals and none of them matches.
        """
        lengths = {name: sum(self._sizes[index] for index in run) for name, run in runs.items()}
        has_found = False
        for key, residual in residuals_in(saved).items():
            name, _, shard = key[:-1].rpartition("[")
            name = present_names([name], runs)[name]
            if len(residual) == lengths.get(name):
                has_found = True
                for index, values in pieces(residual, runs[name], self._sizes).items():
                    yield int(shard), index, values, False
        if not (has_found or has_layout) and len(saved) > sum(lengths.values()):
            warn(
                f"tersum: the state does not say which parameters of module '{self._name}' "
                "had gradients, so their residuals are lost on another mesh.",
                stacklevel=1,
            )

    def own_shards(self) -> dict[int, Tensor]:
        """Cuts the sum for the new mesh, and returns this rank's shards by parameter index.

        They are flat and padded. Parameters whose whole sum is zero are left out, so all ranks get
        the same keys.
        """
        unit, found = self._unit, {}
        for index, column in self._columns.items():
            if not column.any():
                continue
            cut = unit.dimensions[index]
            length = unit.shapes[index][cut]
            whole = torch.cat([row.view(self._shapes[index]) for row in column], dim=cut)
            each = -(-length // unit.shards)
            begin, end = min(length, each * unit.shard), min(length, each * (unit.shard + 1))
            own = whole.new_zeros(*whole.shape[:cut], each, *whole.shape[cut + 1 :])
            own.narrow(cut, 0, end - begin).copy_(whole.narrow(cut, begin, end - begin))
            found[index] = own.flatten()
        return found


def _add_up(unit: ShardedUnit, tensor: Tensor) -> None:
    """Sums `tensor` in place across all ranks of the unit's mesh. Collective."""
    for group in unit.shard_group, unit.replica_group:
        if group is not None and group.size() > 1:
            _groups.all_reduce(_groups.backend_of(group), tensor)


def _gradients_of_residuals(states: list[Parts], name: str, unit: ShardedUnit) -> dict[int, Tensor]:
    """Returns this rank's shards of the gradients that a module's saved residuals add up to.

    They are flat CPU tensors by parameter index, and parameters without residuals are left out.
    Raises ValueError if the states do not cover the whole old mesh, or if there are several and the
    module's mesh has only some ranks of the job.

    states: Those of all old ranks. Or each rank passes one, and the call is collective.
    """
    places = [place for state in states if (place := _place_in(state, name, unit)) is not None]
    if not places:
        return {}
    _, shards, replicas = places[0]
    is_whole = len(states) > 1 or (shards, replicas) == (1, 1)
    ranks = len(states) if is_whole else unit.shards * unit.replicas
    if len(states) > 1 and unit.shards * unit.replicas != dist.get_world_size():
        raise ValueError(
            f"the mesh of module '{name}' has only some ranks of the job, so its residuals cannot "
            "be resharded: resume with the same mesh, or without this state"
        )
    counts = torch.tensor([place.shard for place in places], device="cpu").bincount(
        minlength=shards
    )
    if not is_whole:
        _add_up(unit, counts)
    if counts.tolist() != [replicas or ranks / shards] * shards or len(places) != len(states):
        raise ValueError(
            f"the states of {ranks} ranks do not cover a whole mesh with {shards} shards per "
            f"replica: {_REMEDY}"
        )
    pending = _SavedResiduals(name, unit, shards, ranks // shards)
    for state, place in zip(states, places):
        for is_scatter in True, False:
            pending.add(state, place.shard, is_scatter)
    if not is_whole:
        _add_up(unit, pending.values)
    return pending.own_shards()


class Remainder:
    """Adds loaded residuals to the next gradients of a module that has no compressed collective.

    That happens on a single rank, for example. It installs itself as FSDP's all-reduce hook.
    """

    def __init__(self, name: str, unit: ShardedUnit) -> None:
        """Starts without residuals, and installs no hook yet. `name` is the module's name."""
        self._keys, self._unit = Keys(name, is_scatter=False), unit
        self._carried: dict[int, Tensor] = {}  # scaled as inputs of an all-reduce
        self._hook = None

    def restart(self, carried: dict[int, Tensor]) -> None:
        """Replaces the stored residuals, and installs the hook if there are any now.

        carried: Flat shards by parameter index. Each is added to that parameter's next gradient.
        """
        self._carried = carried
        if carried and self._unit.all_reduce_hook is not self:
            self._hook, self._unit.all_reduce_hook = self._unit.all_reduce_hook, self

    def __call__(self, reduced: Tensor) -> None:
        """Adds the stored residuals of the parameters in `reduced` to it, and forgets them.

        If `reduced` has an inf or NaN, they are not added, and stay stored for the next step. The
        hook that this one has replaced is called in any case.

        reduced: The module's flat gradient shard, as FSDP passes it to its all-reduce hook.
        """
        unit, present = self._unit, self._unit.being_reduced()
        if present and not self._carried.keys().isdisjoint(present) and reduced.isfinite().all():
            weight = unit.replicas / unit.divisors(reduced.dtype, unit.shards, unit.replicas).reduce
            for index, piece in pieces(reduced, present, unit.sizes).items():
                if index in self._carried:
                    piece.add_(self._carried.pop(index).to(piece.device), alpha=weight)
        if self._hook is not None:
            self._hook(reduced)

    def save(self) -> Parts:
        """Returns the residuals that were not added to a gradient yet, as uint8 tensors by key.

        They are saved like the state of an all-reduce. Without any, the dict is empty.
        """
        if not self._carried:
            return {}
        layout = torch.zeros(len(self._unit.sizes), dtype=torch.uint8, device="cpu")
        layout[list(self._carried)] = CARRIED
        state = {
            self._keys.pending(i): one.clone().view(torch.uint8) for i, one in self._carried.items()
        }
        return {
            **state,
            self._keys.layout: layout,
            self._keys.place: Place.of(self._unit).to_bytes(),
        }


def with_present_names(states: list[Parts], modules: list[str]) -> list[Parts]:
    """Returns `states` with the names of `modules` for those that differ from them in wrappers.

    It warns of this rank's residuals for which there is no module.
    """
    names = present_names({key.partition(":")[0] for state in states for key in state}, modules)
    own = states[dist.get_rank() % len(states)]
    strays = [name for name in names if names[name] not in modules and len(own.get(name, ()))]
    if not set(modules).isdisjoint(names.values()):  # else the caller says that nothing fits
        warn_of_strays([name for name in strays if about(own[name]).has_state])

    def present_key(key: str) -> str:
        """Returns the key with the present name of its module."""
        module, colon, rest = key.partition(":")
        return names[module] + colon + rest

    return [{present_key(key): value for key, value in state.items()} for state in states]


def load(
    states: list[Parts], name: str, unit: ShardedUnit, stages: list[Stage], remainder: Remainder
) -> None:
    """Restores the residuals of the module `name` from saved states. Collective.

    If the mesh and the grouping of parameters are unchanged, this rank's state is loaded as it is.
    Otherwise the residuals of all ranks are summed, cut into the new shards, and added to the next
    gradients. Raises ValueError if the states are incomplete, or for other parameters or shards.

    states: This rank's state alone, or those of all ranks of any mesh in rank order.
    stages: The module's compressed collectives, in the order in which they run.
    remainder: Takes the residuals if `stages` is empty.
    """
    own = states[dist.get_rank() % len(states)]
    step = 0
    if _has_other_shapes(own, name, unit):
        if dist.get_rank() == 0:
            reason = "its parameters have other shapes now"
            Log().warning(
                "tersum: the saved residuals of %s are dropped, because %s",
                name or "the root module",
                reason,
            )
        states = [{}]
    elif len(states) in (1, dist.get_world_size()) and _has_same_mesh(own, name, unit, stages):
        if all(stage.fits(own) for stage in stages):
            remainder.restart({})
            for stage in stages:
                stage.load(own)
            return
        saved = [one for stage in stages for one in _exchanges_in(own, stage.keys, unit).values()]
        states, step = [own], max(about(one).step for one in saved)
    carried = _gradients_of_residuals(states, name, unit)
    for stage in stages[-1:]:  # with other packs, replicas may have had different residuals
        stage.cuts.average_replicas(carried)
    dtype = unit.reduced_dtype()
    for values in carried.values():
        scatter, reduce, after = unit.divisors(dtype, unit.shards, unit.replicas)
        enters_scatter = bool(stages) and stages[-1].is_scatter
        values.mul_(after * reduce / unit.replicas * (scatter if enters_scatter else 1))
    for stage in stages[:-1]:
        stage.restart({}, step)
    if stages:
        stages[-1].restart(carried, step)
    else:
        remainder.restart(carried)
