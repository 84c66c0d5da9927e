"""The exchange behind PyTorch, DeMo, Horovod and JAX. tersum/c_exchange.h describes each call."""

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
    call,
    get,
)
from .._unused import note_exchange
from .._work import Work
from .checkpoint import Saved, about, copy_of


class Planned(NamedTuple):
    """One gradient of a plan."""

    name: str
    shape: tuple[int, ...]
    dtype: int  # of DTYPES
    position: int
    on_device: bool = False
    owner: int = -1  # the only rank that gets the result; -1: all do
    compressor: str = ""  # beats all options and settings


class Options(NamedTuple):
    """Of a plan. Empty texts leave the choice to the settings."""

    compressor: str = ""
    rules: str = ""  # as TERSUM_COMPRESSOR_RULES has them
    sums: bool = False
    momentum: float = 0.0
    by_host: bool = False  # the ranks of a host share their residuals
    bucket_bytes: int = 0  # neighbours are fused up to this size; 0: as the settings say


def _described(one: Planned) -> Gradient:
    kind = math.prod(one.shape), one.dtype, one.position, one.compressor.encode() or None
    shape = (ctypes.c_size_t * len(one.shape))(*one.shape)
    return Gradient(one.name.encode(), *kind, one.on_device, one.owner + 1, shape, len(shape))


