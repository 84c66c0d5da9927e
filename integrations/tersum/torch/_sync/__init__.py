"""Implements sync(): local SGD, DiLoCo, gossip and other alternatives to a per-step all-reduce."""

from __future__ import annotations

import gc
import itertools
import weakref
from collections.abc import Mapping
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.nn import Module
from torch.optim import Optimizer

from .. import _agreement, _measure, _replicas
from .._errors import as_in_pytorch
from .._frameworks.ddp.local_gradients import LocalGradients
from .._frameworks.fsdp2 import sync as _shards
from .._groups import Members, all_gather_bytes, backend_of
from .._registry import job_of
from .._wrappers import parameters_of, unwrap_optimizer
from . import attached as _attached
from . import own as _own
from . import rules as _rules
from . import state as _state
from .elastic import ElasticSync
from .hooks import ProcessHooks, StepHooks, hooks_of, listeners
from .part import Part
from .rounds import Rounds
from .watch import LoadWatcher

_numbers = itertools.count()
_given: weakref.WeakSet[Optimizer] = weakref.WeakSet()  # to any call of sync()


class Sync:
    """Synchronizes a model's replicas in parts: sets of parameters that one optimizer steps.

    sync() returns it, and has an example. A part's sync rounds follow its optimizer's steps.
    Parameters that are unfrozen or added later become a further part.
    """

    def __init__(self, model: Module, method: str, group: dist.ProcessGroup | None) -> None:
        """Turns DDP's all-reduce off. Collective. Synchronization begins only with start().

        Raises ValueError if a rule in `method` matches no parameter, if the ranks' models differ in
        structure, or if the model's wrapper is not supported.
        """
        self.number = next(_numbers)
        self.model, self.method, self.group = model, method, group or dist.group.WORLD
        self._backend = backend_of(group)
        self._members = Members(self._backend, "close() this sync(), and call sync() again")
        if _replicas.has_flat_shards(model):
            raise ValueError(
                "sync() does not support parameters that FullyShardedDataParallel has sharded "
                "across ranks: use fully_shard()"
            )
        communicator = self._backend.split()
        named = self._named()
        _rules.check(method, named)
        _shards.require_same_shards(communicator, named)
        _replicas.require_alike(communicator, named)
        # The ranks of one sharded replica have the same group rank, but different states.
        self._is_sharded = any(map(_replicas.is_spread, named.values()))
        self._key = f"rank{dist.get_rank() if self._is_sharded else communicator.rank}"
        self._all_reduces = _shards.AllReduces(model, cast(Any, self.group))
        self._rounds = Rounds(communicator, method, self._backend.begin_flight_entry)
        self.local_gradients = LocalGradients(model, self.group, "sync()")
        self._process_hooks, self._loads = ProcessHooks(self), LoadWatcher(self)
        self._stop_measuring: _measure.Stop = lambda: None
        self._earlier_steps = 0  # steps made before the initial weights were loaded again
        self._steps: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self._equal: set[torch.Tensor] = set(named.values())  # these began equal on all ranks
        self._first = [name for name, p in named.items() if p.requires_grad]
        self._ceded: set[torch.Tensor] = set()  # another Sync synchronizes these
        self._taken: set[torch.Tensor] = set()  # parameters of its optimizers, past or present
        self._ignored: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._touched: list[Part] = []  # the parts that the current step updates
        self._may_have_ended = False  # average() was the last call
        self._setup_bytes = communicator.sent_bytes  # sent by the checks above

    # ---- optimizers and their parts ----

    def start(self, optimizers: list[Optimizer]) -> None:
        """Creates parts for the optimizers, hooks their steps, and turns HSDP's all-reduce off.

        It is collective. The first call broadcasts the first rank's parameters and buffers. Each
        call takes these optimizers' parameters over from other Sync objects that have hooked none
        of the optimizers.
        """
        own = {parameter for optimizer in optimizers for parameter in parameters_of(optimizer)}
        for other in list(listeners):
            if other is not self and not any(one in other._steps for one in optimizers):
                self._ceded |= other._held() - own
                other._cede(own)
        before = self._rounds.communicator.sent_bytes
        for optimizer in optimizers:
            self._make_parts(optimizer)
            self._check_optimizer(optimizer)
        if not self._steps:
            parts = {p for part in self._rounds.parts for p in part.named.values()}
            rest = {n: p for n, p in self._named().items() if p not in parts}
            _replicas.make_equal(self._rounds.communicator, {**rest, **self._buffers()})
        self._setup_bytes += self._rounds.communicator.sent_bytes - before
        for part in self._rounds.parts:
            if part.owner() in optimizers and not part.steps:
                part.write()
                part.is_fresh = True
        for optimizer in optimizers:
            _given.add(optimizer)
            self._hook(optimizer)
        self._all_reduces.turn_off()
        _shards.reshard(self.model)
        self._loads.watch(self.model)
        self._mark(self._rounds.parts)
        if self not in listeners:
            self._stop_measuring = _measure.follow_sync(self)
        listeners.add(self)

    def can_take(self, optimizers: list[Optimizer]) -> bool:
        """Returns whether this Sync can also serve these optimizers.

        It cannot if any of their parameters has been in an optimizer that it has hooked, or belongs
        to another Sync.
        """
        taken = self._taken | self._held() | self._ceded
        return all(taken.isdisjoint(parameters_of(optimizer)) for optimizer in optimizers)

    def _held(self) -> set[torch.Tensor]:
        """Returns all parameters of the optimizers that this Sync has hooked."""
        return {parameter for optimizer in self._steps for parameter in parameters_of(optimizer)}

    def _cede(self, parameters: set[torch.Tensor]) -> None:
        """Records that another Sync now synchronizes these parameters.

        If that leaves no trainable one, this Sync stops watching for loads and new optimizers.
        """
        self._ceded |= parameters
        trained = [p for p in self._named().values() if p.requires_grad]
        if self._ceded.issuperset(trained):  # Only its own optimizers keep it alive now.
            self._loads.end()
            listeners.discard(self)

    def _hook(self, optimizer: Optimizer) -> None:
        """Hooks the optimizer's step(), and starts its step count at its parts' highest one."""
        self._steps[optimizer] = max((part.steps for part in self._parts_of(optimizer)), default=0)
        self._taken.update(parameters_of(optimizer))
        StepHooks(self, optimizer)

    def _parts_of(self, optimizer: Optimizer) -> list[Part]:
        """Returns the parts whose sync rounds follow this optimizer's steps."""
        return [part for part in self._rounds.parts if part.owner() is optimizer]

    def _named(self) -> dict[str, torch.Tensor]:
        """Returns the model's parameters by name; under FSDP, the sharded ones."""
        return _shards.named_parameters(self.model, _shards.units_of(self.model))

    def _buffers(self) -> dict[str, torch.Tensor]:
        """Returns the model's buffers by name."""
        return dict(self.model.named_buffers())

    def notice(self, optimizer: Optimizer) -> None:
        """Hooks an optimizer that is about to step this model, unless it was passed to any sync().

        It skips one that is stepped inside a hooked optimizer. One that shares parameters with a
        part is ignored for good if a DDP now averages the gradients. Right after average(), that
        includes a DDP that the program has turned back on, which makes the call collective.
        """
        if optimizer in self._steps or optimizer in _given or optimizer in self._ignored:
            return
        if any(hooks.is_stepping() for known in self._steps for hooks in hooks_of(known)):
            return  # it is stepped from within a known optimizer
        own = set(parameters_of(optimizer)) - self._ceded
        if own.isdisjoint(self._named().values()) or not dist.is_initialized():
            return
        parts = [part for part in self._rounds.parts if not part.is_provisional]
        takes_over = any(not own.isdisjoint(part.named.values()) for part in parts)
        local = self.local_gradients
        if takes_over and (local.has_successor() or (self._may_have_ended and local.hand_back())):
            self._ignored.add(optimizer)
        else:
            self._hook(optimizer)
            self._steps[optimizer] = max(0, max(self._steps.values()) - 1)

    def _make_parts(self, optimizer: Optimizer) -> None:
        """Updates the parts so that they cover all that the optimizer trains. Collective.

        It drops parts that have left the model, takes over those of a replaced optimizer, and adds
        one for new or unfrozen parameters. If the optimizer is hooked and has the most steps, it
        also gets a provisional part for the trainable parameters that no known optimizer has.
        """
        named, own = self._named(), set(parameters_of(optimizer))
        present = set(named.values())
        for part in list(self._rounds.parts):
            parameters, owner = set(part.named.values()), part.owner()
            if parameters.isdisjoint(present) or (part.is_provisional and parameters & own):
                self._rounds.remove(part)
            elif owner is not optimizer and not parameters.isdisjoint(own):
                theirs = set(parameters_of(owner)) if owner else set()
                if theirs.isdisjoint(parameters) or not theirs.isdisjoint(own):
                    part.owner = weakref.ref(optimizer)
        covered = {p for part in self._rounds.parts for p in part.named.values()}
        uncovered = {n: p for n, p in named.items() if p.requires_grad and p not in covered}
        for part in self._parts_of(optimizer) if uncovered else ():
            part.unpark(set(uncovered.values()))
            unparked = set(part.named.values())
            uncovered = {n: p for n, p in uncovered.items() if p not in unparked}
        self._add({n: p for n, p in uncovered.items() if p in own}, optimizer)
        if optimizer in self._steps and self._steps[optimizer] == max(self._steps.values()):
            # Another optimizer may yet step these. If none does, the program updates them by hand.
            held = self._held() | self._ceded if uncovered else set()
            if part_of_rest := self._add(
                {n: p for n, p in uncovered.items() if p not in held}, optimizer
            ):
                part_of_rest.is_provisional = True

    def _add(self, named: dict[str, torch.Tensor], optimizer: Optimizer) -> Part | None:
        """Adds and returns a part whose rounds follow `optimizer`, or None if `named` is empty.

        It is collective, and broadcasts those parameters that this Sync has not seen before.
        """
        if not named:
            return None
        steps = max((part.steps for part in self._parts_of(optimizer)), default=None)
        part = self._rounds.add(named, self._steps.get(optimizer, 0) if steps is None else steps)
        part.owner = weakref.ref(optimizer)
        new = {name: p for name, p in named.items() if p not in self._equal}
        _replicas.make_equal(self._rounds.communicator, new)
        self._equal.update(new.values())
        part.start = part.digests() if part.steps else None  # else at its first step
        self._loads.watch(self.model)
        return part

    def _check_optimizer(self, optimizer: Optimizer) -> None:
        """Raises ValueError if a ZeroRedundancyOptimizer spans replicas, except with "bsp"."""
        is_partitioned = any(
            c.__name__ == "ZeroRedundancyOptimizer" for c in type(optimizer).__mro__
        )
        if is_partitioned and not self.method.strip().startswith("bsp"):
            ranks = set(dist.get_process_group_ranks(cast(Any, optimizer).process_group))
            if len(ranks.intersection(dist.get_process_group_ranks(self.group))) > 1:
                raise ValueError(
                    "ZeroRedundancyOptimizer needs the same gradients on all its ranks, but "
                    f'"{self.method}" does not average them: use "bsp", or a plain optimizer'
                )

    def _mark(self, parts: list[Part]) -> None:
        """Samples these parts' weights, to recognize a later load that only puts them back."""
        self._loads.mark(p for part in parts for p in part.named.values())

    def _take_loads(self, optimizer: Optimizer) -> None:
        """Makes weights that were loaded since the last step the starting point of the next round.

        If they are the initial weights, and `optimizer` is new or was loaded too, as after a
        learning rate range test, all parts and optimizers count from step 0 again.
        """
        loaded = self._loads.changed()
        self._loads.clear()
        for part in self._rounds.parts:
            part.note_loaded(loaded)
        (hooks,) = (one for one in hooks_of(optimizer) if one.listener is self)
        is_new, hooks.has_new_state = hooks.has_new_state, False
        steps = self._count_steps() if loaded and is_new else 0
        if steps and self._rounds.rewind_if_at_start():  # as after a range test
            self._earlier_steps += steps
            self._steps.update(dict.fromkeys(self._steps, 0))

    def _count_steps(self) -> int:
        """Returns the highest step count of any part, or if that is 0, of any optimizer."""
        return self._rounds.statistics()["steps"] or max(self._steps.values(), default=0)

    # ---- a step ----

    @as_in_pytorch
    def before_step(self, optimizer: Optimizer) -> bool:
        """Adapts the parts to loaded, added or unfrozen parameters before the optimizer steps.

        Returns whether this step averages gradients, so that combine() must follow. It may
        communicate, and raises if the group or the model has changed in an unsupported way.
        """
        self._members.require_same()
        self._may_have_ended = False
        self._all_reduces.check()
        self._check_optimizer(optimizer)
        self._take_loads(optimizer)
        for part in self._parts_of(optimizer):
            if part.is_provisional:  # no other optimizer has stepped it since
                part.is_provisional = False
                self._rounds.end_step(part)
        self._make_parts(optimizer)
        own = set(parameters_of(optimizer))
        self._touched = [
            part
            for part in self._rounds.parts
            if part.owner() is optimizer or not own.isdisjoint(part.named.values())
        ]
        for part in self._touched:
            part.check()
            self._rounds.begin(part)
        return any(part.needs_gradients() for part in self._touched)

    @as_in_pytorch
    def combine(self, optimizer: Optimizer, has_overflow: bool) -> bool:
        """Averages the gradients of this step's parts, if the method says so. Collective.

        `has_overflow` tells whether a GradScaler found an infinity or a NaN on this rank. Returns
        whether any rank has one, in which case nothing is averaged and the step must be skipped.
        """
        for part in self._touched:
            has_overflow = self._rounds.average_gradients(part, has_overflow)
        return has_overflow

    @as_in_pytorch
    def after_step(self, optimizer: Optimizer) -> None:
        """Counts a step that was made or skipped, and runs the sync rounds that are due."""
        self._steps[optimizer] += 1
        for part in self._parts_of(optimizer):
            if not part.is_provisional:
                self._rounds.end_step(part)
        self._mark(self._touched)
        self.local_gradients.after_step()

    # ---- what users call ----

    @as_in_pytorch
    def average(self) -> None:
        """Replaces the trained parameters and the buffers on all ranks by their average.

        Call it on all ranks before you evaluate or save the model. Training can go on afterwards,
        also with a new optimizer. Integer buffers get the first rank's values. Raises RuntimeError
        if the process group has been reconfigured or shrunk.

        Example:

            sync.average()
            if dist.get_rank() == 0:
                torch.save(model.state_dict(), "model.pt")
        """
        self._members.require_same()
        self._loads.changed()  # This forgets restored weights, before averaging changes them.
        for part in self._rounds.parts:
            part.note_loaded(set())
        covered = {p for part in self._rounds.parts for p in part.named.values()}
        named = self._named().items()
        rest = {name: p for name, p in named if p.requires_grad and p not in covered}
        self._rounds.average({**rest, **self._buffers()})
        _shards.reshard(self.model)
        self._mark(self._rounds.parts)
        self._may_have_ended = True

    def close(self) -> None:
        """Removes the hooks, so that each rank trains its own model. Call average() first.

        The all-reduce of DistributedDataParallel or HSDP is not turned back on.
        """
        listeners.discard(self)
        self._loads.end()
        self._process_hooks.close()
        self._stop_measuring()
        self.local_gradients.close()
        for optimizer in self._steps:
            for hooks in hooks_of(optimizer):
                if hooks.listener is self:
                    hooks.remove(optimizer)
        self._steps.clear()

    @as_in_pytorch
    def set_steps(self, steps: int) -> None:
        """Sets the number of optimizer steps between sync rounds, from the next round on.

        Call it on all ranks in the same step. Raises ValueError if `steps` is below 1, or does not
        fit the method's other parameters.
        """
        self._rounds.set_steps(steps)

    def statistics(self) -> dict[str, int]:
        """Returns a dict of this rank's counters.

        steps: the optimizer steps, including skipped ones.
        meetings: the sync rounds.
        sent_bytes: all bytes sent for steps and for average().
        dense_bytes: the bytes that an all-reduce in fp32 would have sent in these steps.
        setup_bytes: the bytes sent to give all ranks the same initial model.
        """
        counters = self._rounds.statistics()
        counters.update(sent_bytes=-self._setup_bytes, setup_bytes=self._setup_bytes)
        counters["steps"] = self._earlier_steps + self._count_steps()
        names = "steps", "meetings", "sent_bytes", "dense_bytes", "setup_bytes"
        return {name: counters[name] for name in names}

    @as_in_pytorch
    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """Returns the state that this rank needs, beside model and optimizer, to resume.

        Each rank saves its own, in a file or with torch.distributed.checkpoint. The methods
        "adpsgd", "asp" and "ssp" cannot be saved, and raise an error.

        all_ranks: if True, the result has the state of all ranks, so it is enough to save it on
            one. All ranks must then make the call.

        Example:

            torch.save(sync.state_dict(), f"sync-{dist.get_rank()}.pt")
        """
        own = _state.save(self._rounds, self._key, self._loads.changed())
        if all_ranks:
            backend = backend_of() if self._is_sharded else self._backend
            return _state.merge(all_gather_bytes(backend, _state.to_bytes(own)))
        return own

    @as_in_pytorch
    def load_state_dict(self, state: Any) -> None:
        """Restores a result of state_dict(). Call it on all ranks, after loading the model.

        If the ranks have saved in different steps, statistics() then gives the highest on all.
        `state` may also come from a job that used TERSUM_TORCH_SYNC or an adapter's sync=. Pass the
        saved optimizer state, the content of this rank's tersum_state_RANK.pt, or the entry
        "tersum" of a Lightning or Fabric checkpoint. This also restores the rank's own weights.

        Raises ValueError if the state lacks this rank, or if the model's weights are not those that
        this rank had when the state was saved.
        """
        # Such a job names its parameters without DDP's prefix, and its residuals keep those names.
        prefix, module = _attached.inner_module(self.model)
        named = self._named()
        named = {name.removeprefix(prefix): param for name, param in named.items()} | named
        if candidates := _attached.states_in(state):
            backend = backend_of() if self._is_sharded else self._backend
            if (found := _attached.own_state(candidates, backend)) is None:
                return
            _own.load(module, list(self._steps), found["own"])
            state = found["rounds"]
        _state.load(self._rounds, state, self._key, named, self._first)
        _shards.reshard(self.model)
        self._loads.clear()
        self._mark(self._rounds.parts)
        self._equal.update(self._named().values())
        optimizers = list(self._steps)
        for part in self._rounds.parts:
            own = set(part.named.values())
            holders = [one for one in optimizers if not own.isdisjoint(parameters_of(one))]
            if part.owner() is None and optimizers:
                part.owner = weakref.ref((holders or optimizers)[0])
        for optimizer in optimizers:
            self._steps[optimizer] = max((p.steps for p in self._parts_of(optimizer)), default=0)


