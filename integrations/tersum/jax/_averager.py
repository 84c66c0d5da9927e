"""Keeps the residuals consistent with optax's immutable optimizer state.

Each step puts a new number, the "stamp", into the optimizer state, and stays provisional. If the
next call passes that stamp, the program has kept the step. If it passes the previous stamp, the
program has dropped the step, and the residuals are rolled back. optax.MultiSteps drops all steps
but each k-th.
"""

from __future__ import annotations

import contextlib
import json
import threading
import weakref
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._communicator import Communicator
from .._exchange.fetch import hand_out
from .._exchange.kept import KeptExchange
from .._exchange.replicas import WAIVER, compare, table_of
from .._library import InvalidArgument
from .._settings import variable
from .._steps import Job, counts_of, meter
from .._xla.buffers import Buffer
from . import _job
from ._exchange import Choice, Exchange
from ._trees import Leaf, byte_count

FIRST_STAMP = 0
COUNTERS = ("steps", "dropped_steps", "sent_bytes", "dense_bytes", "slices", "overdrawn_slices")
_SECOND_THREAD = (
    "the step of average_gradients() has been rolled back: call Tersum from a single thread"
)
_Velocities = dict[str, NDArray[Any]]


class Saved(NamedTuple):
    """A checkpoint of the compression state of one average_gradients().

    exchanges: The serialized residuals, with one entry for this rank or one for each rank.
    velocities: The compressors' momentum buffers by leaf name, which are equal on all ranks.
    """

    exchanges: list[Any]
    velocities: _Velocities


def _next_stamp(stamp: int, mixed: int) -> int:
    """Returns the 32-bit number that identifies a step in the optimizer state, its "stamp".

    `mixed` is a hash of the previous `stamp` and of the step's results, so it is equal on all ranks
    and in a resumed run. The result is never `stamp` or FIRST_STAMP.
    """
    while mixed in (stamp, FIRST_STAMP):
        mixed = (mixed + 1) % 2**32
    return mixed


