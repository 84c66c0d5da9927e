"""Wraps the gradient exchange that PyTorch, DeMo, Horovod and JAX share.

tersum/c_exchange.h describes each call of the library.
"""

from __future__ import annotations

import ctypes
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .._arrays import Array, view
from .._communicator import LEGACY_STREAM, Communicator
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
from .checkpoint import Saved, about, copy_of
from .sizes import Slices, slices_of


class Planned(NamedTuple):
    """Describes one gradient of a plan, which is the list of gradients that an exchange handles."""

    name: str
    shape: tuple[int, ...]
    dtype: int  # a code from DTYPES
    position: int  # its place in the order of the forward pass
    on_device: bool = False
    owner: int = -1  # the only rank that gets the result; with -1 all ranks get it
    compressor: str = ""  # overrides all options and settings


class Options(NamedTuple):
    """Holds the options of a gradient exchange. For an empty string the TERSUM_* settings apply."""

    compressor: str = ""
    rules: str = ""  # in the format of TERSUM_COMPRESSOR_RULES
    sums: bool = False
    momentum: float = 0.0
    by_host: bool = False  # the ranks of a host share their residuals
    # Adjacent gradients are fused up to this size. With 0 the settings decide.
    bucket_bytes: int = 0
    relay_sums: bool = False  # the other hosts add a gradient up for its owner
    sums_on_gpus: bool = False  # on one host, the GPUs add it up for its owner
    payloads_wait: bool = False  # in host memory, if the plan allows that; see set_aside()
    slice_bytes: int = 0  # With 0 the settings decide, also on the credit.
    credit_bytes: int = 0
    is_probe: bool = False  # Its rounds are no training steps.
    fetchable: bool = False  # Rank 0 can get all ranks' state by fetch().


def described(one: Planned) -> Gradient:
    """Converts a gradient's description to the struct of the C interface."""
    kind = math.prod(one.shape), one.dtype, one.position, one.compressor.encode() or None
    shape = (ctypes.c_size_t * len(one.shape))(*one.shape)
    return Gradient(one.name.encode(), *kind, one.on_device, one.owner + 1, shape, len(shape))


