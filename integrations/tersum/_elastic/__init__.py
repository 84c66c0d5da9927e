"""ElasticJob of the C interface, for front ends."""

from __future__ import annotations

import ctypes
import math
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from .. import _library
from .._communicator import _configuration
from .._library import call, get
from .._unused import note_exchange

Write = Callable[[memoryview], None]


class Step(NamedTuple):
    """Who makes a step, or has made it."""

    number: int
    epoch: int
    id: int
    members: tuple[int, ...]
    late: tuple[int, ...] = ()
    is_over: bool = False


class ElasticJob:
    """Averages arrays over the ranks that are there.

    tersum/elastic_job.hpp describes each call. What the callbacks raise reaches the caller.
    `member` is a Communicator of the ranks that are one member together.

    `save` returns the size of the state, and a function that writes it into so many zero bytes.
    That function and `load` get the library's own memory, which is valid only until they return.
    """

    handle: Any = None

    def __init__(
        self,
        save: Callable[[], tuple[int, Write]],
        load: Callable[[memoryview], None],
        listen: str = "",
        join: str = "",
        min_ranks: int = 1,
        hash_state: Callable[[], int] | None = None,
        grace_ms: int = 0,
        member: Any = None,
        **settings: Any,
    ) -> None:
        if min_ranks < 1:
            raise _library.InvalidArgument(f"min_ranks is {min_ranks}: it must be at least 1")
        self._raised: list[BaseException] = []
        on_save, on_write, on_load = _callbacks(save, load, self._raised)
        self._options = _library.ElasticOptions(
            ctypes.sizeof(_library.ElasticOptions),
            listen.encode(),
            join.encode(),
            min_ranks,
            on_save,
            on_load,
            None,
            _hash_callback(hash_state, self._raised) if hash_state else _library.HashState(),
            grace_ms,
            on_write,
        )
        handle, address = ctypes.c_void_p(), ctypes.c_char_p()
        with _configuration(settings) as config:
            options, made = ctypes.byref(self._options), ctypes.byref(handle)
            if member is None:
                call("elastic_create", options, config, made)
            else:
                call("elastic_create_member", options, member.handle, config, made)
        self.handle = handle
        call("elastic_address", handle, ctypes.byref(address))
        self.address = (address.value or b"").decode()

    def add_exchange(
        self,
        gradients: Mapping[str, tuple[tuple[int, ...], int]],
        compressor: str = "",
        rules: str = "",
        on_device: bool = False,
    ) -> int:
        """`gradients`: shape and number of the element type, by name, in the forward order.

        Those with a name in parentheses are the front end's own: never compressed, and in
        host memory. With `on_device` the others are on the current GPU.
        """
        described = (_library.Gradient * len(gradients))()
        for position, (name, (shape, dtype)) in enumerate(gradients.items()):
            one, count = described[position], math.prod(shape)
            one.key, one.count, one.dtype, one.position = name.encode(), count, dtype, position
            one.shape, one.dimensions = (ctypes.c_size_t * len(shape))(*shape), len(shape)
            one.compressor = b"none" if name.startswith("(") else None
            one.on_device = on_device and not name.startswith("(")
        options = _library.ExchangeOptions(
            size=ctypes.sizeof(_library.ExchangeOptions),
            compressor=compressor.encode() or None,
            compressor_rules=rules.encode() or None,
        )
        arguments = described, len(described), ctypes.byref(options)
        number: int = get("elastic_add_exchange", self.handle, ctypes.c_size_t, *arguments)
        note_exchange(compressor, rules)
        return number

    def momentum(self, exchange: int, index: int) -> float:
        """That the compressor of a gradient applies."""
        return float(get("elastic_momentum", self.handle, ctypes.c_double, exchange, index))

    def _call(self, name: str, *arguments: Any) -> None:
        try:
            call(name, self.handle, *arguments)
        except _library.Error:
            if self._raised:
                raise self._raised.pop() from None
            raise

    def _step(self, name: str) -> Step:
        step = _library.ElasticStep()
        self._call(name, ctypes.byref(step))
        members, late = step.members[: step.member_count], step.late[: step.late_count]
        return Step(step.number, step.epoch, step.id, (*members,), (*late,), bool(step.is_over))

    def begin_step(self) -> Step:
        """Lets newcomers in, and says among whom the step's work is divided."""
        return self._step("elastic_begin_step")

    def set_check(self, number: int) -> None:
        """A hash of what must be equal on all ranks."""
        call("elastic_set_check", self.handle, number % 2**64)

    def wait_for_all(self) -> None:
        """The next step to be finished waits for ranks that are slow or behind, too."""
        call("elastic_wait_for_all", self.handle)

    def submit(self, exchange: int, index: int, pointer: int, stream: int | None = None) -> None:
        """Hands memory over that is as it was declared, and lives until finish_step()."""
        call("elastic_submit_on", self.handle, exchange, index, pointer, stream)

    def skip(self, exchange: int) -> None:
        """This rank has nothing for the step."""
        call("elastic_skip", self.handle, exchange)

    def finish_step(self) -> Step:
        """Waits for the average. Without members the step has not counted here."""
        return self._step("elastic_finish_step")

    def finished_step(self) -> Step | None:
        """The last one, as a sync round has finished it; None if another one has begun."""
        step = self._step("elastic_finished_step")
        return step if step.id else None

    def scale_residuals(self, exchange: int, factor: float) -> None:
        """Before the exchange's next step."""
        call("elastic_scale_residuals", self.handle, exchange, factor)

    @property
    def has_state(self) -> bool:
        """Whether a compressor remembers anything between steps."""
        return bool(get("elastic_has_state", self.handle, ctypes.c_int))

    def save(self) -> bytes:
        """This rank's residuals and step numbers."""
        data, size = ctypes.c_void_p(), ctypes.c_size_t()
        call("elastic_save", self.handle, ctypes.byref(data), ctypes.byref(size))
        return _bytes_at(data.value, size.value)

    def load(self, saved: Sequence[bytes], of_this_rank: bool) -> None:
        """Before the first step it takes the step numbers, and in it the residuals."""
        data = (ctypes.c_char_p * len(saved))(*saved)
        sizes = (ctypes.c_size_t * len(saved))(*map(len, saved))
        self._call("elastic_load", data, sizes, len(saved), of_this_rank)

    def gather(self, own: bytes) -> list[bytes]:
        """The bytes of all members that call it."""
        data, sizes = ctypes.POINTER(ctypes.c_void_p)(), ctypes.POINTER(ctypes.c_size_t)()
        count = ctypes.c_size_t()
        results = ctypes.byref(data), ctypes.byref(sizes), ctypes.byref(count)
        self._call("elastic_gather", own, len(own), *results)
        return [_bytes_at(data[i], sizes[i]) for i in range(count.value)]

    def leave(self) -> None:
        """Hands the residuals over, and leaves."""
        self._call("elastic_leave")

    def abort(self) -> None:
        """Ends a call that waits in another thread."""
        call("elastic_abort", self.handle)

    def statistics(self) -> dict[str, int]:
        """Counters: steps, sent_bytes, dense_bytes, slices, overdrawn_slices, link_sent_bytes."""
        counters = _library.ExchangeStatistics(size=ctypes.sizeof(_library.ExchangeStatistics))
        call("elastic_get_statistics", self.handle, ctypes.byref(counters))
        return {field[0]: getattr(counters, field[0]) for field in counters._fields_[1:]}

    def close(self) -> None:
        """Frees it."""
        handle, self.handle = self.handle, None
        if handle:
            call("elastic_destroy", handle)

    def __del__(self) -> None:
        self.close()


