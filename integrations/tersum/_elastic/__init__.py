"""Binds the C interface's elastic job for the framework front ends."""

from __future__ import annotations

import ctypes
import math
import traceback
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any, NamedTuple

from .. import _library
from .._communicator import _configuration
from .._library import call, get
from .._unused import note_exchange

Write = Callable[[memoryview], None]


class Step(NamedTuple):
    """Describes one step of an elastic job, before it begins or after it has finished.

    number: how many steps the job has completed before this one.
    epoch: a number that grows when the membership changes. It is not an epoch of the data.
    id: this process's member id.
    members: the ids of the members that take part, the oldest first.
    late: after the step, the members that were too late. Their gradients count in a later step.
    is_over: before the step, whether the job has gone on without this rank, which only replays it.
    """

    number: int
    epoch: int
    id: int
    members: tuple[int, ...]
    late: tuple[int, ...] = ()
    is_over: bool = False


class ElasticJob:
    """Averages gradients over the members of a job that ranks may join and leave at any time.

    A member is one process, or several ranks that join and leave together. An exception in a
    callback is raised again to the caller. tersum/elastic_job.hpp describes each call in full.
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
        """Starts to listen for other ranks. The first begin_step() joins the job.

        save: returns the size of the training state in bytes, and a function that writes the state
            into a zeroed buffer of that size. It is called when another rank needs the state.
        load: replaces the training state by what `save` has written on another member.
        listen: the "host:port" of this process. By default it takes a free port.
        join: comma-separated addresses of members. By default it uses TERSUM_ROOT, or else starts a
            new job.
        min_ranks: with fewer ranks the job waits. Below 1 it raises InvalidArgument.
        hash_state: returns a hash of the training state. With it the members keep stepping while a
            new rank gets the state, and that rank replays the steps that it has missed.
        grace_ms: how long a step waits for the slowest ranks; 0 is no limit. It needs `hash_state`.
        member: a Communicator of the ranks that join and leave together, which all make this call.
        settings: TERSUM_* settings in lower case, such as timeout_ms=5000.

        The buffers that the writing function and `load` get belong to the library, and are valid
        only until they return.
        """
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
        undone: Container[str] = (),
    ) -> int:
        """Declares gradients that are averaged together, and returns their exchange number, from 0.

        Call it before the first step, alike on all ranks.

        gradients: the shape and the dtype code of each, by name, in the order of the forward pass.
            A name in parentheses marks the front end's own data, which is never compressed and is
            in host memory.
        compressor, rules: if empty, TERSUM_COMPRESSOR and TERSUM_COMPRESSOR_RULES apply.
        on_device: whether all other gradients are on the current GPU.
        undone: the gradients whose results are gradients, even if their compressors have momentum.
        """
        described = (_library.Gradient * len(gradients))()
        for position, (name, (shape, dtype)) in enumerate(gradients.items()):
            one, count = described[position], math.prod(shape)
            one.key, one.count, one.dtype, one.position = name.encode(), count, dtype, position
            one.shape, one.dimensions = (ctypes.c_size_t * len(shape))(*shape), len(shape)
            one.compressor = b"none" if name.startswith("(") else None
            one.on_device = on_device and not name.startswith("(")
            one.undoes_momentum = name in undone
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
        """Returns the momentum that the compressor of gradient `index` applies, or 0 if none.

        `exchange` is a result of add_exchange().
        """
        return float(get("elastic_momentum", self.handle, ctypes.c_double, exchange, index))

    def _call(self, name: str, *arguments: Any) -> None:
        """Calls tersum_`name`(handle, *arguments), and raises its error.

        If one of the Python callbacks made it fail, that callback's exception is raised instead.
        """
        try:
            call(name, self.handle, *arguments)
        except _library.Error:
            if self._raised:
                raise self._raised.pop() from None
            raise

    def _step(self, name: str) -> Step:
        """Calls a C function that fills an ElasticStep, and returns that as a Step."""
        step = _library.ElasticStep()
        self._call(name, ctypes.byref(step))
        members, late = step.members[: step.member_count], step.late[: step.late_count]
        return Step(step.number, step.epoch, step.id, (*members,), (*late,), bool(step.is_over))

    def begin_step(self) -> Step:
        """Begins a step, and returns it with the members that share its work.

        Joining ranks are admitted here. It blocks while the job has fewer than `min_ranks` ranks,
        and may call the `save` and `load` callbacks.
        """
        return self._step("elastic_begin_step")

    def set_check(self, number: int) -> None:
        """Sets a checksum of the caller's choice, which every later step compares between ranks.

        It is `number` modulo 2**64. On a rank whose checksum differs from the majority's,
        finish_step() raises Mismatch.
        """
        call("elastic_set_check", self.handle, number % 2**64)

    def wait_for_all(self) -> None:
        """Makes the next finish_step() wait also for ranks that are slow or still catching up.

        This call does not block. Make it on all ranks alike.
        """
        call("elastic_wait_for_all", self.handle)

    def submit(self, exchange: int, index: int, pointer: int, stream: int | None = None) -> None:
        """Hands over the gradient at `pointer` to be averaged in place, without waiting for others.

        exchange, index: a result of add_exchange(), and the gradient's position in that call.
        stream: for GPU memory, the native handle of the stream after whose work it is read.

        The memory must match its declaration, and stay untouched until finish_step() has returned.
        """
        call("elastic_submit", self.handle, exchange, index, pointer, stream)

    def skip(self, exchange: int) -> None:
        """Declares, in place of all submit() calls, that this rank has no gradients for this step.

        `exchange` is a result of add_exchange(). The rank makes no update, and gets the others'
        training state in the next begin_step().
        """
        call("elastic_skip", self.handle, exchange)

    def finish_step(self) -> Step:
        """Blocks until the submitted gradients hold the members' average, and returns the step.

        If its `members` is empty, the step has not counted: the gradients are unchanged, and this
        rank joins again when the next step begins.
        """
        return self._step("elastic_finish_step")

    def finished_step(self) -> Step | None:
        """Returns the step that was finished last, or None if there is none or another has begun.

        It serves callers whose ModelSync finishes the steps, so that they never call finish_step().
        """
        step = self._step("elastic_finished_step")
        return step if step.id else None

    def scale_residuals(self, exchange: int, factor: float) -> None:
        """Multiplies the error-feedback residuals by `factor` before their next use.

        `exchange`, a result of add_exchange(), selects the gradients.
        """
        call("elastic_scale_residuals", self.handle, exchange, factor)

    @property
    def has_state(self) -> bool:
        """Whether any compressor keeps state between steps."""
        return bool(get("elastic_has_state", self.handle, ctypes.c_int))

    def save(self) -> bytes:
        """Returns this rank's residuals and step numbers as bytes. Call it between steps."""
        data, size = ctypes.c_void_p(), ctypes.c_size_t()
        call("elastic_save", self.handle, ctypes.byref(data), ctypes.byref(size))
        return _bytes_at(data.value, size.value)

    def load(self, saved: Sequence[bytes], of_this_rank: bool) -> None:
        """Restores the step numbers or the residuals from results of save() in an earlier job.

        Before the first begin_step() it takes only the step numbers. After that, and before any
        submit(), it sets this rank's residuals to the sum of those in `saved`. All members must
        make that second call, with the same `of_this_rank`. Raises InvalidArgument if the bytes do
        not fit.

        of_this_rank: whether each member passes exactly what its own rank saved in a job of this
            size. The run then continues bitwise identically.
        """
        data = (ctypes.c_char_p * len(saved))(*saved)
        sizes = (ctypes.c_size_t * len(saved))(*map(len, saved))
        self._call("elastic_load", data, sizes, len(saved), of_this_rank)

    def gather(self, own: bytes) -> list[bytes]:
        """All-gathers `own` between steps, and returns the members' bytes in no fixed order.

        It blocks until each other member has called it, or has submitted a gradient and so is left
        out. If the membership changes meanwhile, the result may hold only this rank's bytes.
        """
        return self._parts_of("elastic_gather", own, len(own))

    def fetch(self) -> list[bytes]:
        """On the first member, returns what save() gives on the others, which make no call for it.

        Call it between steps. The list is empty elsewhere, without state, or unless all answer.
        """
        return self._parts_of("elastic_fetch")

    def _parts_of(self, name: str, *arguments: Any) -> list[bytes]:
        """Calls tersum_`name`(), whose last arguments get a list of parts, and returns copies."""
        data, sizes = ctypes.POINTER(ctypes.c_void_p)(), ctypes.POINTER(ctypes.c_size_t)()
        count = ctypes.c_size_t()
        results = ctypes.byref(data), ctypes.byref(sizes), ctypes.byref(count)
        self._call(name, *arguments, *results)
        return [_bytes_at(data[i], sizes[i]) for i in range(count.value)]

    def leave(self) -> None:
        """Hands this rank's residuals to a rank that stays, and leaves the job, between steps.

        It blocks until the others have submitted a gradient or leave too, and may call the `save`
        and `load` callbacks. It does nothing if this rank is already out of the job.
        """
        self._call("elastic_leave")

    def abort(self) -> None:
        """Makes a call that blocks in another thread, and all later ones, raise Aborted."""
        call("elastic_abort", self.handle)

    def statistics(self) -> dict[str, int]:
        """Returns this rank's counters by name.

        They are steps, sent_bytes, link_sent_bytes (those to other hosts), dense_bytes (what it
        would have sent uncompressed), slices (the pieces in which gradients were sent), and
        overdrawn_slices (those that exceeded the limit of bytes in flight).
        """
        counters = _library.ExchangeStatistics(size=ctypes.sizeof(_library.ExchangeStatistics))
        call("elastic_get_statistics", self.handle, ctypes.byref(counters))
        return {field[0]: getattr(counters, field[0]) for field in counters._fields_[1:]}

    def close(self) -> None:
        """Frees the library's job. Without leave() before, the others see this rank as lost."""
        handle, self.handle = self.handle, None
        if handle:
            call("elastic_destroy", handle)

    __del__ = _library.destructor("elastic_destroy", "handle")


