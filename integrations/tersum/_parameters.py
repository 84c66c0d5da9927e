"""ParameterServer and ParameterClient: a model's values on servers."""

import atexit
import ctypes
import sys
import threading
import weakref

from ._arrays import view
from ._library import DTYPES, InvalidArgument, Parameter, ParameterOptions, call, destructor, get
from ._work import Work

ANY_STALENESS = 2 ** 64 - 1
_NO_VALUES = ctypes.c_float()  # stands for an empty array, which may have no address
from ._settings import check_torch_variables

_clients: "weakref.WeakSet[ParameterClient]" = weakref.WeakSet()  # of servers that outlive this process


def _is_failing() -> bool:
    """Returns whether an exception ends the program, or is on its way through a `finally` block."""
    error = sys.exc_info()[1]
    if isinstance(error, SystemExit):
        return bool(error.code)
    is_at_exit = not threading.main_thread().is_alive()
    return not isinstance(error, (type(None), StopIteration)) or (is_at_exit and hasattr(sys, "last_value"))


@atexit.register
def _abandon_after_a_failure() -> None:
    """Keeps the servers from taking the end of a failed program for the end of its job."""
    for client in list(_clients):
        client._abandon_if_failing()


class ParameterServer:
    """A server in a thread of this process, as the program tersum-server is one. It needs TERSUM_SECRET.

    address: "host:port", or a host alone for a free port. state: a file that keeps the values beyond the server's end."""

    def __init__(self, address="127.0.0.1", state=None):
        self._handle = None
        handle = ctypes.c_void_p()
        check_torch_variables()
        call("server_create", None, address.encode(), state and str(state).encode(), ctypes.byref(handle))
        self._handle = handle

    @property
    def address(self):
        """Where it listens, for TERSUM_SERVERS."""
        text = ctypes.create_string_buffer(320)
        call("server_address", self._handle, text)
        return text.value.decode()

    def wait(self, timeout):
        """True once all workers have come and gone; False after `timeout` seconds."""
        return bool(get("server_wait", self._handle, ctypes.c_int, round(1000 * timeout)))

    __del__ = destructor("server_destroy")


class ParameterClient:
    """A worker of parameter servers, which TERSUM_SERVERS names. It needs their TERSUM_SECRET.

    parameters: {name: float32 array}. Worker 0's values are what the servers start with.
    optimizer: what a server does with a push, as "sgd:lr=0.1,momentum=0.9", "adam:lr=0.001" or "add".
    staleness: how many pushes a worker may be ahead of the slowest one. 0: all make each step together. None: any.
    compressors: specs by name of what is pushed, {"fc.weight": "qint:bits=4+ef"}; for others the settings decide.
    pull_compressor: of what is pulled, as "qint:bits=4".
    communicator: each of its ranks is a server, too; then neither variable is needed."""

    def __init__(self, parameters, optimizer="sgd:lr=0.01", staleness=0, compressors=None, pull_compressor="none",
                 communicator=None):
        self._handle = None
        arrays = {name: self._view(array, name) for name, array in parameters.items()}
        self._parameters = {name: (i, array.count) for i, (name, array) in enumerate(arrays.items())}
        described = (Parameter * len(arrays))(*(
            Parameter(name.encode(), array.count, array.pointer, (compressors or {}).get(name, "").encode() or None)
            for name, array in arrays.items()))
        options = ParameterOptions(ctypes.sizeof(ParameterOptions), optimizer.encode(),
                                   ANY_STALENESS if staleness is None else staleness, pull_compressor.encode())
        handle = ctypes.c_void_p()
        check_torch_variables()
        call("parameters_create", None, communicator and communicator.handle, described, len(described),
             ctypes.byref(options), ctypes.byref(handle))
        self._handle = handle
        if communicator is None:
            _clients.add(self)

    def push(self, name, gradient, rate=1.0):
        """Hands a gradient over; the array is free afterwards. rate: a factor of the learning rate."""
        index, data = self._find(name, gradient)
        call("parameters_push", self._handle, index, data.pointer, rate)

    def skip(self, name: str) -> None:
        """Takes the place of push() if this worker has no gradient. A step without any gradient leaves the values alone."""
        call("parameters_skip", self._handle, self._entry(name)[0])

    def pull(self, name, array):
        """Brings the values into `array`. They are there when the Work that it returns is done."""
        index, data = self._find(name, array, True)
        handle = ctypes.c_void_p()
        call("parameters_pull", self._handle, index, data.pointer, ctypes.byref(handle))
        return Work(handle, array, (data,))

    def version(self, name):
        """How many steps are in the values that were pulled last."""
        return get("parameters_version", self._handle, ctypes.c_uint64, self._parameters[name][0])

    def lead(self, name):
        """How many pushes this worker was ahead of the slowest one then."""
        return get("parameters_lead", self._handle, ctypes.c_uint64, self._parameters[name][0])

    def flush(self):
        """Waits until the servers have all that was pushed."""
        call("parameters_flush", self._handle)

    def close(self):
        """Waits likewise and says good-bye: nobody waits for this worker any more.

        During an exception it says no good-bye, so the servers expect a replacement."""
        self._abandon_if_failing()
        handle, self._handle = self._handle, None
        if handle:
            call("parameters_destroy", handle)

    def _abandon_if_failing(self) -> None:
        if self._handle and self in _clients and _is_failing():
            call("parameters_abandon", self._handle)

    def _entry(self, name: str) -> "tuple[int, int]":
        """Returns the parameter's index and its number of elements."""
        if name not in self._parameters:
            raise InvalidArgument(f"there is no parameter {name!r}; the first ones are {list(self._parameters)[:3]}")
        return self._parameters[name]

    def _find(self, name, array, writable=False):
        index, count = self._entry(name)
        data = self._view(array, name, writable)
        if data.count != count:
            raise InvalidArgument(f"{name} has {count} elements, not {data.count}")
        return index, data

    @staticmethod
    def _view(array, name, writable=False):
        data = view(array, name, writable)
        if data.dtype != DTYPES["float32"] or data.on_device:
            raise InvalidArgument(f"{name} must be float32 in host memory: parameter servers have no other values")
        return data if data.count else data._replace(pointer=ctypes.addressof(_NO_VALUES))

    __del__ = destructor("parameters_destroy")