def _memory_at(address: int | None, size: int) -> memoryview:
    if not (address and size):
        return memoryview(bytearray())
    return memoryview((ctypes.c_char * size).from_address(address)).cast("B")


def _bytes_at(address: int | None, size: int) -> bytes:
    return bytes(_memory_at(address, size))


def _guarded(function: Callable[..., None], raised: list[BaseException]) -> Callable[..., int]:
    """Makes a callback for the library, which keeps what the function raises."""

    def callback(_: int, *arguments: Any) -> int:
        try:
            function(*arguments)
        except BaseException as error:
            # The frames' variables may point into memory that the library is about to free.
            traceback.clear_frames(error.__traceback__)
            raised.append(error)
            return 1
        return 0

    return callback


def _hash_callback(hash_state: Callable[[], int], raised: list[BaseException]) -> Any:
    def on_hash(result: Any) -> None:
        result[0] = hash_state() % 2**64

    return _library.HashState(_guarded(on_hash, raised))


def _callbacks(
    save: Callable[[], tuple[int, Write]],
    load: Callable[[memoryview], None],
    raised: list[BaseException],
) -> tuple[Any, Any, Any]:
    pending: list[Write] = []

    def on_save(_: Any, size: Any) -> None:
        size[0], write = save()
        pending[:] = [write]

    def on_write(data: int, size: int) -> None:
        pending.pop()(_memory_at(data, size))

    def on_load(data: int, size: int) -> None:
        load(_memory_at(data, size))

    return (
        _library.SaveState(_guarded(on_save, raised)),
        _library.WriteState(_guarded(on_write, raised)),
        _library.LoadState(_guarded(on_load, raised)),
    )
