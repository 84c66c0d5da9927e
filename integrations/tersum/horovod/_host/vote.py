"""Lets the ranks agree, in one small all-reduce, on what they have in a step."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

import tersum

from .._basics import Max
from ..common.exceptions import HorovodInternalError
from . import calls
from .options import Options
from .sources import Gradient, Source, Sparse

# The columns of a variable. The first four hold 1 + the last rank to which they apply, or 0.
# A number that is sent with both signs is equal on all ranks if its maxima add up to 0.
_DENSE, _SPARSE, _NEEDS_NONE, _NEEDS_SPARSE, _CHECKSUM, _MINUS_CHECKSUM, _EARLY = range(7)
_NO_CHECKSUM = 1 << 56


def digest(text: str) -> int:
    """Returns a hash of 56 bits that is the same on all ranks."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "little")


class Early(NamedTuple):
    """What a rank has done before the vote. early.py explains it."""

    sources: set[Source]  # the variables whose gradients of this step it may have sent
    opening: int  # the number of the opening in which it waits, or 0
    rollbacks: int  # with the one that it needs if it has sent gradients of another step
    absences: int


class Vote:
    """What all ranks of a process set know of a step, before its gradients travel."""

    def __init__(
        self,
        options: Options,
        sources: Sequence[Source],
        gradients: Sequence[Gradient],
        *,
        fixed_kinds: Sequence[type] | None,
        checksums: Sequence[int | None],
        early: Early,
        signature: str,
        has_overflow: bool,
        wants_check: bool,
        has_loaded: bool,
    ) -> None:
        """Takes the vote, which is collective. Its errors are raised on all ranks.

        fixed_kinds: the type that each result must have, if a graph has fixed that.
        checksums: one for each gradient that a tape may have reduced already.
        signature: that of this rank's plan.
        has_overflow: whether this rank has a gradient that is not finite.
        wants_check: whether this rank has a variable whose replicas are yet to be compared.
        has_loaded: whether this rank has loaded residuals for one of the variables.
        """
        self._ranks = options.process_set.ranks
        own = options.process_set.rank()
        table = np.zeros((len(sources), 7), np.int64)
        for index, (row, gradient, checksum) in enumerate(zip(table, gradients, checksums)):
            if gradient is not None:
                row[_SPARSE if isinstance(gradient, Sparse) else _DENSE] = own + 1
            if fixed_kinds is not None and fixed_kinds[index] is not np.ndarray:
                row[_NEEDS_SPARSE if fixed_kinds[index] is Sparse else _NEEDS_NONE] = own + 1
            if checksum is None:
                row[_CHECKSUM] = _NO_CHECKSUM
            else:
                row[_CHECKSUM] = checksum % _NO_CHECKSUM
                row[_MINUS_CHECKSUM] = -row[_CHECKSUM]
            row[_EARLY] = sources[index] in early.sources
        names = [source.name for source in sources]
        plan, any_order = digest(signature), digest(repr(sorted(names)))
        flags = has_overflow, wants_check, has_loaded, early.rollbacks, early.absences
        header = np.array([plan, -plan, any_order, -any_order, *flags], np.int64)
        of_ranks = np.zeros((2, len(self._ranks)), np.int64)
        of_ranks[:, own] = 1 + digest(repr(names)), early.opening
        arrays = [header, of_ranks, table]
        header, (orders, openings), self._table = self._cast(options, sources, gradients, arrays)
        self.has_same_plan = bool(header[0] + header[1] == 0)
        self.has_overflow, self.wants_check, self.has_loaded = map(bool, header[4:7])
        self.rollbacks, self.absences = map(int, header[7:])
        self.has_all_ranks = bool(orders.all())  # The others wait in hvd.join().
        self.openings: set[int] = set(openings.tolist())
        self.early: set[int] = set(np.flatnonzero(self._table[:, _EARLY]).tolist())
        if header[2] + header[3] == 0:
            self._check_order(orders.tolist())
        self._check_kinds(sources)

    @staticmethod
    def _cast(
        options: Options,
        sources: Sequence[Source],
        gradients: Sequence[Gradient],
        arrays: list[calls.Array],
    ) -> list[calls.Array]:
        """Returns the maxima of `arrays`, if all ranks have the same shapes and options."""
        shapes = [getattr(g, "shape", source.shape) for source, g in zip(sources, gradients)]
        layout = shapes, [(source.dtype.name, source.is_variable) for source in sources]
        chosen = (
            options.op,
            options.spec,
            options.passes,
            options.averages_passes,
            options.predivide,
        )
        elements = sum(math.prod(size or 0 for size in shape) for shape in shapes)
        remark = (
            f"{len(shapes)} gradients with {elements} elements (hash of shapes and dtypes "
            f"{digest(repr(layout)):x}, of options {digest(repr(chosen)):x})"
        )
        try:
            return calls.allreduce(arrays, Max, options.process_set, remark=remark)
        except HorovodInternalError as error:
            if not isinstance(error.__cause__, tersum.Mismatch):
                raise
            raise HorovodInternalError(
                "the gradients cannot be reduced, since all ranks need variables of the same "
                f"shapes, the same options, and the same number of steps: {error}"
            ) from error.__cause__

    def _check_order(self, orders: list[int]) -> None:
        """Raises ValueError if ranks list the same names in different orders."""
        listed = [(rank, order) for rank, order in zip(self._ranks, orders) if order]
        for rank, order in listed:
            if order != listed[0][1]:
                raise ValueError(
                    f"rank {listed[0][0]} and rank {rank} list their variables in different "
                    "orders, so gradients of different variables would be averaged: use a list "
                    "such as model.trainable_variables, and not a set"
                )

    def _check_kinds(self, sources: Sequence[Source]) -> None:
        """Raises ValueError if some rank's graph has no place for the result of a variable."""
        for source, row in zip(sources, self._table.tolist()):
            if row[_NEEDS_NONE] and (row[_DENSE] or row[_SPARSE]):
                raise ValueError(
                    f"{source.name} has a gradient on rank "
                    f"{self._ranks[max(row[_DENSE], row[_SPARSE]) - 1]}, but None in the graph of "
                    f"rank {self._ranks[row[_NEEDS_NONE] - 1]}, which so cannot apply the average: "
                    'pass unconnected_gradients="zero" to tape.gradient(), or run eagerly'
                )
            if row[_NEEDS_SPARSE] and row[_DENSE]:
                raise ValueError(
                    f"{source.name} has a dense gradient on rank {self._ranks[row[_DENSE] - 1]}, "
                    f"but a sparse one in the graph of rank {self._ranks[row[_NEEDS_SPARSE] - 1]}: "
                    "pass sparse_as_dense=True"
                )

    def is_reduced(self, index: int) -> bool:
        """Returns whether a tape has reduced a gradient, and it is still the same on all ranks."""
        return bool(self._table[index, _CHECKSUM] + self._table[index, _MINUS_CHECKSUM] == 0)

    def kind(self, index: int) -> type:
        """Returns the type of a variable's result: np.ndarray, Sparse or that of None."""
        if self._table[index, _DENSE]:
            return np.ndarray
        return Sparse if self._table[index, _SPARSE] else type(None)