class KeptExchange:
    """Keeps residuals and counters when the plan or the ranks change. Results come in place.

    A change is replan(), then restore(). What reads or changes state ends the step first.
    """

    _handle: Any = None

    def __init__(self) -> None:
        self.gradients: list[Planned] = []
        self.waiting: list[Saved] = []  # for restore(); until the next step, for further plans
        self._factor = 1.0  # by which those have been scaled since they were loaded
        self._place = (0, 0)
        self._has_run = False
        self._earlier: Counter[str] = Counter()

    # ---- plans ----

    def release(self) -> None:
        """Frees the library's exchange. Its residuals wait in host memory."""
        if self._has_run and not self.waiting:
            self.waiting, self._factor = [self.save_plan()], 1.0
        self.close()

    def close(self) -> None:
        """Frees it with its residuals. Returns when it has let go of gradients in flight."""
        self._earlier = self.counters()
        handle, self._handle, self.gradients, self._has_run = self._handle, None, [], False
        call("exchange_destroy", handle)

    def replan(
        self, communicator: Communicator, gradients: Sequence[Planned], options: Options
    ) -> None:
        """Collective, unless there are no gradients. Those on a GPU are on the current one."""
        self.release()  # the residuals of two plans may not fit into a GPU
        if not gradients:
            return
        table = (Gradient * len(gradients))(*map(_described, gradients))
        chosen = ExchangeOptions(
            size=ctypes.sizeof(ExchangeOptions),
            compressor=options.compressor.encode() or None,
            compressor_rules=options.rules.encode() or None,
            op=OPERATORS["sum" if options.sums else "average"],
            bucket_bytes=options.bucket_bytes,
            in_place=True,
            momentum=options.momentum,
            residuals_by_host=options.by_host,
        )
        handle = ctypes.c_void_p()
        arguments = table, len(table), ctypes.byref(chosen), ctypes.byref(handle)
        call("exchange_create", communicator.handle, *arguments)
        self._handle, self.gradients = handle, list(gradients)
        self._place = communicator.rank, communicator.size
        note_exchange(options.compressor, options.rules)

    def restore(self, takes_over: bool = False) -> None:
        """Loads what is waiting."""
        if self.waiting and self._handle:
            factor = self._factor
            self.load(self.waiting, takes_over)
            if factor != 1:
                self.scale_residuals(factor)

    def forget(self) -> None:
        """Lets the next plan start without residuals."""
        self.waiting, self._has_run = [], False

    @property
    def has_state(self) -> bool:
        """Whether a step or load() has left something that a new plan must take over."""
        return self._has_run or bool(self.waiting)

    @property
    def remembers(self) -> bool:
        """Whether a compressor of the plan keeps something between steps, such as residuals."""
        return bool(self._handle and get("exchange_has_state", self._handle, ctypes.c_int))

    def momenta(self) -> dict[str, float]:
        """The momentum that each gradient's compressor applies."""
        return {
            one.name: get("exchange_momentum", self._handle, ctypes.c_double, index)
            for index, one in enumerate(self.gradients)
        }

    def counters(self) -> Counter[str]:
        """Those of the library, over all plans."""
        now = ExchangeStatistics(size=ctypes.sizeof(ExchangeStatistics))
        if self._handle:
            call("exchange_get_statistics", self._handle, ctypes.byref(now))
        return self._earlier + Counter({one[0]: getattr(now, one[0]) for one in now._fields_[1:]})

    # ---- a step ----

    def submit(self, bucket: Mapping[int, Array], stream: int | None = None) -> Work:
        """Starts to replace gradients, given by their indices, by their results."""
        for index, data in bucket.items():
            one = self.gradients[index]
            if (data.count, data.dtype) != (math.prod(one.shape), one.dtype):
                raise InvalidArgument(f"gradient {one.name} has another size or type than planned")
            stream = stream or (LEGACY_STREAM if one.on_device else None)
        words = [word for index, data in bucket.items() for word in (index, data.pointer or 0)]
        table, handle = (ctypes.c_size_t * len(words))(*words), ctypes.c_void_p()
        arguments = table, len(bucket), stream, ctypes.byref(handle)
        call("exchange_submit_bucket", self._handle, *arguments)
        self.waiting, self._has_run = [], True
        return Work(handle, None, list(bucket.values()))

    def skip_rest(self) -> None:
        """The other gradients have no values in this step. Their residuals wait."""
        call("exchange_skip_rest", self._handle)

    def commit(self) -> None:
        """Ends the step, and keeps what it has left over."""
        call("exchange_commit", self._handle)

    def rollback(self) -> None:
        """Goes back to before the step."""
        call("exchange_rollback", self._handle)

    # ---- state ----

    def _between_steps(self, name: str, *arguments: Any) -> None:
        self.commit()
        call(name, self._handle, *arguments)

    def save(self) -> bytearray:
        """This rank's state. The number of bytes does not change with the steps."""
        for saved in self.waiting:  # as they came: a provisional plan merges some residuals
            if self._factor == 1 and about(saved)[:2] == self._place:
                data = view(saved, "a saved exchange")
                return copy_of(data.pointer, data.count)
        return self.save_plan()

    def save_plan(self) -> bytearray:
        """The state of the present plan, whatever is waiting."""
        size = ctypes.c_size_t()
        self._between_steps("exchange_save", None, 0, ctypes.byref(size))
        own = bytearray(size.value)
        self._between_steps("exchange_save", view(own, "bytes").pointer, size, ctypes.byref(size))
        return own

    def load(self, saved: Sequence[Saved], takes_over: bool = False) -> None:
        """What this rank has saved, or all ranks of a job of any size. Collective with by_host.

        takes_over: it is this process's, from whatever rank and job; steps count from 0.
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
        """This rank's become these fp32 values in host memory, and all others zero. As load()."""
        given = [Residual(name.encode(), one.pointer, one.count) for name, one in residuals.items()]
        self._between_steps("exchange_set_residuals", (Residual * len(given))(*given), len(given))
        self.waiting, self._has_run = [], True

    def scale_residuals(self, factor: float) -> None:
        """Multiplies what is left over."""
        if self._handle:
            self._between_steps("exchange_scale_residuals", factor)
            self._has_run, self._factor = True, self._factor * factor

    def set_step(self, step: int) -> None:
        """The next step draws the random numbers of this one."""
        self._between_steps("exchange_set_step", step)

    def reset(self) -> None:
        """Drops all that compressors remember, and counts the steps from 0."""
        if self._handle:
            self._between_steps("exchange_reset")
        self.forget()

    def __del__(self) -> None:
        call("exchange_destroy", self._handle)
