"""Keeps the residuals on the host consistent with optax's immutable optimizer state.

Each step puts a new number, the "stamp", into the optimizer state, and stays provisional. If the
next call passes that stamp, the program has kept the step. If it passes the previous stamp, the
program has dropped the step, and the residuals are rolled back. optax.MultiSteps drops all steps
but each k-th.
"""

from __future__ import annotations

import dataclasses
import threading
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._communicator import Communicator
from .._exchange.kept import KeptExchange
from .._exchange.replicas import compare, table_of
from .._library import InvalidArgument
from . import _job
from ._exchange import Exchange
from ._private import Arrays
from ._trees import Leaf, byte_count

FIRST_STAMP = 0
COUNTERS = ("steps", "dropped_steps", "sent_bytes", "dense_bytes", "slices", "overdrawn_slices")
_STAMPED_BYTES = 16384  # how many bytes of each leaf go into the stamp
_Velocities = dict[str, NDArray[Any]]


class Saved(NamedTuple):
    """A checkpoint of the compression state of one average_gradients().

    exchanges: The serialized residuals, with one entry for this rank or one for each rank.
    velocities: The compressors' momentum buffers by leaf name, which are equal on all ranks.
    """

    exchanges: list[bytes]
    velocities: _Velocities


def _next_stamp(stamp: int, results: Arrays) -> int:
    """Returns the 32-bit number that identifies a step in the optimizer state, its "stamp".

    It hashes the previous `stamp` and the first 16 KiB of each averaged gradient in `results`, so
    it is equal on all ranks and in a resumed run. It is never `stamp` or FIRST_STAMP.
    """
    mixed = stamp
    for result in results:
        mixed = zlib.crc32(result.reshape(-1).view(np.uint8)[:_STAMPED_BYTES].data, mixed)
    while mixed in (stamp, FIRST_STAMP):
        mixed = (mixed + 1) % 2**32
    return mixed


