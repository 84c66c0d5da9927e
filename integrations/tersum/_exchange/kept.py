"""Wraps the gradient exchange that PyTorch, DeMo, Horovod and JAX share.

The library owns all state. tersum/c_exchange.h and tersum/exchange/c_state.h describe its calls.
"""

from __future__ import annotations

import ctypes
import math
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from .. import _profiler
from .._arrays import Array, view
from .._communicator import _ELEMENT_BYTES, LEGACY_STREAM, Communicator
from .._library import (
    OPERATORS,
    ExchangeOptions,
    ExchangeStatistics,
    Gradient,
    InvalidArgument,
    Residual,
    WaitingGradient,
    call,
    destructor,
    get,
)
from .._unused import note_exchange
from .._work import Work
from . import fetch as _fetch
from .checkpoint import Saved, about, table_of
from .marks import MarkedExchange
from .plan import Options, Planned, described, read_velocities, write_velocities
from .sizes import Slices, slices_of

__all__ = ["KeptExchange", "Options", "Planned", "begin_span"]


def begin_span(gradients: Iterable[Array]) -> int:
    """Begins the profiler's span for an exchange of these gradients, and returns its key."""
    sizes = (data.count * _ELEMENT_BYTES[data.dtype] for data in gradients)
    return _profiler.begin("gradient_exchange", lambda: sum(sizes))