class Averager:
    """Averages the gradients of one average_gradients(), and keeps their residuals.

    A "stamp" is a number in the optimizer state that identifies the step which produced that state.
    A step stays provisional until a later stamp shows whether the program has kept or dropped it.
    """

    def __init__(
        self, compressor: str | None, rules: Mapping[str, str], momentum: float | None
    ) -> None:
        """Stores the arguments of average_gradients(). Nothing is sent before the first step."""
        self.choice = Choice(compressor, dict(rules), momentum)
        self._lock = threading.RLock()
        self._exchange: Exchange | None = None
        self._residuals = KeptExchange()
        # Loaded velocities. They and the loaded residuals are applied in the next step.
        self._loaded: _Velocities | None = None
        self._committed_stamp = FIRST_STAMP
        self._provisional_stamp: int | None = None
        self._counters: Counter[str] = Counter()
        # The stamp with which a tree's first step began, or None once its replicas have agreed.
        self._first_stamps: dict[Sequence[Leaf], int | None] = {}

    def has_made(self, stamps: Sequence[int]) -> bool:
        """Returns whether one of these stamps is the last step's result, or else its input."""
        return any(
            stamp != FIRST_STAMP and stamp in (self._committed_stamp, self._provisional_stamp)
            for stamp in stamps
        )

    @property
    def is_loaded(self) -> bool:
        """Whether a state of load() waits for the next step."""
        return self._loaded is not None

    def begin(
        self, leaves: Sequence[Leaf], stamp: int, depths: Sequence[int], on_device: bool
    ) -> None:
        """Begins a step for the gradients that `leaves` describe. It is collective and blocks.

        It raises InvalidArgument if the stamp does not belong to the residuals. The last two
        arguments are those of Step.begin().

        stamp: the number in the optimizer state that the program has passed. If it is the result of
            the last step, that step is committed. If it is that step's input, it is rolled back.
        """
        world = _job.world()
        with self._lock:
            self._counters["sent_bytes"] += _job.AGREED_BYTES * (world.size - 1)
            if not leaves:
                return
            exchange = self._exchange_for(world, leaves, stamp, depths, on_device)
            exchange.begin()
            self._committed_stamp, self._provisional_stamp = stamp, None
            if stamp == FIRST_STAMP or leaves not in self._first_stamps:
                self._first_stamps[leaves] = stamp
            _job.open_step.append(exchange.rollback)

    @contextlib.contextmanager
    def _in_step(self) -> Iterator[Exchange]:
        """Yields the exchange of the step that has begun. An error rolls that step back."""
        with self._lock:
            if self._exchange is None or not _job.open_step:
                raise InvalidArgument(_SECOND_THREAD)
            try:
                yield self._exchange
            except BaseException:
                _job.drop_open_step()
                raise

    def offer(self, index: int, gradient: Buffer) -> None:
        """Starts to average the gradient of a leaf, and does not wait."""
        with self._in_step() as exchange:
            exchange.offer(index, gradient)

    def copy_of(self, index: int) -> Buffer:
        """Returns the copy of an offered gradient, which holds its average after finish()."""
        exchange = self._exchange
        if exchange is None:
            raise InvalidArgument(_SECOND_THREAD)
        return exchange.copy_of(index)

    def finish(self, gradients: Sequence[Buffer]) -> int:
        """Overwrites all gradients by their averages, and returns the step's stamp. It blocks."""
        with self._in_step() as exchange:
            if not self._counters["steps"]:
                self._measure(exchange.world.rank)
            with meter.waiting():
                exchange.finish(gradients)
            stamp, size = self._committed_stamp, exchange.world.size
            self._provisional_stamp = _next_stamp(stamp, exchange.hash_of(gradients, stamp))
            _job.open_step.clear()
            self._counters["steps"] += 1
            self._counters["dense_bytes"] += 2 * (size - 1) * byte_count(exchange.leaves) // size
            meter.count_passes(1)
            meter.note_update(id(self))
            return self._provisional_stamp

    def _measure(self, rank: int) -> None:
        """Lets the step meter follow this object for as long as it lives."""
        reference = weakref.ref(self)

        def counts() -> dict[str, float] | None:
            own = reference()
            return None if own is None else counts_of(own.statistics())

        compressor = self.choice.compressor or variable("TERSUM_COMPRESSOR") or "none"
        weakref.finalize(self, meter.follow(counts, Job("jax", "JAX", compressor), rank))

    def must_check(self, leaves: Sequence[Leaf], stamp: int) -> bool:
        """Returns whether the first step was kept, and the replicas are yet to be compared."""
        return stamp != FIRST_STAMP and self._first_stamps.get(leaves) not in (None, stamp)

    def check(self, leaves: Sequence[Leaf], digests: Mapping[str, int]) -> None:
        """Raises RuntimeError on all ranks if their replicas differ, or may differ. Collective.

        digests: those of the parameters by name. It is empty if update() has not got them.
        """
        world = _job.world()
        if digests:
            table = np.array(table_of([digests.get(leaf.name) for leaf in leaves]), np.int64)
            world.all_reduce(table, op="max")
            compare([leaf.name for leaf in leaves], table.tolist(), "tersum.jax.broadcast()")
        elif world.size > 1:
            is_excused = variable(WAIVER) == "0" or _job.has_broadcast.is_set()
            if not world.all_reduce(np.array([is_excused], np.uint8), op="max")[0]:
                raise RuntimeError(
                    "update() gets no parameters, so Tersum cannot check that the ranks have the "
                    "same ones: pass them to update(), or broadcast them with "
                    "tersum.jax.broadcast(). If the replicas are equal by other means, or are "
                    f"meant to differ, set the environment variable {WAIVER}=0"
                )
        self._first_stamps[leaves] = None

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

    def _exchange_for(
        self,
        world: Communicator,
        leaves: Sequence[Leaf],
        stamp: int,
        depths: Sequence[int],
        on_device: bool,
    ) -> Exchange:
        """Commits or rolls back the last step, and returns the Exchange that averages `leaves`.

        `stamp` identifies the step that produced the program's optimizer state. A new Exchange is
        made, which is collective, in the first step, after load(), if the communicator, the leaves
        or their place have changed, or if the program starts over with a fresh optimizer state.
        Raises InvalidArgument if that state does not belong to the residuals, or a loaded one is
        unfit.
        """
        present = self._exchange
        if present is not None:
            goes_on = self._settle(present, [stamp])
            fits = (present.world, present.leaves, present.on_device) == (world, leaves, on_device)
            # After _settle(), an unknown stamp means a stateless exchange, with nothing to mix up.
            if fits and (goes_on or stamp != FIRST_STAMP):
                return present
            if goes_on and stamp != FIRST_STAMP:
                self._loaded = present.velocities()
            else:
                self._residuals.forget()
        self._exchange = self._provisional_stamp = None
        made = Exchange(self._residuals, world, leaves, self.choice, depths, on_device)
        if self._loaded is not None:
            _restore_on_all(made, self._loaded)
        elif made.has_state and stamp != FIRST_STAMP:
            raise InvalidArgument(
                "this run resumes from an optimizer state without its residuals: save them with "
                "tersum.jax.state_dict(average, opt_state, all_ranks=True), and restore them with "
                "tersum.jax.load_state_dict(average, residuals). To resume without them, call "
                "tersum.jax.load_state_dict(average, None). If a function creates "
                "average_gradients() anew, as under optax.inject_hyperparams(), create it once "
                "outside that function"
            )
        self._exchange, self._loaded = made, None
        return made

    def save(self, stamps: Sequence[int]) -> Saved:
        """Returns this rank's residuals and velocities for an optimizer state. Not collective.

        `stamps` are the step identifiers in that state, which may be that before or after the last
        step. If they fit neither, it raises InvalidArgument, or returns an empty result for a fresh
        state or stateless compressors. What load() got is returned until a step uses it.
        """
        with self._lock:
            _job.drop_open_step()
            if self._exchange is None:
                loaded = {name: one.copy() for name, one in (self._loaded or {}).items()}
                return Saved(self._residuals.waiting, loaded)
            if self._provisional_stamp not in (None, *stamps) and self._committed_stamp in stamps:
                own = self._residuals.save_committed()  # On GPUs a rollback is collective.
            elif self._settle(self._exchange, stamps):
                own = self._residuals.save()
            else:
                return Saved([], {})
            return Saved([own], self._exchange.velocities())

    def save_first(self, leaves: Sequence[Leaf]) -> Saved:
        """Returns the state before a first step with these gradients. Collective.

        Its arrays have the shapes of any later state, so it serves as the template of a restore.
        """
        with contextlib.closing(KeptExchange()) as kept:
            made = Exchange(kept, _job.world(), leaves, self.choice, [0] * len(leaves), False)
            return Saved([kept.save()], made.velocities())

    def load(self, saved: Saved) -> None:
        """Discards the present residuals, and makes the next step start from `saved`.

        This call checks nothing. The next step checks that `saved` fits the gradients, but not that
        it belongs to the optimizer state.
        """
        with self._lock:
            _job.drop_open_step()
            self._exchange, self._provisional_stamp = None, None
            self._residuals.close()
            self._first_stamps.clear()
            self._residuals.waiting, self._loaded = saved

    def share_loaded(self) -> None:
        """Gives each rank its part of the states that any ranks have got by load(). Collective.

        Raises InvalidArgument on all ranks if a state is damaged, or if a rank has not called
        load() and the others lack its state.
        """
        world = _job.world()
        with self._lock:
            velocities = self._loaded or {}
            shapes = {name: one.shape for name, one in velocities.items()}
            own = json.dumps(shapes if self.is_loaded else None).encode()
            by_rank = [json.loads(text) for text in _job.gather_bytes(world, own)]
            read = self._residuals.waiting if self.is_loaded else []
            exchanges, holder, missing = hand_out(world, read)
            if missing and None in by_rank:
                raise InvalidArgument(
                    f"rank {by_rank.index(None)} has not called load_state_dict(), and the loaded "
                    f"state is incomplete ({missing}): load on all ranks, or save with "
                    "all_ranks=True"
                )
            if holder >= 0 and world.rank != holder:
                velocities = {k: np.empty(v, np.float32) for k, v in by_rank[holder].items()}
            for values in velocities.values() if holder >= 0 else ():
                world.broadcast(values.reshape(-1), root=holder)
            self.load(Saved(list(map(bytes, exchanges)), velocities))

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