class Averager:
    """Averages the gradients of one average_gradients() on the host, and keeps their residuals.

    A "stamp" is a number in the optimizer state that identifies the step which produced that state.
    A step stays provisional until a later stamp shows whether the program has kept or dropped it.
    """

    def __init__(
        self, compressor: str | None, rules: Mapping[str, str], momentum: float | None
    ) -> None:
        """Stores the arguments of average_gradients(). Nothing is sent before the first step."""
        self._choice = (compressor, dict(rules), momentum)
        self._lock = threading.Lock()
        self._exchange: Exchange | None = None
        self._residuals = KeptExchange()
        # Loaded velocities. They and the loaded residuals are applied in the next step.
        self._loaded: _Velocities | None = None
        self._committed_stamp = FIRST_STAMP
        self._provisional_stamp: int | None = None
        self._counters: Counter[str] = Counter()
        # The stamp with which a tree's first step began, or None once its replicas have agreed.
        self._first_stamps: dict[Sequence[Leaf], int | None] = {}

    def step(
        self, leaves: Sequence[Leaf], arrays: Arrays, stamp: int, skipped: int, has_params: bool
    ) -> int:
        """Averages `arrays` over all ranks in place, and returns a stamp that identifies the step.

        It is collective and blocks. It raises Mismatch if the ranks' calls differ, and
        InvalidArgument if `stamp` does not belong to the residuals. With no arrays it returns
        `stamp`.

        leaves: The name, shape and dtype of each array.
        stamp: The number in the optimizer state that the program has passed. If it is the result of
            the last step, that step is committed. If it is that step's input, it is rolled back.
        skipped: How many steps an enclosing optax.apply_if_finite() has skipped. It is only
            compared between ranks, and so is `has_params`.
        """
        world = _job.world()
        with self._lock:
            lines = [
                *self._describe(leaves, stamp, skipped),
                f"{'' if has_params else 'no '}params",
            ]
            self._counters["sent_bytes"] += _job.agree(world, lines)
            if not leaves:
                return stamp
            exchange = self._exchange_for(world, leaves, stamp)
            self._committed_stamp = stamp
            if stamp == FIRST_STAMP or leaves not in self._first_stamps:
                self._first_stamps[leaves] = stamp
            exchange.average(arrays)
            self._provisional_stamp = _next_stamp(stamp, arrays)
            self._counters["steps"] += 1
            self._counters["dense_bytes"] += 2 * (world.size - 1) * byte_count(leaves) // world.size
            return self._provisional_stamp

    def must_check(self, leaves: Sequence[Leaf], stamp: int) -> bool:
        """Returns whether the first step was kept, and the replicas are yet to be compared."""
        return self._first_stamps.get(leaves) not in (None, stamp)

    def check(self, leaves: Sequence[Leaf], names: Sequence[str], digests: Sequence[int]) -> None:
        """Raises RuntimeError on all ranks if their parameters' digests differ. Collective."""
        found = dict(zip(names, digests))
        table = np.array(table_of([found.get(leaf.name) for leaf in leaves]), np.int64)
        _job.world().all_reduce(table, op="max")
        compare([leaf.name for leaf in leaves], table.tolist(), "tersum.jax.broadcast()")
        self._first_stamps[leaves] = None

    def _describe(self, leaves: Sequence[Leaf], stamp: int, skipped: int) -> list[str]:
        """Describes a call of step() in lines of text, which the caller compares between ranks."""
        return [
            f"average_gradients{self._choice}",
            *map(str, leaves),
            f"skipped {skipped} steps (put apply_if_finite() after average_gradients())",
            f"an optimizer's state with the stamp {stamp}",
            "no loaded state" if self._loaded is None else "a state of load_state_dict()",
        ]

    def _settle(self, exchange: Exchange, stamps: Sequence[int]) -> bool:
        """Commits or rolls back the last step, so that the residuals match an optimizer state.

        `stamps` are the step identifiers found in that state. It commits if they include the last
        step's, and rolls back if they include the one before. Returns True if the residuals then
        match. If not, it raises InvalidArgument, unless the compressors are stateless or the
        optimizer state is a fresh one, where it returns False.
        """
        if self._provisional_stamp is not None and self._provisional_stamp in stamps:
            exchange.commit()
            self._committed_stamp, self._provisional_stamp = self._provisional_stamp, None
        elif self._committed_stamp in stamps and self._provisional_stamp is not None:
            exchange.rollback()
            self._provisional_stamp = None
            self._counters["dropped_steps"] += 1
        if self._committed_stamp in stamps:
            return True
        if exchange.has_state and list(stamps) != [FIRST_STAMP]:
            raise InvalidArgument(
                "this optimizer state does not match the residuals of average_gradients(): create "
                "one average_gradients() for each optimizer state, and call load_state_dict() when "
                "you return to an earlier state"
            )
        return False

    def _exchange_for(self, world: Communicator, leaves: Sequence[Leaf], stamp: int) -> Exchange:
        """Commits or rolls back the last step, and returns the Exchange that averages `leaves`.

        `stamp` identifies the step that produced the program's optimizer state. A new Exchange is
        made, which is collective, in the first step, after load(), if the communicator or the
        leaves have changed, or if the program starts over with a fresh optimizer state. Raises
        InvalidArgument if that state does not belong to the residuals, or a loaded one is unfit.
        """
        present = self._exchange
        if present is not None:
            goes_on = self._settle(present, [stamp])
            fits = present.world is world and present.leaves == leaves
            # After _settle(), an unknown stamp means a stateless exchange, with nothing to mix up.
            if fits and (goes_on or stamp != FIRST_STAMP):
                return present
            if goes_on and stamp != FIRST_STAMP:
                self._loaded = present.velocities
            else:
                self._residuals.forget()
        self._exchange = self._provisional_stamp = None
        made = Exchange(self._residuals, world, leaves, *self._choice)
        if self._loaded is not None:
            _restore_on_all(made, self._loaded)
        elif made.has_state and stamp != FIRST_STAMP:
            raise InvalidArgument(
                "this run resumes from an optimizer state without its residuals: save them with "
                "tersum.jax.state_dict(average, opt_state, all_ranks=True), and restore them with "
                "tersum.jax.load_state_dict(average, residuals). To resume without them, call "
                "tersum.jax.load_state_dict(average, None)"
            )
        self._exchange, self._loaded = made, None
        return made

    def save(self, stamps: Sequence[int]) -> Saved:
        """Returns this rank's residuals and velocities for an optimizer state. Not collective.

        `stamps` are the step identifiers in that state, by which the last step is first committed
        or rolled back. If they fit neither, it raises InvalidArgument, or returns an empty result
        for a fresh state or stateless compressors. What load() got is returned until a step uses
        it.
        """
        with self._lock:
            if self._exchange is None:
                return Saved(list(map(bytes, self._residuals.waiting)), self._loaded or {})
            if not self._settle(self._exchange, stamps):
                return Saved([], {})
            return Saved([bytes(self._residuals.save())], dict(self._exchange.velocities))

    def load(self, saved: Saved) -> None:
        """Discards the present residuals, and makes the next step start from `saved`.

        This call checks nothing. The next step checks that `saved` fits the gradients, but not that
        it belongs to the optimizer state.
        """
        with self._lock:
            self._exchange, self._provisional_stamp = None, None
            self._residuals.close()
            self._first_stamps.clear()
            self._residuals.waiting, self._loaded = saved

    def statistics(self) -> dict[str, int]:
        """Returns this rank's totals of steps, dropped steps, bytes and slices, by name.

        A step counts as dropped if the program discarded its optimizer state, as optax.MultiSteps
        does. Slices are the pieces in which gradients are sent.
        """
        with self._lock:
            sent = self._residuals.counters()
            # The library counts only committed steps, and their dense bytes as fp32.
            del sent["steps"], sent["dense_bytes"]
            return {name: self._counters[name] + sent[name] for name in COUNTERS}


