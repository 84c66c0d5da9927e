"""Defines the compression state that a DistributedOptimizer's state_dict() carries."""

from __future__ import annotations

import contextlib
import functools
import numbers
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from tersum import _entries
from tersum._entries import KEY, States
from tersum._feedback import placeholders as _placeholders
from tersum._feedback.placeholders import Contents, distributed
from tersum._tensors import array_of

_OLD_KEY = "tersum_residuals"  # in the first parameter group, until 2.0.0
GROUP_KEYS = KEY, _OLD_KEY
_MODEL = "00"  # of the entry. tersum.torch, whose states have another layout, has no such key.
_copying = threading.local()


class Residuals(NamedTuple):
    """One rank's saved compression state, such as the residuals of error feedback.

    Checkpoints store it as a dict, and older ones as a tuple, which in 1.7.0 ends with `held`.
    """

    size: int  # the number of ranks in the process set, or 0 if the state is another job's
    steps: int
    momentum: float
    exchanges: list[torch.Tensor]  # this rank's state of each exchange
    velocities: dict[str, torch.Tensor]
    # Releases until 2.0.0 took residuals out while a parameter was unused. They go to its next
    # gradient.
    held: dict[str, torch.Tensor]
    fetched: Sequence[list[torch.Tensor]] = ()  # what the other ranks have of each exchange
    failure: str = ""  # why not even this rank's state was saved
    is_snapshot: bool = False  # It has not left its process, and no other rank may load it.
    scale: float = 0.0  # the loss scale that the state has, or 0 if that is unknown
    names: Sequence[str] = ()  # of the planned parameters, also of those that are frozen now
    is_stateless: bool = False  # in a snapshot: the model has gone on without state
    owed: dict[str, torch.Tensor] | None = None  # what such a model has yet to deliver

    def states_of(self, exchange: int) -> list[torch.Tensor]:
        """Returns all states that it has of the exchange with this index."""
        own = self.exchanges[exchange : exchange + 1]
        return [*own, *(self.fetched[exchange] if own and self.fetched else ())]


NOTHING = Residuals(0, 0, 0.0, [], {}, {})


def as_bytes(state: torch.Tensor) -> Any:
    """Returns a saved state, which torch.load() may have put anywhere, as the library takes it."""
    return array_of(state.to("cpu", torch.uint8).contiguous())


@contextlib.contextmanager
def snapshots() -> Iterator[None]:
    """Lets this thread copy and load states that stay in the process, and ask no other rank."""
    _copying.is_snapshot = True
    try:
        yield
    finally:
        _copying.is_snapshot = False


def is_snapshot() -> bool:
    """Returns whether this thread is inside snapshots()."""
    return bool(getattr(_copying, "is_snapshot", False))


def _steps_of(optimizer: Any) -> int:
    """Returns the highest "step" in an optimizer's state, as Adam has it, or 0 without one."""
    steps = [one.get("step") for one in optimizer.state.values() if isinstance(one, Mapping)]
    steps = [one.item() if torch.is_tensor(one) and one.numel() == 1 else one for one in steps]
    return int(max((float(one) for one in steps if isinstance(one, numbers.Real)), default=0))


def _states_of(plan: Any, fetches: bool) -> list[dict[str, Any]]:
    # Without PyTorch's process group, a distributed checkpoint is the work of this rank alone.
    is_alone = not (torch.distributed.is_available() and torch.distributed.is_initialized())
    return [{**plan.save(is_snapshot(), fetches or is_alone)._asdict(), "rank": plan.rank}]


def _reducers_of(optimizers: Sequence[Any]) -> dict[str, Any]:
    """Returns the reducers of the distributed ones, by their keys in a common entry."""
    found = {f"0{index}": vars(one).get("_reducer") for index, one in enumerate(optimizers)}
    return {key: one for key, one in found.items() if one is not None and one.plan.is_spec}


def add_entry(state: dict[str, Any], optimizers: Sequence[Any]) -> None:
    """Adds a placeholder to the state of these optimizers, if any of them has residuals."""
    savers = {}
    for key, reducer in _reducers_of(optimizers).items():
        follow_distributed_checkpoints()
        if reducer.step is None:
            reducer.take_loaded()
        if reducer.plan.needs_entry:
            savers[key] = functools.partial(_states_of, reducer.plan)
    if savers:
        steps = functools.partial(_steps_of, optimizers[0])
        _placeholders.add(state, Contents(savers, steps, has_residuals=True, is_whole=True))


def _keep(optimizers: Sequence[Any], saved: States | None) -> None:
    """Hands out the entry that set_state_dict() of torch.distributed.checkpoint has loaded."""
    for key, reducer in _reducers_of(optimizers).items():
        if saved is None:
            reducer.plan.forget_loaded()
        else:
            reducer.note_load(_joined(saved.get(key), reducer.plan.rank))


@functools.cache
def _listen() -> None:
    for patch, listener in distributed.listeners(add_entry, _keep).items():
        if patch.can_be_imported:
            patch.add(listener)


def follow_distributed_checkpoints() -> None:
    """Lets torch.distributed.checkpoint keep the entry, if the program has imported it."""
    if "torch.distributed.checkpoint" in sys.modules:
        _listen()


def _joined(states: Sequence[Mapping[str, Any]] | None, rank: int) -> Residuals | None:
    """Returns one Residuals with the states that some ranks have saved. That of `rank` is first."""
    if not states:
        return None
    ordered = sorted(states, key=lambda one: (not any(one["fetched"]), one["rank"] != rank))
    first, *others = (Residuals(**{k: one[k] for k in one if k != "rank"}) for one in ordered)
    if any(first.fetched) or not others:
        return first
    indices = range(len(first.exchanges))
    return first._replace(fetched=[[s for o in others for s in o.states_of(i)] for i in indices])


def residuals_in(state: Mapping[str, Any], optimizer: Any, rank: int) -> Residuals | None:
    """Returns what a state that `optimizer` has loaded holds for `rank`, or None."""
    if entries := _entries.first_group(state).get(_OLD_KEY):
        entry = entries.get(f"rank{rank}") or next(iter(entries.values()))
        return Residuals(**entry) if isinstance(entry, Mapping) else Residuals(*entry)
    saved = _entries.states_in(state, functools.partial(_steps_of, optimizer))
    if _entries.is_placeholder(saved):
        saved = saved.contents.states()
    return _joined((saved or {}).get(_MODEL), rank)


def residuals_in_groups(optimizer: Any, rank: int) -> Residuals | None:
    """Returns what an optimizer has loaded while it was plain, or None."""
    return residuals_in({"param_groups": optimizer.param_groups}, optimizer, rank)


def drop_from_groups(optimizer: Any) -> None:
    """Removes the keys that PyTorch has kept in the optimizer's first group."""
    for key in GROUP_KEYS:
        optimizer.param_groups[0].pop(key, None)
