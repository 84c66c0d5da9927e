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
from .sources import Gradient, Source, Sparse, kind_of

# The columns of a variable. The first four hold 1 + the last rank to which they apply, or 0.
# A number that is sent with both signs is equal on all ranks if its maxima add up to 0.
_DENSE, _SPARSE, _NEEDS_NONE, _NEEDS_SPARSE = range(4)
_CHECKSUM, _MINUS_CHECKSUM, _EARLY, _EXPECTED, _MUON = range(4, 9)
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


class Ballot(NamedTuple):
    """What a rank says about a step as a whole."""

    early: Early
    signature: str  # that of its plan
    has_overflow: bool  # It has a gradient that is not finite.
    wants_check: int  # It is above 0 if replicas are yet to be compared.
    has_loaded: bool  # It has loaded residuals.
    flags: calls.Array  # Plan.flags
    replicas: int  # Replicas.noted()


class Vote:
    """What all ranks of a process set know of a step, before its gradients travel."""

    def __init__(
        self,
        options: Options,
        sources: Sequence[Source],
        gradients: Sequence[Gradient],
        ballot: Ballot,
        fixed_kinds: Sequence[type] | None,
        checksums: Sequence[int | None],
        name: str | None,
    ) -> None:
        """Casts this rank's vote, without blocking. All else needs wait() first.

        fixed_kinds: the type that each result must have, if a graph has fixed that.
        checksums: one for each gradient that a tape may have reduced already.
        name: that of the call. It needs one if the rank may make others before wait().
        """
        self._ranks, self._sources = options.process_set.ranks, sources
        own, rows = options.process_set.rank(), []
        for index, (source, gradient, checksum) in enumerate(zip(sources, gradients, checksums)):
            row = [0, 0, 0, 0, _NO_CHECKSUM, 0, source in ballot.early.sources, source.is_expected]
            row.append(source.is_muons)
            if gradient is not None:
                row[_SPARSE if kind_of(gradient) is Sparse else _DENSE] = own + 1
            if fixed_kinds is not None and fixed_kinds[index] is not np.ndarray:
                row[_NEEDS_SPARSE if fixed_kinds[index] is Sparse else _NEEDS_NONE] = own + 1
            if checksum is not None:
                row[_CHECKSUM] = checksum % _NO_CHECKSUM
                row[_MINUS_CHECKSUM] = -row[_CHECKSUM]
            rows.append(row)
        names = [source.name for source in sources]
        equal = digest(ballot.signature), digest(repr(sorted(names))), ballot.replicas
        header = [*equal, *(-number for number in equal), ballot.has_overflow, ballot.has_loaded]
        header += ballot.wants_check, ballot.early.rollbacks, ballot.early.absences
        of_ranks = np.zeros((2, len(self._ranks)), np.int64)
        of_ranks[:, own] = 1 + digest(repr(names)), ballot.early.opening
        table = np.array(rows, np.int64).reshape(len(rows), 9)
        arrays = [np.array(header, np.int64), of_ranks, table, ballot.flags]
        remark = _remark(options, sources, gradients)
        self._finish = calls.start_allreduce(arrays, Max, options.process_set, name, remark=remark)

    def wait(self) -> Vote:
        """Returns itself when all ranks have voted. Its errors are raised on all ranks."""
        try:
            header, (orders, openings), table, self.flags = self._finish()
        except HorovodInternalError as error:
            if not isinstance(error.__cause__, tersum.Mismatch):
                raise
            raise HorovodInternalError(
                "the gradients cannot be reduced, since all ranks need variables of the same "
                f"shapes, the same options, and the same number of steps: {error}"
            ) from error.__cause__
        self._rows: list[list[int]] = table.tolist()
        are_equal = (header[:3] + header[3:6] == 0).tolist()
        self.has_same_plan, has_same_names, self.has_same_replicas = are_equal
        self.has_overflow, self.has_loaded = map(bool, header[6:8])
        self.wants_check, self.rollbacks, self.absences = map(int, header[8:])
        self.has_all_ranks = bool(orders.all())  # The others wait in hvd.join().
        self.openings: set[int] = set(openings.tolist())
        self.early: set[int] = set(np.flatnonzero(table[:, _EARLY]).tolist())
        self.expected: set[int] = set(np.flatnonzero(table[:, _EXPECTED]).tolist())
        self.for_muon = [one for one, row in zip(self._sources, self._rows) if row[_MUON]]
        if has_same_names:
            self._check_order(orders.tolist())
        self._check_kinds()
        return self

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

    def _check_kinds(self) -> None:
        """Raises ValueError if some rank's graph has no place for the result of a variable."""
        for source, row in zip(self._sources, self._rows):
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
        return self._rows[index][_CHECKSUM] + self._rows[index][_MINUS_CHECKSUM] == 0

    def kind(self, index: int) -> type:
        """Returns the type of a variable's result: np.ndarray, Sparse or that of None."""
        if self._rows[index][_DENSE]:
            return np.ndarray
        return Sparse if self._rows[index][_SPARSE] else type(None)


def _remark(options: Options, sources: Sequence[Source], gradients: Sequence[Gradient]) -> str:
    """Returns a text that must be the same on all ranks, or the call fails and shows it."""
    shapes = [getattr(g, "shape", source.shape) for source, g in zip(sources, gradients)]
    layout = shapes, [(source.type_name, source.is_variable) for source in sources]
    chosen = options.op, options.spec, options.passes, options.averages_passes, options.predivide
    elements = sum(math.prod(size or 0 for size in shape) for shape in shapes)
    return (
        f"{len(shapes)} gradients with {elements} elements (hash of shapes and dtypes "
        f"{digest(repr(layout)):x}, of options {digest(repr(chosen)):x})"
    )