def _restore_on_all(exchange: Exchange, velocities: _Velocities) -> None:
    """Loads the pending saved residuals and `velocities` into `exchange`. Collective.

    If a rank's state does not fit, it raises InvalidArgument on all ranks, so that none hangs.
    """
    try:
        exchange.restore(velocities)
        problem = ""
    except ValueError as error:
        problem = str(error)
    for rank, text in enumerate(_job.gather_bytes(exchange.world, problem.encode())):
        if text:
            raise InvalidArgument(f"rank {rank} cannot load its state: {text.decode()}")


@dataclasses.dataclass(frozen=True)
class Step:
    """The callback through which a JAX program averages one step's gradients in host memory."""

    averager: Averager
    leaves: tuple[Leaf, ...]

    def __call__(self, _inputs: Arrays, outputs: Arrays) -> None:
        """Averages the gradients in `outputs` over all ranks, in place. Collective and blocking.

        `outputs` holds the gradients and then three scalars. The first is the stamp, which
        identifies the last step and is overwritten with the new one. The second is the number of
        steps that optax has skipped. The third says whether update() has the parameters, and stays
        true only if their replicas must be compared now.
        """
        *gradients, stamp, skipped, checks = outputs
        last = int(stamp)
        stamp[...] = self.averager.step(self.leaves, gradients, last, int(skipped), bool(checks))
        checks[...] = checks and self.averager.must_check(self.leaves, last)


@dataclasses.dataclass(frozen=True)
class Check:
    """The callback through which a JAX program compares the replicas of the parameters `names`."""

    averager: Averager
    leaves: tuple[Leaf, ...]
    names: tuple[str, ...]

    def __call__(self, _inputs: Arrays, outputs: Arrays) -> None:
        """Takes one array with a digest for each name. Collective and blocking."""
        self.averager.check(self.leaves, self.names, outputs[0].tolist())