def _memory_at(address: int | None, size: int) -> memoryview:
    """Returns a writable view of `size` bytes at `address`, or an empty one if that is null."""
    if not (address and size):
        return memoryview(bytearray())
    return memoryview((ctypes.c_char * size).from_address(address)).cast("B")


def _bytes_at(address: int | None, size: int) -> bytes:
    """Returns a copy of `size` bytes at `address`, or b"" if that is null."""
    return bytes(_memory_at(address, size))


def _guarded(function: Callable[..., None], raised: list[BaseException]) -> Callable[..., int]:
    """Wraps `function` as a C callback that returns 0, or 1 after an exception.

    The callback drops its first argument, C's user pointer. It appends an exception to `raised`.
    """

    def callback(_: int, *arguments: Any) -> int:
        """Calls `function`, and returns 0, or 1 after appending its exception to `raised`."""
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
    """Wraps `hash_state` as the C callback that yields a 64-bit hash of the training state.

    If `hash_state` raises, the callback appends the exception to `raised` and reports a failure.
    """

    def on_hash(result: Any) -> None:
        """Stores the training state's hash, modulo 2**64, through the C pointer `result`."""
        result[0] = hash_state() % 2**64

    return _library.HashState(_guarded(on_hash, raised))


def _callbacks(
    save: Callable[[], tuple[int, Write]],
    load: Callable[[memoryview], None],
    raised: list[BaseException],
) -> tuple[Any, Any, Any]:
    """Returns three C callbacks, which get the training state's size, write the state, and load it.

    save: returns the state's size, and a function that writes it into a buffer of that size.
    load: replaces the state by the bytes in a buffer.
    raised: gets the exception if one of these raises. The callback then reports a failure.
    """
    pending: list[Write] = []

    def on_save(_: Any, size: Any) -> None:
        """Calls `save`, stores the state's size through the C pointer, and keeps the writer."""
        size[0], write = save()
        pending[:] = [write]

    def on_write(data: int, size: int) -> None:
        """Has the writer from on_save() fill the `size` bytes at the address `data`."""
        pending.pop()(_memory_at(data, size))

    def on_load(data: int, size: int) -> None:
        """Passes a view of the `size` bytes at the address `data` to `load`."""
        load(_memory_at(data, size))

    return (
        _library.SaveState(_guarded(on_save, raised)),
        _library.WriteState(_guarded(on_write, raised)),
        _library.LoadState(_guarded(on_load, raised)),
    )
