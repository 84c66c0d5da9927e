"""GradientExchange: the gradients of a model, step by step."""

import ctypes

from .._arrays import view
from .._communicator import LEGACY_STREAM
from .._library import (OPERATORS, ExchangeOptions, ExchangeStatistics, Gradient, InvalidArgument, call, choose,
                        destructor, get)
from .._unused import note_exchange
from .._work import Work


class GradientExchange:
    """Averages the gradients of one model over all ranks, the most urgent ones first, compressed if you ask for it.

    gradients: {name: array}, in the order in which the forward pass needs them; types and sizes are taken from the arrays.
    compressor: as "qint:bits=4+ef"; None: as the settings say. rules: {"*.bias": "none"}; they beat `compressor`.
    op: "average" or "sum".
    momentum: the optimizer's, which compressors with error feedback take over: see momentum().
    in_place: True skips the second copy of the gradients, which is faster. One whose exchange fails then holds anything.
    by_host: the ranks of a host add their gradients up first, and share their residuals. With False each keeps its own.

    In each step submit() every gradient once, in any order, wait() for each where it is needed, then commit()."""

    def __init__(self, communicator, gradients, compressor=None, rules=None, op="average",
                 momentum=0.0, in_place=False, by_host=True):
        self._handle = None
        arrays = {name: view(array, name) for name, array in gradients.items()}
        self._gradients = {name: (i, array.count, array.dtype) for i, (name, array) in enumerate(arrays.items())}
        described = (Gradient * len(arrays))(*(
            Gradient(name.encode(), array.count, array.dtype, i, None, array.on_device, 0,
                     (ctypes.c_size_t * len(array.shape))(*array.shape), len(array.shape))
            for i, (name, array) in enumerate(arrays.items())))
        text = "; ".join(f"{pattern}={spec}" for pattern, spec in (rules or {}).items())
        options = ExchangeOptions(size=ctypes.sizeof(ExchangeOptions), compressor=(compressor or "").encode() or None,
                                  compressor_rules=text.encode() or None, op=choose("op", op, OPERATORS),
                                  momentum=momentum, in_place=bool(in_place), residuals_by_host=bool(by_host))
        handle = ctypes.c_void_p()
        call("exchange_create", communicator.handle, described, len(described), ctypes.byref(options),
             ctypes.byref(handle))
        self._handle = handle
        note_exchange(compressor, rules)

    def submit(self, name, array, stream=None):
        """Hands a gradient over. Once its Work is done, the array holds the average. Never blocks."""
        data = view(array, name, True, stream)
        index, *expected = self._find(name)
        if [data.count, data.dtype] != expected:
            raise InvalidArgument(f"gradient {name} has another size or type than at the start")
        handle = ctypes.c_void_p()
        call("exchange_submit", self._handle, index, data.pointer, stream or (LEGACY_STREAM if data.on_device else None),
             ctypes.byref(handle))
        return Work(handle, array, (data,))

    def wait(self, name=None):
        """Waits for one gradient of this step; without a name for all that were submitted."""
        if name is None:
            call("exchange_wait_all", self._handle)
        else:
            call("exchange_wait", self._handle, self._find(name)[0])

    def commit(self):
        """Ends the step. What compression left out is kept for the next one."""
        call("exchange_commit", self._handle)

    def rollback(self):
        """Discards the step, as if it had not been; all ranks must do so."""
        call("exchange_rollback", self._handle)

    def save(self):
        """What the compressors remember on this rank, as bytes for a checkpoint. Between steps."""
        size = ctypes.c_size_t()
        call("exchange_save", self._handle, None, 0, ctypes.byref(size))
        buffer = ctypes.create_string_buffer(size.value)
        call("exchange_save", self._handle, buffer, size, ctypes.byref(size))
        return buffer.raw

    def load(self, state):
        """Restores what save() gave on the same rank.

        Call it on all ranks, unless the exchange and its ranks are just as they were."""
        call("exchange_load", self._handle, state, len(state))

    def take_over(self, state):
        """The same where ranks come and go: this process had another rank, or there were others. Before the first step.

        With `by_host` all ranks call it, and a newcomer passes None."""
        call("exchange_take_over", self._handle, state, len(state or b""))

    def momentum(self, name):
        """What the gradient's compressor applies. If it is not 0, the optimizer must not apply its own."""
        return get("exchange_momentum", self._handle, ctypes.c_double, self._find(name)[0])

    def statistics(self):
        """Counters since the start: steps, sent_bytes, dense_bytes (what would have been sent uncompressed), ..."""
        counters = ExchangeStatistics(size=ctypes.sizeof(ExchangeStatistics))
        call("exchange_get_statistics", self._handle, ctypes.byref(counters))
        return {name: getattr(counters, name) for name, _ in counters._fields_[1:]}

    def _find(self, name):
        if name not in self._gradients:
            raise InvalidArgument(f"there is no gradient {name!r}; the first ones are {list(self._gradients)[:3]}")
        return self._gradients[name]

    def close(self):
        """Frees the exchange. Gradients that are in flight fail; when it returns, their memory is free."""
        handle, self._handle = self._handle, None
        if handle:
            call("exchange_destroy", handle)

    __del__ = destructor("exchange_destroy")
