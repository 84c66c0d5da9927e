"""Communicator: collectives between processes. DeltaGather: an all-gather that remembers."""

import atexit
import contextlib
import ctypes
import string
import weakref

from ._arrays import view
from ._library import (DTYPES, OPERATORS, CallOptions, DeltaShard, DeltaStatistics, InvalidArgument, call, choose,
                       destructor, get)
from ._settings import check_torch_variables
from ._sums import compressor_of_sums
from ._unused import note_sums
from ._work import Work

_TICKET_BYTES = 128
_DELTA_PLACES = {"host": 0, "pinned": 1, "device": 2}
LEGACY_STREAM = 1  # CUDA's name for the default stream
_ELEMENT_BYTES = {number: int(name.lstrip(string.ascii_letters) or 8) // 8 for name, number in DTYPES.items()}


@contextlib.contextmanager
def _configuration(settings):
    """Settings: those of the environment, then these: timeout_ms=5000 is TERSUM_TIMEOUT_MS=5000."""
    check_torch_variables()
    config = ctypes.c_void_p()
    call("config_create", ctypes.byref(config))
    try:
        # Plug-ins come first, because specs may name their methods.
        for name, value in sorted(settings.items(), key=lambda item: item[0] != "plugins"):
            call("config_set", config, f"TERSUM_{name.upper()}".encode(), str(value).encode())
        yield config
    finally:
        call("config_destroy", config)


def make_ticket(**settings):
    """Text that says where the ranks of a new job meet; it holds a secret. Make it in the process that becomes rank 0,
    and connect all with Communicator(ticket=..., rank=..., size=...)."""
    ticket = ctypes.create_string_buffer(_TICKET_BYTES)
    with _configuration(settings) as config:
        call("ticket_create", config, ticket)
    return ticket.value.decode()


class Communicator:
    """A group of processes, one rank each.

    Communicator() joins the job that the launcher (tersum-run, torchrun, mpirun, srun) describes. Settings are those of
    the environment, in lower case: Communicator(timeout_ms=5000).

    Arrays are NumPy arrays or whatever else has the buffer protocol or DLPack, dense and in C's order. All ranks make
    the same calls in the same order. Every call takes these keywords, too:

    async_op: True gives a Work at once. Otherwise the call blocks and returns the array that holds the result.
    timeout: seconds until the call fails; without it as TERSUM_TIMEOUT_MS says.
    stream: for arrays in GPU memory, the CUDA stream as a number; without it the default stream.
    pre_scale, post_scale: factors of each input and each result of a reduction.
    may_spoil: True skips the backup of the output, which is faster. If the call fails, the output then holds anything.
    compressor: a spec without state, like "preset:lean". It is for the sums and averages of all_reduce() and
        reduce_scatter(), for all_gather() without counts, and for send() and receive(). With "none" a call is exact.
        Without it, TERSUM_SUM_COMPRESSOR decides for sums and averages of 64 KiB or more between hosts.
    detached: True lets a compressed sum of GPU memory return its Work at once. The stream then does not wait for it."""

    _handle = None
    _compressor = None  # of the calls that name none

    def __init__(self, **settings):
        handle = ctypes.c_void_p()
        with _configuration(settings) as config:
            call("connect", config, ctypes.byref(handle))
        self._own(handle)
        if self._compressor is None:
            note_sums()

    @classmethod
    def beside(cls, address):
        """A new group with the ranks of the tersum_comm_t at `address`, whose calls meet none of that one's. All ranks call it."""
        parent, handle = ctypes.c_void_p(address), ctypes.c_void_p()
        call("comm_split", parent, 0, get("comm_rank", parent, ctypes.c_int), ctypes.byref(handle))
        group = cls.__new__(cls)
        group._own(handle)
        return group

    def _own(self, handle):
        self._handle = handle
        self.rank = get("comm_rank", handle, ctypes.c_int)
        self.size = get("comm_size", handle, ctypes.c_int)
        _open.add(self)

    def close(self):
        """Leaves the group. Pending calls fail."""
        handle, self._handle = self._handle, None
        call("comm_destroy", handle)

    __del__ = destructor("comm_destroy")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    # ---- collectives ----

    def all_reduce(self, array, out=None, op="sum", **options):
        """Reduces the arrays of all ranks, and gives all the result: in `out`, or in place. op: "sum", "average", "min",
        "max" or "product"."""
        source, target, result = self._pair(array, out, options)
        _same_count(source, target, 1, 1)
        return self._start("all_reduce", result, (source, target), options, source.pointer, target.pointer, source.count,
                           source.dtype, choose("op", op, OPERATORS))

    def reduce_scatter(self, array, out, op="sum", **options):
        """Reduces the arrays of all ranks; rank r gets part r of the result."""
        source, target, result = self._pair(array, out, options)
        _same_count(source, target, 1, self.size)
        return self._start("reduce_scatter", result, (source, target), options, source.pointer, target.pointer,
                           target.count, source.dtype, choose("op", op, OPERATORS))

    def all_gather(self, array, out, counts=None, **options):
        """Collects the arrays of all ranks in `out`, in the order of ranks. counts: elements of each rank, if they
        differ."""
        source, target, result = self._pair(array, out, options)
        if counts is None:
            _same_count(source, target, self.size, 1)
            return self._start("all_gather", result, (source, target), options, source.pointer, target.pointer,
                               source.count, source.dtype)
        lengths = self._counts("counts", counts, target.count)
        if source.count != lengths[self.rank]:
            raise InvalidArgument(f"the array has {source.count} elements, but counts say {lengths[self.rank]}")
        return self._start("all_gather_v", result, (source, target), options, source.pointer, target.pointer, lengths,
                           source.dtype)

    def broadcast(self, array, root=0, **options):
        """Copies the array of rank `root` to all ranks."""
        data = view(array, "the array", self.rank != root, options.get("stream"))
        return self._start("broadcast", array, (data,), options, data.pointer, data.count, data.dtype, root)

    def reduce(self, array, out=None, root=0, op="sum", **options):
        """Reduces the arrays of all ranks; rank `root` gets the result, in `out` or in place."""
        if self.rank == root:
            source, target, result = self._pair(array, out, options)
            _same_count(source, target, 1, 1)
        else:
            source, result = view(array, "the array", stream=options.get("stream")), None
            target = source._replace(pointer=None)
        return self._start("reduce", result, (source, target), options, source.pointer, target.pointer, source.count,
                           source.dtype, choose("op", op, OPERATORS), root)

    def all_to_all(self, array, out, send_counts=None, receive_counts=None, **options):
        """Sends part r of the array to rank r, which stores it as this rank's part of its `out`. The counts say how many
        elements go to and come from each rank, if the parts differ."""
        source, target, result = self._pair(array, out, options)
        if send_counts is None and receive_counts is None:
            _same_count(source, target, 1, 1)
            if source.count % self.size:
                raise InvalidArgument(f"{source.count} elements are not {self.size} equal parts: give send_counts and "
                                      "receive_counts")
            return self._start("all_to_all", result, (source, target), options, source.pointer, target.pointer,
                               source.count // self.size, source.dtype)
        return self._start("all_to_all_v", result, (source, target), options, source.pointer,
                           self._counts("send_counts", send_counts, source.count), target.pointer,
                           self._counts("receive_counts", receive_counts, target.count), source.dtype)

    def send(self, array, peer, tag=0, **options):
        """Sends the array to rank `peer`, which receives it with the same tag."""
        data = view(array, "the array", stream=options.get("stream"))
        return self._start("send", array, (data,), {"tag": tag, **options}, data.pointer, data.count, data.dtype, peer)

    def receive(self, array, peer, tag=0, **options):
        """Receives into the array what rank `peer` sends with the same tag."""
        data = view(array, "the array", True, options.get("stream"))
        return self._start("receive", array, (data,), {"tag": tag, **options}, data.pointer, data.count, data.dtype, peer)

    def barrier(self, **options):
        """Ends when all ranks have called it."""
        return self._start("barrier", None, (), options)

    # ---- the group ----

    def split(self, color, key=0):
        """A new group of the ranks that give the same `color`, ordered by (key, rank). All ranks call it. With a color
        below 0 this rank joins none and gets None."""
        handle = ctypes.c_void_p()
        call("comm_split", self.handle, color, key, ctypes.byref(handle))
        if not handle:
            return None
        group = Communicator.__new__(Communicator)
        group._compressor = self._compressor
        group._own(handle)
        return group

    def world_rank(self, rank):
        """The rank in the whole job of this group's `rank`."""
        return get("comm_world_rank", self.handle, ctypes.c_int, rank)

    def share_device(self):
        """Says that kernels of another library, such as NCCL, wait for peers on this GPU. Gradient exchanges then
        launch no further kernel that waits."""
        call("comm_share_device", self.handle)

    def abort(self, reason):
        """Ends all calls on this group, pending and later ones, on all ranks, with Aborted and `reason`."""
        call("comm_abort", self.handle, reason.encode())

    def check(self):
        """Raises the error that has ended this group, if there is one."""
        call("comm_status", self.handle)

    @property
    def sent_bytes(self):
        """Bytes that this rank has sent to others."""
        return get("comm_sent_bytes", self.handle, ctypes.c_uint64)

    # ---- the way into the library ----

    @property
    def handle(self):
        """tersum_comm_t*"""
        if not self._handle:
            raise InvalidArgument("this communicator is closed")
        return self._handle

    def _watch(self):
        """A Work that fails with the job's first timeout or lost rank."""
        handle = ctypes.c_void_p()
        call("comm_watch", self.handle, ctypes.byref(handle))
        return Work(handle, None, ())

    @staticmethod
    def _pair(array, out, options):
        """Input and output, which are one if `out` is None, and the object that holds the result."""
        stream = options.get("stream")
        if out is None:
            data = view(array, "the array", True, stream)
            return data, data, array
        source, target = view(array, "the array", stream=stream), view(out, "out", True, stream)
        if source.dtype != target.dtype:
            names = list(DTYPES)
            raise InvalidArgument(f"out is of {names[target.dtype]}, the array of {names[source.dtype]}: use one type")
        if source.on_device != target.on_device:
            raise InvalidArgument("one of the array and out is in GPU memory, the other is not")
        return source, target, out

    def _counts(self, name, counts, total):
        """As C wants them."""
        if counts is None or len(counts) != self.size or any(count < 0 for count in counts) or sum(counts) != total:
            raise InvalidArgument(f"{name} is {counts}: it needs {self.size} numbers, one for each rank, which add up to "
                                  f"{total}")
        return (ctypes.c_size_t * self.size)(*counts)

    def _start(self, name, result, arrays, options, *arguments):
        async_op = options.pop("async_op", False)
        options["compressor"] = options.get("compressor") or self._compressor or compressor_of_sums()
        options["detached"] = options.get("detached") or not async_op  # Work.wait() hears Ctrl-C
        settings = _call_options(any(array.on_device for array in arrays), **options)
        handle = ctypes.c_void_p()
        try:
            call(name, self.handle, *arguments, ctypes.byref(settings), ctypes.byref(handle))
        finally:  # the arrays must stay alive even if a signal handler raises
            work = Work(handle, result, arrays if handle else ())
        return work if async_op else work.wait()


class ExactCommunicator(Communicator):
    """A Communicator for Tersum's own calls. TERSUM_SUM_COMPRESSOR reaches neither it nor the groups that it makes."""

    _compressor = "none"


class DeltaGather:
    """An all-gather that remembers: between hosts only the bytes travel that have changed since the last call with the
    same key. Each host keeps one copy of the results, as far as half of its free memory or TERSUM_DELTA_BYTES allows.

    All ranks make it together. planned: {key: bytes of the whole result}, the same on all ranks; these keys get their
    memory at once. local_ranks: the processes on this host that keep such copies, if they are more than this job's.

    place: "host" takes arrays in host memory. "pinned" and "device" take arrays on the current GPU, whose kernels then find
    and apply the changes. This rank's share of the copy lies in pinned memory or on the GPU.

    round_bytes: on a GPU, a call works through at most so much of a share at a time, which shrinks its buffers. It can only
    lower that size, 0 leaves it, and the rank with the least decides."""

    _handle = None

    def __init__(self, communicator, planned=None, local_ranks=0, place="host", round_bytes=0):
        planned = dict(planned or {})
        if any(size < 0 for size in planned.values()):
            raise InvalidArgument(f"planned is {planned}: sizes are not negative")
        if round_bytes < 0:
            raise InvalidArgument(f"round_bytes is {round_bytes}: give a size, or 0 for the usual one")
        keys = (ctypes.c_char_p * len(planned))(*(key.encode() for key in planned))
        sizes = (ctypes.c_size_t * len(planned))(*planned.values())
        handle = ctypes.c_void_p()
        call("delta_create", communicator.handle, keys, sizes, len(planned), local_ranks,
             choose("place", place, _DELTA_PLACES), round_bytes, ctypes.byref(handle))
        self._handle, self.size = handle, communicator.size
        _open.add(self)

    def all_gather(self, key, array, out, async_op=False, stream=None):
        """As Communicator.all_gather(). A key may change its length. If the call fails, `out` holds anything. On a GPU it
        starts behind all that is in `stream`; when it is done, any stream may use `out`."""
        source, target, result = Communicator._pair(array, out, {"stream": stream})
        _same_count(source, target, self.size, 1)
        handle = ctypes.c_void_p()
        call("delta_all_gather", self.handle, key.encode(), source.pointer, target.pointer,
             source.count * _ELEMENT_BYTES[source.dtype], stream, ctypes.byref(handle))
        work = Work(handle, result, (source, target))
        return work if async_op else work.wait()

    def limit(self, size):
        """Lets each host keep at most `size` bytes of copies. It can only lower that limit, and frees nothing. Keys that do
        not fit then travel whole, without a warning. All ranks give the same size."""
        if size < 0:
            raise InvalidArgument(f"size is {size}: sizes are not negative")
        call("delta_limit", self.handle, size)

    def statistics(self):
        """Of this rank: sent_bytes, and link_sent_bytes of them to other hosts; capacity_bytes and remembered_bytes of each
        host; mended_pieces, which failed their hash and came again; cpu_bytes, the weights and changes that its CPU has
        passed over."""
        counters = DeltaStatistics(ctypes.sizeof(DeltaStatistics))
        call("delta_get_statistics", self.handle, ctypes.byref(counters))
        return {name: getattr(counters, name) for name, _ in counters._fields_[1:]}

    @property
    def handle(self):
        """tersum_delta_t*"""
        if not self._handle:
            raise InvalidArgument("this DeltaGather is closed")
        return self._handle

    def close(self):
        """Frees the copies. Pending calls fail."""
        handle, self._handle = self._handle, None
        call("delta_destroy", handle)

    __del__ = destructor("delta_destroy")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


def vote_on_shards(gather, sent, shards, stream, if_changed, voters, votes):
    """Starts tersum_delta_vote(), and returns its Work. `sent` is an Array of bytes, `shards` is a list of DeltaShard, and
    `votes` is an array.array of int64."""
    handle = ctypes.c_void_p()
    call("delta_vote", gather.handle, sent.pointer, sent.count, (DeltaShard * len(shards))(*shards), len(shards), stream,
         if_changed, voters.handle, *votes.buffer_info(), ctypes.byref(handle))
    return Work(handle, None, (votes,))


def _call_options(on_device, timeout=None, stream=None, pre_scale=1.0, post_scale=1.0, tag=0, may_spoil=False,
                  compressor=None, detached=False):
    milliseconds = 0 if timeout is None else max(1, round(1000 * timeout))
    if on_device and not stream:
        stream = LEGACY_STREAM
    return CallOptions(ctypes.sizeof(CallOptions), pre_scale, post_scale, milliseconds, stream, 0, tag, bool(may_spoil),
                       compressor.encode() if compressor else None, bool(detached))


def _same_count(source, target, source_times, target_times):
    if source.count * source_times != target.count * target_times:
        raise InvalidArgument(f"the array has {source.count} elements and out {target.count}: out needs "
                              f"{source.count * source_times / target_times:g}")


_open = weakref.WeakSet()


@atexit.register
def _close_all():
    """While Python still holds the arrays of pending calls."""
    for communicator in list(_open):
        communicator.close()
