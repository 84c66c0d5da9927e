"""Defines the compression state that a DistributedOptimizer's state_dict() carries."""

from __future__ import annotations

import collections
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from tersum._tensors import array_of

RESIDUALS = "tersum_residuals"  # a key of the first parameter group in a state_dict()
SNAPSHOT = "tersum_snapshot"  # with this key in its memo, copy.deepcopy() asks no other rank


class Residuals(NamedTuple):
    """One rank's saved compression state, such as the residuals of error feedback.

    Checkpoints store it as a plain tuple or an OrderedDict. Those of 1.7.0 end with `held`.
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

    def states_of(self, exchange: int) -> list[torch.Tensor]:
        """Returns all states that it has of the exchange with this index."""
        own = self.exchanges[exchange : exchange + 1]
        return [*own, *(self.fetched[exchange] if own and self.fetched else ())]


NOTHING = Residuals(0, 0, 0.0, [], {}, {})


def as_bytes(state: torch.Tensor) -> Any:
    """Returns a saved state, which torch.load() may have put anywhere, as the library takes it."""
    return array_of(state.to("cpu", torch.uint8).contiguous())


class LazyResiduals:
    """Stands for Residuals in a state_dict(), and gets them only when it is pickled or copied.

    Scripts also call state_dict() in every step, to read the learning rate. The object is no
    container, so torch.distributed.checkpoint takes it as one item of any size.
    """

    def __init__(self, save: Callable[[bool], Residuals]) -> None:
        """`save` is told whether the result is only a snapshot for this process."""
        self._save = save

    def __deepcopy__(self, memo: dict[Any, Any]) -> tuple[Any, ...]:
        return tuple(self._save(SNAPSHOT in memo))

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        # torch.load() with weights_only=True can call this class, but not `tuple`.
        fields = self._save(False)._asdict()
        return collections.OrderedDict, (), None, None, iter(fields.items())


def residuals_of(entries: Mapping[str, Any], rank: int) -> Residuals:
    """Returns the state in the value of RESIDUALS: that which `rank` has saved, or else any."""
    entry = entries.get(f"rank{rank}") or next(iter(entries.values()), NOTHING)
    if isinstance(entry, LazyResiduals):
        entry = entry.__deepcopy__({})
    return Residuals(**entry) if isinstance(entry, Mapping) else Residuals(*entry)
