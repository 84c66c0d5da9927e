"""Lets an exchange take back the steps whose results the program has thrown away."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from .._arrays import Array
from .._work import Work
from .checkpoint import Saved
from .kept import KeptExchange


class UndoableExchange(KeptExchange):
    """A KeptExchange that can return to the state that it had at the last mark().

    That is free for one step, until that is committed. Further steps need a copy of the state.
    """

    keeps_copy = False  # whether to make that copy in host memory
    is_unapplied: Callable[[], bool] = bool  # whether a checkpoint is to leave the last step out
    unapplied = 0  # the number of steps since mark()
    _submitted = 0  # the gradients of the step that is not committed yet
    _copy: tuple[bytearray, float] | None = None  # a state, and the factor that is due for it

    def mark(self) -> None:
        """Notes that the program has used the results of all steps so far."""
        self.unapplied, self._copy = 0, None

    @property
    def is_open(self) -> bool:
        """Whether the last step has all its gradients, and is not committed yet."""
        return 0 < self._submitted == len(self.gradients)

    @property
    def can_roll_back(self) -> bool:
        """Whether rollback() would return to the state at mark()."""
        return self.is_open and self.unapplied == 1

    @property
    def has_copy(self) -> bool:
        """Whether load_copy() is possible."""
        return self._copy is not None

    @property
    def holds_step(self) -> bool:  # type: ignore[override]
        """Whether a save leaves the last step out, and open."""
        return self.is_open and self.unapplied > 0 and self.is_unapplied()

    def _before_commit(self) -> None:
        """Copies the state at mark() if that is wanted, and the commit would overwrite it."""
        if self.keeps_copy and self.can_roll_back:
            self._copy = self.save_committed(), 1.0
        self._submitted = 0

    def submit(self, bucket: Mapping[int, Array], stream: int | None = None) -> Work:
        """Does what KeptExchange does, and counts the steps."""
        if self.is_open:
            self._before_commit()
        work = super().submit(bucket, stream)
        self.unapplied += not self._submitted
        self._submitted += len(bucket)
        return work

    def skip_rest(self) -> None:
        """Does what KeptExchange does, which makes the step complete."""
        super().skip_rest()
        self._submitted = len(self.gradients) if self._submitted else 0

    def commit(self) -> None:
        """Does what KeptExchange does. After that only a copy can undo the step."""
        if self.is_open:
            self._before_commit()
        super().commit()

    def commit_without(self, indices: Sequence[int]) -> None:
        """Does what KeptExchange does. The rest of the step cannot be undone then."""
        self._submitted = 0
        super().commit_without(indices)

    def rollback(self) -> None:
        """Does what KeptExchange does, and makes the result the marked state."""
        self._submitted = 0
        self.mark()
        super().rollback()

    def load_copy(self) -> None:
        """Returns to the state at mark(). It may be collective, as load() is."""
        assert self._copy is not None
        saved, factor = self._copy
        self.load([saved])
        if factor != 1:
            self.scale_residuals(factor)

    def scale_residuals(self, factor: float) -> None:
        """Does what KeptExchange does, also for the copy."""
        super().scale_residuals(factor)
        if self._copy is not None:
            self._copy = self._copy[0], self._copy[1] * factor

    # These replace the state, so no earlier step can be undone after them.

    def release(self) -> None:
        """Marks the state, and does what KeptExchange does."""
        self.mark()
        super().release()
        self._submitted = 0

    def load(self, saved: Sequence[Saved], takes_over: bool = False) -> None:
        """Marks the state, and does what KeptExchange does."""
        self.mark()
        super().load(saved, takes_over)

    def set_residuals(self, residuals: Mapping[str, Array]) -> None:
        """Marks the state, and does what KeptExchange does."""
        self.mark()
        super().set_residuals(residuals)

    def reset(self) -> None:
        """Marks the state, and does what KeptExchange does."""
        self.mark()
        super().reset()