@as_in_pytorch
def sync(
    model: Module,
    optimizer: Any,
    method: str,
    group: dist.ProcessGroup | None = None,
    rules: Mapping[str, str] | None = None,
) -> Sync | ElasticSync:
    """Synchronizes the replicas of `model` by local SGD, DiLoCo, gossip or another method.

    Call it on all ranks, before the first step. It broadcasts the parameters and buffers of the
    first rank. From then on optimizer.step() communicates whenever the method requires it.

    model: a model that is whole on each rank, or sharded within each replica; see
        docs/guide/fsdp.md. The all-reduce of DistributedDataParallel or HSDP is turned off.
    optimizer: an optimizer, a wrapper of one, or a list of these. Other optimizers of the model are
        found at their first step. In an elastic job, pass exactly those that elastic() got.
    method: a spec such as "preset:hundredth" or "local:steps=16|qint:bits=4+ef"; see
        docs/reference/sync.md.
    group: a process group of any backend, whose ranks all hold the same shards. None means the
        default group, or the replicas of HSDP. Leave it out in an elastic job.
    rules: compressors for the parameters whose names match a pattern, such as {"*embed*":
        "qint:bits=8+ef"}.

    Returns a Sync, or an ElasticSync with the same calls in an elastic job. Raises ValueError if
    the method is invalid, a rule matches no parameter, the ranks' models differ in structure, or
    the model uses FullyShardedDataParallel or DeepSpeed.

    Example:

        sync = tersum.torch.sync(model, optimizer, "diloco:steps=100")
        for x, y in loader:
            loss_fn(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        sync.average()
    """
    method = _rules.with_rules(method, rules)
    given = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    optimizers = list(dict.fromkeys(unwrap_optimizer(one) for one in given))
    if not optimizers:
        raise ValueError("sync() needs an optimizer, whose steps it counts")
    if job := job_of(model):
        if group is not None:
            raise ValueError(
                "sync() does not accept group= in an elastic job: remove that argument"
            )
        _rules.check(method, dict(job._member.module.named_parameters()))
        if set(optimizers) != set(job._state.optimizers):
            raise ValueError("sync() needs the same optimizers that were passed to elastic()")
        return cast(ElasticSync, job._choose(lambda steps: ElasticSync(steps, method, job)))
    if listeners:  # all ranks must agree on which Syncs and optimizers are still alive
        gc.collect()
    group = _shards.group_of(model, group)
    doubt = _agreement.require_same_method(group, method)
    same = model, method, group or dist.group.WORLD
    earlier = [one for one in listeners if (one.model, one.method, one.group) == same]
    result = next((one for one in earlier if one.can_take(optimizers)), None)
    made: Sync = result or Sync(model, method, group)
    try:
        made.start(optimizers)
    except Exception as error:
        if result is None:
            made.close()
        _agreement.explain(error, doubt)
        raise
    return made
