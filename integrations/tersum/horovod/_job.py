"""This process as a rank of its job: who it is, its process sets, and its calls by name."""

import collections
import ctypes
import socket
import threading

import tersum
from tersum import _library, _settings, _unused
from tersum._exchange import fetch
from tersum._library import NAMED_KINDS, OPERATORS, NamedCall, NamedTensor
from tersum._sums import compressor_of_sums
from tersum._work import Work

from . import _elastic, _environment
from .common.exceptions import HorovodInternalError

_MISSING = "Horovod has not been initialized; use hvd.init()."


class Tensors(collections.namedtuple("Tensors", "pointers outputs dtypes shapes")):
    """What a call moves: lists with an entry for each tensor."""


class _Set:
    """A process set on this rank: its communicator, and the calls on it."""

    def __init__(self, number, ranks, communicator):
        self.number, self.ranks = number, ranks
        self.communicator = communicator
        self.device = None  # on which PyTorch's GPU tensors are exchanged
        self.unnamed = collections.Counter()
        self._handle = ctypes.c_void_p()
        if communicator is not None:
            _library.call("named_create", communicator.handle, ctypes.byref(self._handle))
            for watcher in _watchers:
                watcher(number, self)

    def start(self, kind, name, tensors=None, op="sum", root=0, scales=(1.0, 1.0), splits=None, remark="", keep=(),
              priority=0, compressor="none", stream=None):
        """The Work of a call that meets those of the same name. The program's own sums pass compressor="", with which
        TERSUM_SUM_COMPRESSOR decides. Tensors on a GPU come with the handle of their stream."""
        call = NamedCall(size=ctypes.sizeof(NamedCall), name=name.encode(), kind=NAMED_KINDS[kind], op=OPERATORS[op],
                         root=root, pre_scale=scales[0], post_scale=scales[1], remark=remark.encode(),
                         priority=priority, compressor=(compressor or compressor_of_sums()).encode())
        if tensors is not None:
            shapes = [(ctypes.c_size_t * len(shape))(*shape) for shape in tensors.shapes]
            described = (NamedTensor * len(shapes))(*(
                NamedTensor(pointer, output, dtype, len(shape), ctypes.addressof(shape))
                for pointer, output, dtype, shape in zip(tensors.pointers, tensors.outputs, tensors.dtypes, shapes)))
            call.tensors, call.count = ctypes.addressof(described), len(shapes)
        if splits is not None:
            counts = (ctypes.c_size_t * len(splits))(*splits)
            call.splits = ctypes.addressof(counts)
        handle = ctypes.c_void_p()
        if stream is None:
            _library.call("named_start", self._handle, ctypes.byref(call), ctypes.byref(handle))
        else:
            _library.call("named_start_on_gpu", self._handle, ctypes.byref(call), stream, ctypes.byref(handle))
        return Work(handle, None, keep)

    def join(self):
        handle = ctypes.c_void_p()
        _library.call("named_join", self._handle, _environment.job_goes_on_without_joined(), ctypes.byref(handle))
        return Work(handle, None, ())

    def result(self, work, index):
        """The address of a result that the library has made memory for, and the rows from each rank."""
        rows, data = (ctypes.c_size_t * len(self.ranks))(), ctypes.c_void_p()
        _library.call("named_result", work._handle, index, ctypes.byref(data), rows)
        return data.value, list(rows)

    def take_result(self, work, index, address, stream):
        """Lets a stream of the current GPU move such a result to an address."""
        _library.call("named_take_result", work._handle, index, address, stream)

    def leave(self):
        """Calls that wait for this rank fail."""
        for watcher in _watchers:
            watcher(self.number, None)
        handle, self._handle = self._handle, ctypes.c_void_p()
        _library.call("named_destroy", handle)

    def close(self):
        self.leave()
        if self.communicator is not None:
            self.communicator.close()


class _Job:
    """Between init() and shutdown()."""

    def __init__(self, communicator):
        self.rank, self.size = communicator.rank, communicator.size
        _environment.check_size(self.size)
        _unused.note_horovod()
        self.sets = {0: _Set(0, list(range(self.size)), communicator)}
        self.next_set = 1
        host = _settings.variable("TERSUM_HOST_ID") or socket.gethostname()
        hosts = (ctypes.c_char * (64 * self.size))()
        communicator.all_gather(host.encode()[:64].ljust(64), out=hosts)
        self.hosts = [hosts.raw[64 * r:64 * r + 64] for r in range(self.size)]

    def local(self, rank=None):
        """The ranks on the host of a rank, by default of this one."""
        host = self.hosts[self.rank if rank is None else rank]
        return [r for r in range(self.size) if self.hosts[r] == host]

    def across(self):
        """One rank of each host: those with this one's number there."""
        number = self.local().index(self.rank)
        return [r for r in range(self.size) if self.local(r).index(r) == number]

    def add_set(self, ranks):
        """Its id. All ranks of the job call it."""
        if any(not 0 <= rank < self.size for rank in ranks):
            raise ValueError(f"process set {ranks}: ranks are 0 to {self.size - 1}")
        if any(known.ranks == ranks for known in self.sets.values()):
            raise ValueError(f"there is a process set {ranks} already: use that one")
        group = self.sets[0].communicator.split(0 if self.rank in ranks else -1)
        number, self.next_set = self.next_set, self.next_set + 1
        self.sets[number] = _Set(number, ranks, group)
        return number

    def close(self):
        for process_set in reversed(self.sets.values()):
            process_set.leave()
        fetch.finish()  # rank 0 may still write a checkpoint
        for process_set in reversed(self.sets.values()):
            process_set.close()


_job = None
_lock = threading.Lock()
_watchers = []


def watch_sets(watcher):
    """Calls watcher(id, set) for each process set of this rank, now and later, and watcher(id, None) before it closes."""
    _watchers.append(watcher)
    for number, known in (_job.sets if _job else {}).items():
        if known._handle:
            watcher(number, known)


def job():
    if _job is None:
        raise ValueError(_MISSING)
    return _job


def start_job():
    """Joins the job; nothing if this process has done so."""
    global _job
    with _lock:
        if _job is not None:
            return False
        settings = _environment.settings()
        while _elastic.is_elastic() and _job is None:
            communicator = _elastic.place(settings)
            try:
                _job = _Job(communicator)
            except (tersum.PeerLost, tersum.Timeout, tersum.Aborted):  # one of them died before all had met: once more
                communicator.close()
        _job = _job or _Job(tersum.Communicator(**settings))
    return True


def end_job():
    """Leaves the job. Calls that are pending fail."""
    global _job
    with _lock:
        ended, _job = _job, None
    if ended is not None:
        ended.close()


def process_set(given):
    """The _Set behind a ProcessSet, for a call of this rank."""
    if _job is None:
        raise HorovodInternalError(_MISSING)
    known = _job.sets.get(given.process_set_id)
    if known is None:
        raise ValueError(f"{given} is not registered: pass it to hvd.init() or hvd.add_process_set()")
    if known.communicator is None:
        raise ValueError(f"rank {_job.rank} is not in {given}: only its members make calls on it")
    return known


def is_initialized():
    """True between init() and shutdown()."""
    return _job is not None


def rank():
    return job().rank


def size():
    return job().size


def local_rank():
    """This rank among those of its host."""
    return job().local().index(job().rank)


def local_size():
    return len(job().local())


def cross_rank():
    """The number of this host among those that have as many ranks."""
    return job().across().index(job().rank)


def cross_size():
    return len(job().across())


def is_homogeneous():
    """True if all hosts have the same number of ranks."""
    return len({len(job().local(r)) for r in range(job().size)}) == 1