class KeptExchange(MarkedExchange):
    """A compressed reduction of a list of gradients (its plan) that keeps state across plans.

    Its residuals and counters survive a change of the plan or of the ranks: call replan() and then
    restore(). Results overwrite the submitted gradients. Methods that read or change the
    compressors' state commit the current step first.
    """

    _submitting: Mapping[int, Array] | None = None
    _setup: tuple[weakref.ref[Communicator], Options]  # the other arguments of the last replan()
    _marked: tuple[Any, ...] | None = None  # from owe_marked_state()

    def __init__(self) -> None:
        """Starts without gradients. replan() provides them."""
        self.gradients: list[Planned] = []
        self.payloads_wait = False

    # ---- plans ----

    def release(self) -> None:
        """Commits the current step, frees the plan, and keeps its state for restore().

        If rank 0 may fetch, it waits until rank 0 has come here.
        """
        if self.gradients:
            call("exchange_release", self._handle, _fetch.linger_milliseconds())
            self.gradients = []

    def close(self) -> None:
        """Frees the plan with its state, and returns once no gradient is in flight."""
        if self.gradients:
            self.gradients = []
            call("exchange_close", self._handle)

    def replan(
        self, communicator: Communicator, gradients: Sequence[Planned], options: Options
    ) -> None:
        """Replaces the plan by one for `gradients`, or by none if that is empty.

        The old state reaches the new plan only through restore(). This call is collective and
        blocks, unless `gradients` is empty. Gradients on a GPU must be on the current one.
        """
        self.release()
        if not gradients:
            return
        table = (Gradient * len(gradients))(*map(described, gradients))
        chosen = ExchangeOptions(
            size=ctypes.sizeof(ExchangeOptions),
            compressor=options.compressor.encode() or None,
            compressor_rules=options.rules.encode() or None,
            op=OPERATORS["sum" if options.sums else "average"],
            bucket_bytes=options.bucket_bytes,
            slice_bytes=options.slice_bytes,
            credit_bytes=options.credit_bytes,
            in_place=True,
            momentum=options.momentum,
            residuals_by_host=options.by_host,
            relay_sums=options.relay_sums,
            sums_on_gpus=options.sums_on_gpus,
            is_probe=options.is_probe,
        )
        handle, arguments = self._handle, (table, len(table), ctypes.byref(chosen))
        call("exchange_replan", handle, communicator.handle, *arguments)
        self.gradients, self._setup = list(gradients), (weakref.ref(communicator), options)
        self.payloads_wait = options.payloads_wait and bool(
            get("exchange_let_payloads_wait", handle, ctypes.c_int)
        )
        if options.fetchable:
            self.offer_state()
        note_exchange(options.compressor, options.rules)

    @property
    def waiting(self) -> list[Saved]:
        """Copies of the saved states that restore() loads. They stay until the next submit()."""
        return _fetch.states_from("exchange_get_kept", self._made).saved if self._made else []

    @waiting.setter
    def waiting(self, saved: Sequence[Saved]) -> None:
        call("exchange_keep", self._handle, *table_of(saved))

    def restore(self, takes_over: bool = False) -> None:
        """Gives the plan the state that release(), replan() or load() has kept, as load() does."""
        if self.gradients:
            call("exchange_restore", self._handle, takes_over)

    def forget(self) -> None:
        """Discards the states kept for restore(), so the next plan starts without residuals."""
        if self._made:
            call("exchange_forget", self._made)

    @property
    def has_state(self) -> bool:
        """Whether the exchange was used or loaded, or saved states await restore().

        It can be True even with compressors that keep no residuals, since the step number is state
        too. is_stateful tells whether they keep any.
        """
        return bool(self._progress().was_used)

    @property
    def is_stateful(self) -> bool:
        """Whether a compressor of the plan keeps state between steps, such as residuals."""
        return bool(self.gradients and get("exchange_has_state", self._handle, ctypes.c_int))

    def momenta(self) -> dict[str, float]:
        """Returns the momentum that each gradient's compressor applies, by gradient name."""
        return {
            one.name: get("exchange_momentum", self._handle, ctypes.c_double, index)
            for index, one in enumerate(self.gradients)
        }

    def fit_of(self, saved: Saved) -> tuple[bool, bool]:
        """Returns whether a state is of the present plan, and whether its residuals have its sizes.

        Only the former lets load() keep all. Raises InvalidArgument if the bytes are not intact.
        """
        data, answers = view(saved, "a saved exchange"), (ctypes.c_int(), ctypes.c_int())
        arguments = data.pointer, data.count, *map(ctypes.byref, answers)
        call("exchange_is_of_plan", self._handle, *arguments)
        return bool(answers[0]), bool(answers[1])

    def slices(self) -> Slices:
        """Returns the sizes with which the library works on the present plan."""
        return slices_of(self._handle)

    def buckets(self) -> list[int]:
        """Returns the number of each gradient's bucket, which must be complete before it travels.

        With TERSUM_PLAN=auto, the first submit() of a step can change them.
        """
        buckets = (ctypes.c_int * len(self.gradients))()
        call("exchange_get_buckets", self._handle, buckets, len(buckets))
        return list(buckets)

    def counters(self) -> Counter[str]:
        """Returns this rank's counters, such as steps and sent_bytes, summed over all plans."""
        now = ExchangeStatistics(size=ctypes.sizeof(ExchangeStatistics))
        if self._made:
            call("exchange_get_statistics", self._made, ctypes.byref(now))
        return +Counter({one[0]: getattr(now, one[0]) for one in now._fields_[1:]})

    # ---- a step ----

    def submit(self, bucket: Mapping[int, Array], stream: int | None = None) -> Work:
        """Starts the in-place reduction of the gradients in `bucket`, and returns its Work at once.

        The keys are indices into the plan. Raises InvalidArgument if a gradient's size or dtype
        differs from the plan. Gradients on a GPU are read after the work queued on `stream`, which
        is a native handle, or None for the default stream.

        The first call of a new step commits the step before. States kept for restore() are dropped.
        """
        for index, data in bucket.items():
            one = self.gradients[index]
            if (data.count, data.dtype) != (math.prod(one.shape), one.dtype):
                raise InvalidArgument(f"gradient {one.name} has the wrong size or dtype")
            stream = stream or (LEGACY_STREAM if one.on_device else None)
        words = [word for index, data in bucket.items() for word in (index, data.pointer or 0)]
        table, handle = (ctypes.c_size_t * len(words))(*words), ctypes.c_void_p()
        arguments = table, len(bucket), stream, ctypes.byref(handle)
        self._submitting = bucket  # a signal handler may raise before a Work holds the arrays
        call("exchange_submit_bucket", self._handle, *arguments)
        work = Work(handle, None, list(bucket.values()))
        self._submitting = None
        _profiler.end(begin_span(bucket.values()), work)
        return work

    def skip_rest(self) -> None:
        """Declares that the gradients not yet submitted have no values in this step.

        It does not block, and their residuals are kept. All ranks must skip the same ones, or the
        step fails with Mismatch.
        """
        call("exchange_skip_rest", self._handle)

    def hold_deadlines(self, is_held: bool) -> None:
        """Keeps gradients that are sent on a guess from timing out, while `is_held`. Any thread."""
        if self.gradients:
            call("exchange_hold_deadlines", self._handle, is_held)

    def set_aside(self, index: int) -> Work:
        """Returns a Work that ends when the library no longer uses a submitted gradient's memory.

        If progress_of() then says that the gradient lacks memory, it needs give_memory() to end.
        """
        handle = ctypes.c_void_p()
        call("exchange_set_aside", self._handle, index, ctypes.byref(handle))
        return Work(handle, None, [])

    def progress_of(self, index: int) -> WaitingGradient:
        """Returns how far a gradient is whose Work of set_aside() has ended."""
        found = WaitingGradient()
        call("exchange_waiting", self._handle, index, ctypes.byref(found))
        return found

    def give_memory(self, index: int, data: Array, stream: int | None = None) -> None:
        """Gives a gradient that lacks memory the place for its result. The caller keeps it."""
        stream = stream or (LEGACY_STREAM if self.gradients[index].on_device else None)
        call("exchange_give_memory", self._handle, index, data.pointer, stream)

    def commit(self) -> None:
        """Waits for the step's reductions, ends the step, and keeps its new residuals.

        It raises if a reduction has failed, or if only some of the gradients were submitted or
        skipped. After a failure, call rollback().
        """
        call("exchange_commit", self._handle)

    def commit_without(self, indices: Sequence[int]) -> None:
        """Does what commit() does, but these gradients keep their earlier state, on all ranks."""
        table = (ctypes.c_size_t * len(indices))(*indices)
        call("exchange_commit_without", self._handle, table, len(indices))

    def rollback(self) -> None:
        """Discards the current step and restores the earlier residuals. Call it on all ranks."""
        call("exchange_rollback", self._handle)

    # ---- going on without state ----

    def _describe_state(self) -> tuple[bool, bool]:
        """Returns `remembers` and `can_drop_state`."""
        answers = ctypes.c_int(), ctypes.c_int()
        call("exchange_describe_state", self._handle, *map(ctypes.byref, answers))
        return bool(answers[0]), bool(answers[1])

    @property
    def remembers(self) -> bool:
        """Whether a compressor keeps values between steps, so that each result must count once."""
        return self._describe_state()[0]

    @property
    def can_drop_state(self) -> bool:
        """Whether no compressor's state defines the update, as that of dgc or demo does."""
        return self._describe_state()[1]

    def drop_state(self) -> list[dict[str, bytearray]]:
        """Commits, and goes on without state, in this plan and all later ones. Collective.

        It returns what to add to the gradients of each of the next applied updates, in fp32 and by
        name. That has the present loss scale. Gradients on a GPU must be on the current one.
        """
        call("exchange_drop_state", self._handle)
        updates: list[dict[str, bytearray]] = []
        asked = dict(enumerate(self.gradients))
        while found := {i: values for i in asked if (values := self._take_owed(i))}:
            updates.append({self.gradients[i].name: values for i, values in found.items()})
            asked = {index: asked[index] for index in found}
        if (marked := self._marked) is not None:
            self._marked, (add, *state) = None, marked
            for update in self._owed_by(*state):
                for name, values in update.items():
                    add(updates[0][name], values)
        return updates

    def owe_marked_state(self, add: Callable[[bytearray, bytearray], object]) -> None:
        """Lets the next drop_state() include what was owed at mark(), through add(result, that)."""
        if self.remembers:
            self._marked = add, self.save_committed(), self.velocities(commits=False)

    def _owed_by(self, saved: Saved, velocities: Any) -> list[dict[str, bytearray]]:
        """Returns what drop_state() would have returned in an earlier state. Collective."""
        (communicator, options), other = self._setup, KeptExchange()
        living = communicator()
        assert living is not None
        other.replan(living, self.gradients, options._replace(is_probe=True, fetchable=False))
        try:
            other.load([saved])
            for index, gradient in enumerate(self.gradients):
                if (values := velocities.get(gradient.name)) is not None:
                    call(
                        "exchange_set_velocity",
                        other._handle,
                        index,
                        view(values, "values").pointer,
                    )
            return other.drop_state()
        finally:
            other.close()

    def _take_owed(self, index: int) -> bytearray | None:
        """Returns the next addend to a gradient after drop_state(), if there is one."""
        values = bytearray(4 * math.prod(self.gradients[index].shape))
        arguments = index, view(values, "values").pointer
        is_owed = values and get("exchange_take_owed", self._handle, ctypes.c_int, *arguments)
        return values if is_owed else None

    # ---- state ----

    def _between_steps(self, name: str, *arguments: Any) -> None:
        """Waits for and commits the current step, then calls tersum_`name`(handle, *arguments)."""
        self.commit()
        call(name, self._handle, *arguments)

    def _saved_by(self, name: str) -> bytearray:
        """Returns the bytes that tersum_`name`() writes."""
        size = ctypes.c_size_t()
        call(name, self._handle, None, 0, ctypes.byref(size))
        own = bytearray(size.value)
        call(name, self._handle, view(own, "bytes").pointer, size, ctypes.byref(size))
        return own

    def save(self) -> bytearray:
        """Returns this rank's residuals and step number as bytes, of the same size in each step.

        It commits the current step first. If a state of this rank and world size was loaded or kept
        for restore(), and nothing was submitted or scaled since, it returns a copy of that instead.
        """
        if self.holds_step:
            return self.save_committed()
        if self.gradients:
            self.commit()
        return self._saved_by("exchange_save")

    def save_committed(self) -> bytearray:
        """Returns the copy, or else the state before the current step. That step stays open."""
        return self._saved_by("exchange_save_committed")

    def with_velocity(self) -> dict[str, Planned]:
        """Returns the gradients whose compressors' momentum the library undoes, by name."""
        momenta = self.momenta()
        return {g.name: g for g in self.gradients if g.undoes_momentum and momenta[g.name]}

    def velocities(self, commits: bool = True) -> dict[str, bytearray]:
        """Returns copies of their velocities in their own dtypes, which are equal on all ranks.

        They go with the result of save(), or unless `commits` with that of save_committed().
        """
        found = self.with_velocity()
        if found and commits and not self.holds_step:
            self.commit()
        return read_velocities(self.gradients, found, "exchange", self._handle) if found else {}

    def set_velocities(self, given: Mapping[str, Array]) -> None:
        """Commits, and overwrites the velocities by arrays in host memory. Others become zero."""
        if found := self.with_velocity():
            self.commit()
            write_velocities(self.gradients, found, given, "exchange", self._handle)

    def offer_state(self) -> None:
        """Does for the present plan what the option `fetchable` does. It may be collective."""
        if self.gradients:
            call("exchange_offer_state", self._handle)
        if self.is_stateful:
            _fetch.finish_at_exit()

    def fetch(self, exact: bool = False, factor: float = 1.0, limit: float = 0.0) -> _fetch.Fetched:
        """Commits the current step, and returns what this rank writes to a checkpoint.

        That is its own state. On rank 0 the other ranks' follow, or one merged state of all, or
        the reason why they are missing. It needs the option `fetchable`, and is not collective.

        exact: If True, the states are merged only if they would not fit the memory that is free.
        factor: The copies are as after scale_residuals(factor).
        limit: The seconds that it may take. With 0 it waits as long as bytes keep arriving.
        """
        if not self.holds_step:
            self.commit()
        deadlines = _fetch.deadlines(limit)
        return _fetch.states_from("exchange_fetch", self._handle, exact, factor, deadlines)

    def load(self, saved: Sequence[Saved], takes_over: bool = False) -> None:
        """Commits the current step, and loads results of save() into the current plan.

        saved: this rank's own state alone, or the states of all ranks of a job of any size. They
            are kept until the next submit(), so that restore() can load them into another plan.
        takes_over: whether saved[0] is this process's own state, from whatever rank and world size.
            It is then not kept, and the steps count from 0. Use it only before the first step. A
            rank without a state passes [].

        It is collective if the ranks of a host share their residuals. Velocities become zero, and
        the loss scale unknown. Raises InvalidArgument if the bytes do not fit.
        """
        self.mark()
        data, sizes, count = table_of(saved or [b""] if takes_over else saved)
        if takes_over:
            return self._between_steps("exchange_take_over", data[0], sizes[0])
        if count == 1 and about(saved[0]).size > 1:
            self._between_steps("exchange_load", data[0], sizes[0])
        else:
            self._between_steps("exchange_load_all", data, sizes, count)
        self.waiting = saved

    def set_residuals(self, residuals: Mapping[str, Array]) -> None:
        """Sets this rank's residuals to fp32 arrays in host memory, by gradient name.

        Those of other gradients become zero. It commits the current step first, and drops the
        states kept for restore(). It is collective if the ranks of a host share their residuals.
        """
        self.mark()
        given = [Residual(name.encode(), one.pointer, one.count) for name, one in residuals.items()]
        self._between_steps("exchange_set_residuals", (Residual * len(given))(*given), len(given))

    def scale_residuals(self, factor: float) -> None:
        """Commits the current step, and multiplies residuals and velocities by `factor` > 0.

        Call it on all ranks. Without a plan it does nothing.
        """
        if self.gradients:
            self._between_steps("exchange_scale_residuals", factor)

    @property
    def loss_scale(self) -> float | None:
        """The loss scale that the state has. It is None until it is reported, and after load()."""
        return float(self._progress().loss_scale) or None

    def set_loss_scale(self, scale: float) -> None:
        """Reports the scale of the gradients that follow, on all ranks, before a step's submit().

        If it has changed, the library commits the current step, and rescales all state.
        """
        call("exchange_set_loss_scale", self._handle, scale)

    def set_step(self, step: int) -> None:
        """Commits the current step, and sets the number of the next. Use the same on all ranks.

        The compressors' random numbers and warm-up schedules depend on that number.
        """
        self._between_steps("exchange_set_step", step)

    def reset(self) -> None:
        """Drops all residuals and other compressor state, including what is kept for restore().

        It commits the current step first, and then counts steps from 0. Call it on all ranks.
        """
        self.mark()
        if self.gradients:
            self._between_steps("exchange_reset")
        self.forget()

    __del__ = destructor("exchange_destroy", "_made")