class KeptExchange:
    """A compressed reduction of a list of gradients (its plan) that keeps state across plans.

    Its residuals and counters survive a change of the plan or of the ranks: call replan() and then
    restore(). Results overwrite the submitted gradients. Methods that read or change the
    compressors' state commit the current step first.
    """

    _handle: Any = None
    holds_step = False  # While it is set, a save leaves the current step out, and open.
    _submitting: Mapping[int, Array] | None = None

    def __init__(self) -> None:
        """Starts without gradients or a library object. replan() provides both."""
        self.gradients: list[Planned] = []
        # Saved states for restore(). They are kept until the next step, in case of another plan.
        self.waiting: list[Saved] = []
        self._factor = 1.0  # The residuals have been scaled by this since `waiting` was set.
        self._rank_and_size = (0, 0)
        self._has_run = self.payloads_wait = False
        self._old_counts: Counter[str] = Counter()

    # ---- plans ----

    def release(self) -> None:
        """Frees the library's exchange, and keeps its residuals in host memory for restore().

        Saving commits the current step first. It saves nothing if the exchange is unused, or if
        states already await restore(). If rank 0 may fetch, it waits until rank 0 has come here.
        """
        if self._has_run and not self.waiting:
            self.waiting, self._factor = [self.save_plan()], 1.0
        if self._handle:
            call("exchange_withdraw_state", self._handle, _fetch.linger_milliseconds())
        self.close()

    def close(self) -> None:
        """Frees the library's exchange without saving its residuals. The counters are kept.

        It returns once the library no longer uses the gradients that were in flight.
        """
        self._old_counts = self.counters()
        handle, self._handle, self.gradients, self._has_run = self._handle, None, [], False
        call("exchange_destroy", handle)

    def replan(
        self, communicator: Communicator, gradients: Sequence[Planned], options: Options
    ) -> None:
        """Replaces the library's exchange by one for `gradients`, or by none if that is empty.

        The old residuals are saved, but reach the new exchange only through restore(). This call is
        collective and blocks, unless `gradients` is empty. Gradients on a GPU must be on the
        current one.
        """
        self.release()  # the residuals of two plans may not fit on the GPU together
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
        handle = ctypes.c_void_p()
        arguments = table, len(table), ctypes.byref(chosen), ctypes.byref(handle)
        call("exchange_create", communicator.handle, *arguments)
        self._handle, self.gradients = handle, list(gradients)
        self.payloads_wait = options.payloads_wait and bool(
            get("exchange_let_payloads_wait", handle, ctypes.c_int)
        )
        self._rank_and_size = communicator.rank, communicator.size
        if options.fetchable:
            self.offer_state()
        note_exchange(options.compressor, options.rules)

    def restore(self, takes_over: bool = False) -> None:
        """Loads the states that replan() or release() saved, or load() got, into the new plan.

        Any scale_residuals() since then is applied again. It does nothing without such states or
        without a plan. Like load(), it may be collective.

        takes_over: whether to accept this process's own state whatever its rank and world size
            were. The steps then count from 0.
        """
        if self.waiting and self._handle:
            factor = self._factor
            self.load(self.waiting, takes_over)
            if factor != 1:
                self.scale_residuals(factor)

    def forget(self) -> None:
        """Discards the states kept for restore(), so the next plan starts without residuals."""
        self.waiting, self._has_run = [], False

    @property
    def has_state(self) -> bool:
        """Whether the exchange was used or loaded, or saved states await restore().

        It can be True even with compressors that keep no residuals, since the step number is state
        too. is_stateful tells whether they keep any.
        """
        return self._has_run or bool(self.waiting)

    @property
    def is_stateful(self) -> bool:
        """Whether a compressor of the plan keeps state between steps, such as residuals."""
        return bool(self._handle and get("exchange_has_state", self._handle, ctypes.c_int))

    def momenta(self) -> dict[str, float]:
        """Returns the momentum that each gradient's compressor applies, by gradient name."""
        return {
            one.name: get("exchange_momentum", self._handle, ctypes.c_double, index)
            for index, one in enumerate(self.gradients)
        }

    def is_plan_of(self, saved: Saved) -> bool:
        """Returns whether a state was saved with the present plan, so that load() keeps all of it.

        Raises InvalidArgument if the bytes are not intact.
        """
        data = view(saved, "a saved exchange")
        answer = get("exchange_is_of_plan", self._handle, ctypes.c_int, data.pointer, data.count)
        return bool(answer)

    def slices(self) -> Slices:
        """Returns the sizes with which the library works on the present plan."""
        return slices_of(self._handle)

    def counters(self) -> Counter[str]:
        """Returns this rank's counters, such as steps and sent_bytes, summed over all plans."""
        now = ExchangeStatistics(size=ctypes.sizeof(ExchangeStatistics))
        if self._handle:
            call("exchange_get_statistics", self._handle, ctypes.byref(now))
        return self._old_counts + Counter(
            {one[0]: getattr(now, one[0]) for one in now._fields_[1:]}
        )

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
        self.waiting, self._has_run, self._submitting = [], True, None
        return work

    def skip_rest(self) -> None:
        """Declares that the gradients not yet submitted have no values in this step.

        It does not block, and their residuals are kept. All ranks must skip the same ones, or the
        step fails with Mismatch.
        """
        call("exchange_skip_rest", self._handle)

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

    # ---- state ----

    def _between_steps(self, name: str, *arguments: Any) -> None:
        """Waits for and commits the current step, then calls tersum_`name`(handle, *arguments)."""
        self.commit()
        call(name, self._handle, *arguments)

    def save(self) -> bytearray:
        """Returns this rank's residuals and step number as bytes, of the same size in each step.

        It commits the current step first. If a state of this rank and world size was loaded or kept
        for restore(), and nothing was submitted or scaled since, it returns a copy of that instead.
        """
        # Return loaded bytes unchanged if possible, since a provisional plan merges some residuals.
        for saved in self.waiting:
            if self._factor == 1 and about(saved)[:2] == self._rank_and_size:
                data = view(saved, "a saved exchange")
                return copy_of(data.pointer, data.count)
        return self.save_plan()

    def save_plan(self) -> bytearray:
        """Commits the current step, and returns the library's residuals and step number as bytes.

        Unlike save(), it ignores the states that were loaded or kept for restore().
        """
        if self.holds_step:
            return self.save_committed()
        size = ctypes.c_size_t()
        self._between_steps("exchange_save", None, 0, ctypes.byref(size))
        own = bytearray(size.value)
        self._between_steps("exchange_save", view(own, "bytes").pointer, size, ctypes.byref(size))
        return own

    def save_committed(self) -> bytearray:
        """Waits for the current step, leaves it open, and returns the state from before it."""
        size = ctypes.c_size_t()
        call("exchange_save_committed", self._handle, None, 0, ctypes.byref(size))
        own = bytearray(size.value)
        pointer = view(own, "bytes").pointer
        call("exchange_save_committed", self._handle, pointer, size, ctypes.byref(size))
        return own

    def offer_state(self) -> None:
        """Does for the present plan what the option `fetchable` does. It may be collective."""
        if self._handle:
            call("exchange_offer_state", self._handle)
        if self.is_stateful:
            _fetch.finish_at_exit()

    def fetch(self, exact: bool = False, factor: float = 1.0, limit: float = 0.0) -> _fetch.Fetched:
        """Commits the current step, and returns what this rank writes to a checkpoint.

        That is its own state. On rank 0 the other ranks' follow, or one merged state of all, or
        the reason why they are missing. It needs the option `fetchable`, and is not collective.

        exact: If True, the states are merged only if they would fill half of the host's memory.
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
            It is then not kept, and the steps count from 0. Use it only before the first step.

        It is collective if the ranks of a host share their residuals: with the option by_host, or
        with several GPUs on each of several hosts. Raises InvalidArgument if the bytes do not fit.
        """
        views = [view(one, "a saved exchange") for one in saved]
        data = (ctypes.c_void_p * len(views))(*(one.pointer for one in views))
        sizes = (ctypes.c_size_t * len(views))(*(one.count for one in views))
        if takes_over:
            self._between_steps("exchange_take_over", data[0], sizes[0])
        elif len(saved) == 1 and about(saved[0]).size > 1:
            self._between_steps("exchange_load", data[0], sizes[0])
        else:
            self._between_steps("exchange_load_all", data, sizes, len(views))
        self.waiting, self._has_run, self._factor = [] if takes_over else list(saved), True, 1.0

    def set_residuals(self, residuals: Mapping[str, Array]) -> None:
        """Sets this rank's residuals to fp32 arrays in host memory, by gradient name.

        Those of other gradients become zero. It commits the current step first, and drops the
        states kept for restore(). It is collective if the ranks of a host share their residuals.
        """
        given = [Residual(name.encode(), one.pointer, one.count) for name, one in residuals.items()]
        self._between_steps("exchange_set_residuals", (Residual * len(given))(*given), len(given))
        self.waiting, self._has_run = [], True

    def scale_residuals(self, factor: float) -> None:
        """Commits the current step, and multiplies the residuals by the positive `factor`.

        Call it on all ranks when the scale of the gradients changes. Without a plan it does
        nothing.
        """
        if self._handle:
            self._between_steps("exchange_scale_residuals", factor)
            self._has_run, self._factor = True, self._factor * factor

    def set_step(self, step: int) -> None:
        """Commits the current step, and sets the number of the next. Use the same on all ranks.

        The compressors' random numbers and warm-up schedules depend on that number.
        """
        self._between_steps("exchange_set_step", step)

    def reset(self) -> None:
        """Drops all residuals and other compressor state, including what is kept for restore().

        It commits the current step first, and then counts steps from 0. Call it on all ranks.
        """
        if self._handle:
            self._between_steps("exchange_reset")
        self.forget()

    __del__ = destructor("exchange_destroy")
