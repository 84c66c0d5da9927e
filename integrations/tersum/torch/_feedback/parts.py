"""Has the base classes for the parts of a model whose backward passes can be undone separately.

Each framework's state.py has a subclass.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from ..._exchange.kept import KeptExchange
from ..._feedback.loops import Owed, Parts, Way
from .._replicas import local


def joined(some: Iterable[Owed]) -> Owed:
    """Returns what several parts owe together."""
    updates = itertools.zip_longest(*some, fillvalue={})
    return [{one: its for own in update for one, its in own.items()} for update in updates]


class SourceParts(Parts):
    """The parts of a model whose gradients a Source takes."""

    defines_update = False  # whether a compressor of any rank does

    def __init__(self, source: Any, parameters: list[list[Tensor]]) -> None:
        """Takes the Source, and the parameters of each part."""
        super().__init__(parameters)
        self.source = source

    def sizes(self) -> list[tuple[Tensor, int]]:
        """Returns each parameter with a size that changes only with the model's shapes."""
        parameters = itertools.chain.from_iterable(self.parameters)
        return [(one, one.numel()) for one in parameters]

    def may_run_out_of_inputs(self) -> bool:
        """Returns whether some ranks may have stopped training, as inside DDP's join()."""
        return False

    def can_drop_state(self) -> bool:
        """Returns whether no compressor of any rank defines the update."""
        return not self.defines_update

    def weight(self, parameter: Tensor) -> Tensor:
        """Returns this rank's shard of a parameter."""
        return local(parameter)

    def gradient(self, parameter: Tensor) -> Tensor | None:
        """Returns this rank's shard of a parameter's gradient."""
        return None if parameter.grad is None else local(parameter.grad)


class PartitionParts(SourceParts):
    """The parts of an FSDP1 model or a DeepSpeed engine, each of which has one exchange."""

    def exchanges(self, part: int) -> list[KeptExchange]:
        """Returns the part's exchange."""
        return [self.source.sums[part].exchange.kept]

    def undo(self, ways: dict[int, Way], is_whole: bool) -> None:
        """Does what Parts does, and forgets the norms of these passes."""
        super().undo(ways, is_whole)
        if is_whole:
            self.source.clipping.norms.clear()
